// The queues page: throughput, backlog, limits and controls.

import { confirmAction, field } from "./actions.js";
import { request } from "./api.js";
import { button, cell, count, drawTable, el, patch, plural, small, sum } from "./cells.js";
import { byId, byName, h, rate, s, setText, span, tag } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { listLink } from "./work.js";

const SAMPLES = 60, SAMPLE_MS = 1000, SAMPLES_PER_RATE = 5, NODES_MAX = 4;
/** The form label of each limit, and the words after its value in the table. */
const LIMITS = {
  local_limit: ["Running jobs on each node", "per node"],
  global_limit: ["Running jobs in the cluster", "in the cluster"],
  tenant_limit: ["Running jobs of each tenant", "per tenant"],
  rate: ["Starts in the cluster, such as 10/s", "in the cluster"],
  tenant_rate: ["Starts of each tenant, such as 500/15m", "per tenant"],
};
const CONTROLS = {
  Pause: "No node starts jobs of this queue until it is resumed. Running jobs continue, and new jobs are stored.",
  Resume: "The queue starts jobs and accepts new ones again.",
  Drain: "The queue refuses new jobs and skips cron ticks until it is resumed. Stored jobs still run.",
};
// The server keeps only counters. Each sample holds the rates of all queues between two polls.
let queues = [], samples = [], previous = null;

function takeSample() {
  const now = performance.now(), elapsed = previous ? now - previous.at : Infinity;
  if (elapsed < SAMPLE_MS / 2) return;
  const totals = new Map(queues.map(({ name, totals: it }) => [name, [it.completed, it.retried + it.discarded]]));
  const rates = ([name, counters]) => [name, counters.map((n, index) => (Math.max(n - (previous.totals.get(name)?.[index] ?? 0), 0) * 1000) / elapsed)];
  // After a break in polling, the old samples would be at the wrong place on the time axis.
  samples = elapsed > 10 * SAMPLE_MS ? [] : [...samples.slice(1 - SAMPLES), new Map([...totals].map(rates))];
  previous = { at: now, totals };
}

/** Returns the completions and failures per second of `some` queues, for each sample. */
const series = (some) => samples.map((sample) => [0, 1].map((index) => sum(some, ({ name }) => sample.get(name)?.[index] ?? 0)));
const peak = (points) => Math.max(...points.map(([completed, failed]) => completed + failed), 0);

function recentRate(points, index) {
  const recent = points.slice(-SAMPLES_PER_RATE);
  return recent.length ? rate(sum(recent, (point) => point[index]) / recent.length) : "–";
}

/** Draws one bar per sample, with failures on top of completions. */
function chart(points) {
  const scale = 100 / Math.max(peak(points), 1);
  const bars = (tone, height) => s("path", { "data-tone": tone, d: points.map((point, index) => `M${SAMPLES - points.length + index} 100v-${(height(point) * scale).toFixed(1)}h.8V100z`).join("") });
  return s("svg", { class: "bars", viewBox: `0 0 ${SAMPLES} 100`, preserveAspectRatio: "none", "aria-hidden": "true" }, bars("down", ([completed, failed]) => failed && completed + failed), bars("alive", ([completed]) => completed));
}

/** Formats a limit as the API accepts it. */
function limitText(limit) {
  if (!limit?.per_ms) return String(limit ?? "");
  const [unit, ms] = Object.entries({ h: 3600000, m: 60000, s: 1000, ms: 1 }).find(([, length]) => limit.per_ms % length === 0);
  return `${limit.count}/${limit.per_ms === ms ? "" : limit.per_ms / ms}${unit}`;
}

const actionPath = (name, action) => `/v1/queues/${encodeURIComponent(name)}/${action}`;
const control = (name, label) => button(label, () => confirmAction({ title: `${label} queue ${name}?`, text: CONTROLS[label], label, build: () => [actionPath(name, label.toLowerCase()), "{}"], done: refresh }));

function editLimits(name) {
  const { settings } = queues.find((queue) => queue.name === name), isRate = (key) => key.endsWith("rate");
  const parse = ([key, text]) => [key, text.trim() === "" ? null : isRate(key) ? text.trim() : Number(text)];
  confirmAction({
    title: `Limits of queue ${name}`, text: "They apply at once on all nodes. An empty field removes the limit.", label: "Save",
    fields: Object.entries(LIMITS).map(([key, [label]]) => field(label, key, { value: limitText(settings[key]), placeholder: key === "local_limit" ? "as each node configures it" : "no limit", ...(!isRate(key) && { type: "number", min: 0 }) })),
    build: (values) => [actionPath(name, "scale"), JSON.stringify(Object.fromEntries(Object.entries(values).map(parse)))],
    done: refresh,
  });
}

function status({ settings, nodes, counts }) {
  if (settings.paused_at) return [tag("suspect", "paused"), small(`for ${span(Math.max(Date.now() - settings.paused_at, 0))}`, settings.draining && ", draining")];
  if (settings.draining) return [tag("suspect", "draining")];
  return [nodes.length ? tag("alive", "active") : tag(counts.available ? "down" : "left", "no worker")];
}

function cells(queue) {
  const { name, settings, counts, nodes } = queue, points = series([queue]);
  const slots = Math.min(sum(nodes, (node) => node.limit), settings.global_limit ?? Infinity);
  const links = (...states) => states.filter((state) => counts[state]).map((state) => el("p", {}, listLink({ queue: name, state }, `${count(counts[state])} ${state}`)));
  const limits = Object.entries(LIMITS).map(([key, [, words]]) => limitText(settings[key]) && el("p", {}, `${limitText(settings[key])} ${words}`));
  return [
    el("td", { class: "node-cell" }, el("strong", {}, listLink({ queue: name }, name)), small(nodes.length > NODES_MAX ? plural(nodes.length, "node") : nodes.map((node) => `${node.node}:${node.running}`).sort(byName).join(" "))),
    el("td", { class: "state-cell" }, ...status(queue)),
    cell("running", `${count(counts.running)} of ${count(slots)}`, h("progress", { max: slots || 1, value: counts.running, "aria-label": "Slots in use" })),
    cell("completed", `${recentRate(points, 0)}/s`, chart(points)),
    el("td", { class: "wide list-cell" }, ...links("available", "scheduled", "waiting", "suspended")),
    el("td", { class: "wide list-cell" }, ...links("retrying", "parked", "discarded")),
    el("td", { class: "wide list-cell", "data-label": "limits" }, ...limits, settings.weights.length && el("p", {}, plural(settings.weights.length, "tenant weight"))),
    el("td", { class: "wide" }, el("div", { class: "controls" }, (settings.paused_at || settings.draining) && control(name, "Resume"), !settings.paused_at && control(name, "Pause"), !settings.draining && control(name, "Drain"), button("Limits", () => editLimits(name)))),
  ];
}

function draw(report) {
  queues = report.queues;
  takeSample();
  const points = series(queues), total = (state) => sum(queues, (queue) => queue.counts[state]), figures = byId("queues-figures");
  const values = [recentRate(points, 0), recentRate(points, 1), ...["running", "available", "parked"].map((state) => count(total(state)))];
  figures.querySelectorAll(".number").forEach((number, index) => { setText(number, values[index]); });
  figures.hidden = byId("throughput-panel").hidden = !queues.length;
  byId("queues-empty").hidden = queues.length > 0;
  setText(byId("throughput-note"), `the last minute while this page is open; peak ${rate(peak(points))}/s`);
  patch(byId("throughput"), [chart(points)]);
  drawTable(byId("queues-table"), queues, (queue) => queue.name, cells);
}

const refresh = poller({ page: "queues", note: byId("queues-note"), load: () => request("/v1/queues"), draw, intervalMs: () => SAMPLE_MS });

function startQueues() { whenShown("queues", refresh); }

startQueues();
