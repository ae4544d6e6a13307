// The charts page: the activity of every member over time, polled while the page is visible.

import { request } from "./api.js";
import { byId, byName, bytes, clock, h, printable, rate, reconcile, s, setText, showNote } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

// Each poll queries every member, so the interval grows with the cluster.
const INTERVAL_MS_MIN = 5000, INTERVAL_MS_PER_NODE = 300;
// The number of line styles in charts.css. A larger cluster starts with only this many nodes shown.
const STYLES = 8;
// Processor time is counted in steps of 10 ms, so a rate over a shorter time is mostly noise.
const RATE_MS_MIN = 2000;
const WIDTH = 1000, HEIGHT = 100;

const byteRate = (n) => `${bytes(Math.round(n))}/s`;
const CHARTS = [
  { title: "Processor", about: "% of one core", field: "cpu_ms", isTotal: true, factor: 0.1, format: (n) => `${n.toFixed(n < 10 ? 1 : 0)} %` },
  { title: "Memory", about: "resident", field: "rss_bytes", base: 1024, format: (n) => bytes(Math.round(n)) },
  { title: "HTTP requests", about: "per second", field: "requests", isTotal: true, format: rate },
  { title: "Calls", about: "received per second", field: "calls", isTotal: true, format: rate },
  { title: "Messages", about: "of topics, per second", field: "messages", isTotal: true, format: rate },
  { title: "Raft entries", about: "applied per second", field: "raft_entries", isTotal: true, format: rate },
  { title: "Sent", about: "to other nodes", field: "sent_bytes", isTotal: true, base: 1024, format: byteRate },
  { title: "Received", about: "from other nodes", field: "received_bytes", isTotal: true, base: 1024, format: byteRate },
  { title: "Processes", about: "running", field: "processes", format: (n) => Math.round(n).toLocaleString("en") },
];

// `nodes` keeps the last samples of a member that no longer replies. `pointer` is 0 to 1, or null for now.
const state = { nodes: new Map(), chosen: new Map(), end: 0, windowMs: 0, pointer: null };

/** Returns a chart's `[time, value]` pairs for one node. Times are by the answering node's clock. */
function points(chart, { samples, sampledAt }) {
  const found = [], now = samples.at(-1)?.uptime_ms;
  samples.forEach((sample, index) => {
    let value = sample[chart.field];
    if (value === null) return;
    if (chart.isTotal) {
      const before = samples.slice(0, index).findLast((earlier) => sample.uptime_ms - earlier.uptime_ms >= RATE_MS_MIN);
      if (!before) return;
      value = Math.max(0, value - before[chart.field]) * 1000 / (sample.uptime_ms - before.uptime_ms);
    }
    found.push([sampledAt - (now - sample.uptime_ms), value * (chart.factor ?? 1)]);
  });
  return found.filter(([time]) => time >= state.end - state.windowMs);
}

/** Returns the top of an axis: a round number whose half is round too. */
function axisTop(highest, base = 1000) {
  const unit = base ** Math.floor(Math.log(Math.max(highest, 1)) / Math.log(base));
  return unit * [2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, base, 2 * base].find((step) => step * unit >= highest);
}

/** Returns the value nearest to `time`, or null if the node has none near it. */
function valueAt(line, time) {
  const distance = ([at]) => Math.abs(at - time);
  const nearest = line.reduce((best, point) => (!best || distance(point) < distance(best) ? point : best), null);
  return nearest && distance(nearest) <= Math.max(10000, state.windowMs / 100) ? nearest[1] : null;
}

function createChart(chart) {
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    state.pointer = event.type === "pointerleave" ? null : Math.min(1, Math.max(0, (event.clientX - box.left) / box.width));
    draw();
  };
  const plot = s("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${chart.title} over time`, onpointermove: point, onpointerdown: point, onpointerleave: point },
    s("path", { class: "grid", d: `M0 0H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}M0 ${HEIGHT}H${WIDTH}` }), s("g"), s("path", { class: "pointer" }));
  const labels = (name) => h("div", { class: name, "aria-hidden": "true" }, h("span"), h("span"), h("span"));
  return h("section", { class: "panel chart" }, h("header", {}, h("h2", {}, chart.title), h("p", { class: "quiet" }, chart.about)),
    h("div", { class: "plot" }, labels("y-axis"), plot, labels("x-axis")), h("ul", { class: "readings" }));
}

function drawChart(panel, chart, nodes) {
  const lines = nodes.map((node) => ({ node, line: points(chart, node) }));
  const top = axisTop(Math.max(0, ...lines.flatMap(({ line }) => line.map(([, value]) => value))), chart.base);
  const start = state.end - state.windowMs, time = start + (state.pointer ?? 1) * state.windowMs;
  const position = ([at, value]) => `${((at - start) / state.windowMs * WIDTH).toFixed(1)} ${(HEIGHT - value / top * HEIGHT).toFixed(1)}`;
  const label = (selector, texts) => texts.forEach((text, index) => { setText(panel.querySelector(selector).children[index], text); });
  label(".y-axis", [top, top / 2, 0].map((value) => (value ? chart.format(value).replace(".0", "") : "0")));
  label(".x-axis", [start, start + state.windowMs / 2, state.end].map(clock));
  // `h0` makes a single point visible.
  panel.querySelector("g").replaceChildren(...lines.filter(({ line }) => line.length).map(({ node, line }) =>
    s("path", { class: "line", "data-style": node.style, "data-node": node.name, d: `M${line.map(position).join("L")}h0` })));
  panel.querySelector(".pointer").setAttribute("d", state.pointer === null ? "" : `M${state.pointer * WIDTH} 0V${HEIGHT}`);
  panel.querySelector(".readings").replaceChildren(h("li", { class: "quiet" }, state.pointer === null ? "now" : clock(time)), ...lines.map(({ node, line }) => {
    const value = state.pointer === null && node.problem ? null : valueAt(line, time);
    return h("li", { "data-style": node.style }, h("i"), `${node.name} `, h("strong", {}, value === null ? "–" : chart.format(value)));
  }));
}

function draw() {
  const nodes = [...state.nodes.values()], isShown = (node) => state.chosen.get(node.name) ?? node.isShownByDefault;
  reconcile(byId("charts-nodes"), nodes, (node) => node.name,
    ({ name }) => h("li", {}, h("button", { type: "button", class: "ghost", onclick() { state.chosen.set(name, !isShown(state.nodes.get(name))); draw(); } }, h("i"), name)),
    (item, node) => { item.dataset.style = node.style; item.firstElementChild.setAttribute("aria-pressed", isShown(node)); });
  reconcile(byId("charts"), CHARTS, (chart) => chart.field, createChart, (panel, chart) => drawChart(panel, chart, nodes.filter(isShown)));
}

function show({ report, windowMs }) {
  const members = report.nodes.toSorted((a, b) => byName(a.node, b.node));
  state.nodes = new Map(members.map(({ node: name, samples, problem }, index) => {
    const kept = problem && state.nodes.get(name) || { samples, sampledAt: report.at_ms };
    return [name, { ...kept, name, problem, style: index % STYLES, isShownByDefault: index < STYLES }];
  }));
  Object.assign(state, { end: report.at_ms, windowMs });
  const missing = [...Map.groupBy(members.filter((member) => member.problem), (member) => member.problem)];
  showNote(byId("charts-missing"), missing.map(([problem, group]) => `No new data from ${group.map((member) => member.node).join(", ")}: ${printable(problem)}.`).join(" "));
  draw();
}

export function startCharts() {
  const choice = byId("charts-window");
  const load = async (seconds = Number(choice.value)) => ({ report: await request(`/v1/activity?window_s=${seconds}`), windowMs: seconds * 1000 });
  const intervalMs = () => Math.max(INTERVAL_MS_MIN, state.nodes.size * INTERVAL_MS_PER_NODE);
  const refresh = poller({ page: "charts", note: byId("charts-note"), load, draw: show, intervalMs });
  choice.addEventListener("change", refresh);
  whenShown("charts", refresh);
}
