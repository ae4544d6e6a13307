// The health page: detector verdicts, chaos faults and circuit breakers, polled while the page is visible.

import { request } from "./api.js";
import { byId, byName, h, micros, printable, reconcile, setText, showNote, span, tag } from "./draw.js";
import { showMatrix, startMatrix } from "./matrix.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

// Each poll queries every member, so the interval grows with the cluster.
const INTERVAL_MS_MIN = 2000, INTERVAL_MS_PER_NODE = 150;
const NAMES_MAX = 12;
const BREAKER_TONES = { open: "down", half_open: "suspect", closed: "alive" };
let nodeCount = 0;

const count = (n) => n.toLocaleString("en");
const nameList = (names) => names.toSorted(byName).slice(0, NAMES_MAX).join(", ") + (names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "");

/** Shows a number whose name may end in its unit, such as `round_trip_us`. */
function measurement({ name, value }) {
  const [, label, unit] = name.match(/^(.*?)(?:_(us|ms|percent))?$/s);
  const text = { us: micros(value), ms: `${count(value)} ms`, percent: `${value} %` }[unit] ?? count(value);
  return h("li", {}, h("strong", {}, text), h("small", {}, printable(label.replaceAll("_", " "))));
}

function drawDetectors(report) {
  nodeCount = report.matrix.length;
  showNote(byId("verdicts-empty"), !report.verdicts.length && (report.enabled ? "No detector reports a fault." : `Detectors are off on ${report.node}.`));
  reconcile(byId("verdicts"), report.verdicts, (verdict) => JSON.stringify([verdict.id, verdict.nodes, verdict.subject]),
    (verdict) => h("li", {}, h("p", { class: "heading" }, h("a", { href: `#review/${verdict.id}`, title: "Show the impact and the fix" }, verdict.id), h("small")), h("p"), h("ul", { class: "measurements" })),
    (row, verdict) => {
      const [heading, text, numbers] = row.children;
      setText(heading.lastElementChild, `since ${new Date(verdict.since_ms).toLocaleString()}`);
      setText(text, printable(verdict.text));
      numbers.replaceChildren(...verdict.numbers.map(measurement));
    });
  showNote(byId("verdicts-missing"), [
    report.unanswered.length && `No response from ${nameList(report.unanswered)}.`,
    report.unsupported.length && `No detectors on ${nameList(report.unsupported)}: an older release, or a build without them.`,
  ].filter(Boolean).join(" "));
  showMatrix(report);
}

function drawFaults({ members }) {
  const affected = members.filter((member) => member.agent?.experiment);
  const faults = Map.groupBy(affected, ({ agent }) => JSON.stringify([agent.experiment, agent.faults]));
  const unknown = members.filter((member) => member.allows_chaos && !member.agent).map((member) => member.name);
  showNote(byId("faults-missing"), unknown.length && `No response from ${nameList(unknown)}.`);
  showNote(byId("faults-empty"), !faults.size && (members.some((member) => member.allows_chaos) ? "No member reports an experiment." : "No member allows experiments: chaos.allow is off."));
  byId("faults-help").hidden = !faults.size;
  reconcile(byId("faults"), faults, ([key]) => key, () => h("li", {}, h("p", { class: "heading" }), h("p"), h("small")),
    (row, [, group]) => {
      const [name, text, lease] = row.children, { agent } = group[0];
      setText(name, printable(agent.experiment));
      setText(text, printable(agent.faults) || "No fault is active at the moment.");
      setText(lease, `Reported by ${nameList(group.map((member) => member.name))}. Ends within ${span(Math.max(...group.map((member) => member.agent.lease_ms)) + 999)} if the driver stops.`);
    });
}

function drawBreakers({ nodes, missing }) {
  const breakers = nodes.flatMap(({ node, guards }) => guards.filter((guard) => guard.breaker).map((guard) => ({ ...guard, node })));
  const tripped = (group) => group.filter((guard) => guard.breaker !== "closed").length;
  const dependencies = [...Map.groupBy(breakers, (guard) => guard.name)].sort((a, b) => tripped(b[1]) - tripped(a[1]) || byName(a[0], b[0]));
  const byReason = [...Map.groupBy(missing, (member) => member.reason)];
  showNote(byId("breakers-missing"), byReason.map(([reason, members]) => `No data from ${nameList(members.map((member) => member.node))}: ${reason}.`).join(" "));
  byId("breakers").hidden = !dependencies.length;
  byId("breakers-empty").hidden = dependencies.length > 0;
  reconcile(byId("breakers").tBodies[0], dependencies, ([name]) => name,
    ([name]) => h("tr", {}, h("td", { class: "node-cell" }, h("strong", {}, printable(name))), h("td"),
      ...["succeeded", "failed", "late", "refused", "opened"].map((label) => h("td", { class: "num", "data-label": label }))),
    (row, [, group]) => {
      const [, states, ...totals] = row.children, byState = Map.groupBy(group, (guard) => guard.breaker);
      states.replaceChildren(...Object.entries(BREAKER_TONES).filter(([state]) => byState.has(state)).map(([state, tone]) =>
        h("p", {}, tag(tone, state.replace("_", "-")), ` on ${nameList(byState.get(state).map((guard) => guard.node))}`)));
      ["successes", "failures", "late", "refusals", "breaker_opened"].forEach((field, index) => {
        setText(totals[index], count(group.reduce((sum, guard) => sum + guard[field], 0)));
      });
    });
}

export function startHealth() {
  const intervalMs = () => Math.max(INTERVAL_MS_MIN, nodeCount * INTERVAL_MS_PER_NODE);
  // Each panel polls alone, so one slow reply delays no other.
  const pollers = [
    ["/v1/detectors", drawDetectors, byId("verdicts-note")],
    ["/v1/chaos", drawFaults, byId("faults-note")],
    ["/v1/guards", drawBreakers, byId("breakers-note")],
  ].map(([path, draw, note]) => poller({ page: "health", note, load: () => request(path), draw, intervalMs }));
  whenShown("health", () => { for (const refresh of pollers) refresh(); });
  startMatrix();
}
