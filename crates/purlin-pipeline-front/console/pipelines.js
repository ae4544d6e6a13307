// The pipelines page: the list, and for one pipeline its graph, nodes, audit and dead letters.

import { confirmAction } from "./actions.js";
import { request, token } from "./api.js";
import { button, count, drawTable, duration, el, patch, plural, relative, shorten, small } from "./cells.js";
import { byId, bytes, showNote, tag } from "./draw.js";
import { whenShown } from "./pages.js";
import { drawAudit } from "./pipeline-audit.js";
import { connector, fault, graph, lagText, perSecond, withRates } from "./pipeline-graph.js";
import { poller } from "./poll.js";
import { addSource, matching } from "./search.js";

const PARTITIONS_SHOWN = 8, HALTS_SHOWN = 3, KEY_CHARS = 60;
const TONES = { running: "alive", standby: "left", stopped: "left", halted: "down", blocked: "down" };
const sinceBox = byId("ledger-since");
// `chosen` is the name of the shown pipeline, and `after` the cursor of its dead letters.
let chosen = null, after = null;

const query = (parameters) => new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
const address = (pipeline, cursor) => `#pipelines?${query({ pipeline, after: cursor })}`;
const pathOf = (name) => `/v1/pipelines/${encodeURIComponent(name)}`;
const showLink = (id, href) => Object.assign(byId(id), { hidden: !href, href: href || "#" });
const place = ({ partition, position }) => [partition, position].filter(Boolean).join(" at ");
const stateTag = (state, reason) => tag(reason && state === "running" ? "suspect" : TONES[state] ?? "suspect", state);

/** Confirms and posts a change. `describe(reply)` returns the tone and the text of its result. */
function change({ path, result, describe, ...dialog }) {
  confirmAction({ ...dialog, build: () => [path], done(reply) {
    const [tone, text] = describe(reply);
    showNote(result, text);
    result.dataset.tone = tone;
    refreshAll();
  } });
}

function control(name, label, text, done) {
  const describe = (reply) => (reply.unanswered.length ? ["suspect", `${done(reply)} No answer from ${reply.unanswered.map(({ node }) => node).join(", ")}.`] : ["alive", done(reply)]);
  return button(label, () => change({ title: `${label} ${name}?`, text, label, path: `${pathOf(name)}/${label.toLowerCase()}`, result: byId("pipeline-result"), describe }));
}

function pipelineCells(pipeline) {
  const { name, state, reason, source, sinks, rates, paused, dead_letters: letters } = pipeline, isHalted = state === "halted";
  return [
    el("td", { class: "wide" }, el("a", { class: "pipeline-name", href: address(name) }, name), small([source.kind, sinks.map((sink) => sink.name).join(", ")].filter(Boolean).join(" → "))),
    el("td", { class: "wide" }, stateTag(state, reason), state === "stopped" ? small(reason) : fault(reason)),
    el("td", { class: "num", "data-label": "done" }, perSecond(rates.done)),
    el("td", { class: "num", "data-label": "lag" }, lagText(pipeline, pipeline.lag)),
    el("td", { class: "num", "data-label": "dead letters" }, letters === null ? "–" : count(letters)),
    el("td", { class: "wide" }, el("div", { class: "controls" },
      isHalted && control(name, "Skip", "The halted messages become dead letters, and the pipeline continues.", ({ messages }) => `Skipped ${plural(messages, "message")}.`),
      paused || isHalted ? control(name, "Resume", "Messages start again. Halted messages are tried again.", () => `Resumed ${name}.`)
        : control(name, "Pause", "No further message starts on any node, also after a restart.", () => `Paused ${name}.`))),
  ];
}

function nodeCells(node, pipeline) {
  const name = el("td", { class: "wide" }, el("strong", {}, node.node), node.state && small(`${count(node.at_once)} at once`, node.rate && ` · at most ${count(node.rate)}/s`));
  if (!node.state) return [name, el("td", { class: "wide", colspan: 5 }, tag("suspect", "no answer"), fault(node.error))];
  const { state, reason, halts, counts, partitions, spilled, in_flight: inFlight } = node;
  const worstFirst = partitions.toSorted((a, b) => b.silent - a.silent || b.lag - a.lag), omitted = Math.max(partitions.length - PARTITIONS_SHOWN, 0);
  const item = (text, detail, isSilent) => el("li", {}, el("code", {}, shorten(text, KEY_CHARS)), el("span", { class: "quiet" }, ` ${detail} `), isSilent && tag("down", "silent"));
  return [
    name,
    el("td", { class: "wide" }, stateTag(state, reason), fault(reason), ...halts.slice(0, HALTS_SHOWN).map((halt) => small(`halted by ${place(halt)}`))),
    el("td", { class: "num", "data-label": "done" }, count(counts.done), small(`of ${count(counts.read)} read`)),
    el("td", { class: "num", "data-label": "in flight" }, count(inFlight), inFlight && small(`${bytes(node.in_flight_bytes)}, oldest ${duration(node.oldest_ms)}`), spilled && small(`${count(spilled)} more on disk`)),
    el("td", { class: "wide" }, el("ul", {}, ...worstFirst.slice(0, PARTITIONS_SHOWN).map((it) => item(it.name, lagText(pipeline, it.lag), it.silent))), omitted && small(`and ${count(omitted)} more`)),
    el("td", { class: "wide" }, el("ul", {}, ...node.hot_keys.map(({ key, percent }) => item(key, `${percent} %`)))),
  ];
}

function drawPipelines(reports) {
  const pipelines = withRates(reports), [pipeline] = pipelines;
  drawTable(byId("pipelines-list"), pipelines, ({ name }) => name, pipelineCells);
  byId("pipelines-empty").hidden = pipelines.length > 0;
  if (!chosen) return;
  const nodes = [...pipeline.nodes, ...pipeline.unanswered];
  patch(byId("pipeline-graph"), graph(pipeline));
  drawTable(byId("pipeline-nodes"), nodes, ({ node }) => node, (node) => nodeCells(node, pipeline));
  byId("pipeline-nodes-panel").hidden = !nodes.length;
  for (const id of ["pipeline-graph", "ledger-panel", "letters-panel"]) byId(id).hidden = false;
}

function replay(title, path, describe) {
  const text = "The pipeline runs all steps and routes again, so a sink may receive a message twice. A letter that fails again remains.";
  change({ title, text, label: "Replay", path: `${pathOf(chosen)}/${path}`, result: byId("letters-result"), describe });
}

const describePage = ({ done, not_done: failed, unknown, error }) => (error
  ? ["suspect", `${count(done)} replayed, ${count(failed)} failed again, ${count(unknown)} with an unknown outcome. The first error: ${error}`]
  : ["alive", `Replayed ${plural(done, "dead letter")}.`]);

const letterCells = (letter) => [
  el("td", { class: "wide" }, el("strong", {}, `#${letter.id}`), small(relative(letter.stored_at_ms)), small(place(letter)), letter.lane && small(`lane ${shorten(letter.lane, KEY_CHARS)}`)),
  el("td", { class: "wide" }, el("code", {}, letter.step), fault(letter.error)),
  el("td", { class: "wide" }, el("code", {}, letter.preview), small(bytes(letter.bytes), !letter.whole && ", not stored whole")),
  el("td", { class: "wide" }, el("div", { class: "controls" }, letter.whole && button("Replay",
    () => replay(`Replay dead letter ${letter.id}?`, `dead-letters/${letter.id}/replay`, () => ["alive", `Replayed dead letter ${letter.id}.`])))),
];

function drawLetters(page) {
  const letters = page?.dead_letters ?? [];
  drawTable(byId("letters-list"), letters, ({ id }) => String(id), letterCells);
  const empty = !page ? "Dead letters hold users' data. To see them, set a token with the Token button at the top of the page." : after ? "There are no further dead letters." : "No dead letters.";
  showNote(byId("letters-empty"), !letters.length && empty);
  byId("letters-replay").hidden = !letters.length;
  showLink("letters-next", page?.next && address(chosen, page.next));
}

const poll = (note, load, draw, intervalMs) => poller({ page: "pipelines", note, load, draw, intervalMs: () => intervalMs });
const refreshers = [
  poll(byId("pipelines-note"), async () => (chosen ? [await request(pathOf(chosen))] : (await request("/v1/pipelines")).pipelines), drawPipelines, 2000),
  poll(byId("ledger-note"), () => chosen && request(`${pathOf(chosen)}/audit?${query({ since_ms: sinceBox.value })}`), (audit) => audit && drawAudit(audit), 5000),
  poll(byId("letters-note"), () => (chosen && token() ? request(`${pathOf(chosen)}/dead-letters?${query({ after })}`) : null), drawLetters, 5000),
];

function refreshAll() {
  for (const refresh of refreshers) refresh();
}

function show() {
  const given = new URLSearchParams(location.hash.replace(/^[^?]*/, "")), previous = chosen;
  [chosen, after] = [given.get("pipeline"), given.get("after")];
  // The new requests can be refused, and the data of the previous view must not appear as their result.
  if (chosen !== previous) {
    for (const id of ["pipelines-list", "pipelines-empty", "pipeline-result", "pipeline-graph", "pipeline-nodes-panel", "ledger-panel", "ledger-partitions", "letters-panel"]) byId(id).hidden = true;
    for (const id of ["ledger-verdict", "ledger-acknowledgements"]) byId(id).replaceChildren();
  }
  for (const id of ["letters-list", "letters-empty", "letters-result", "letters-replay", "letters-next"]) byId(id).hidden = true;
  byId("pipelines-all").hidden = !chosen;
  showLink("letters-first", after && address(chosen));
  refreshAll();
}

async function findPipelines(text) {
  const { pipelines } = await request("/v1/pipelines");
  return matching(pipelines.map(({ name, state, source }) => ({ kind: "pipeline", name, detail: `${state} · ${connector(source)}`, href: address(name) })), text);
}

sinceBox.addEventListener("change", refreshAll);
byId("letters-replay").addEventListener("click", () => replay("Replay the dead letters of this page?", `replay?${query({ after })}`, describePage));
addSource("Pipelines", "by name", findPipelines);
whenShown("pipelines", show);
