// The page of events: streams, the newest events, one event with its causation graph, and an aggregate's state.
// Every choice is in the address, so that a view can be shared.

import { request, segments } from "./api.js";
import { count, dateTime, drawTable, duration, el, patch, plural, relative, requestExact, shorten, small } from "./cells.js";
import { byId, h, showNote, tag } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { PER_SOURCE, addSource } from "./search.js";

const ROWS = 25, STREAM_ROWS = 15, REQUESTS_MAX = 5, SHOWN_CHARS = 20000, SHOWN_BYTES = 256, INDENTS_MAX = 6, SEARCHED_SCOPES = 8;
const FILTERS = ["stream", "prefix", "type", "tag", "correlation", "causation"];
const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const form = byId("eventstore-form");
// `aggregate` is the stream whose state is shown, with the version if it is not the latest.
let view = {}, aggregate = null;

const withoutEmpty = (object) => Object.fromEntries(Object.entries(object).filter(([, value]) => value || value === 0));
export const query = (parameters) => String(new URLSearchParams(withoutEmpty(parameters)));
export const scopePath = (scope) => `/v1/eventstore/${encodeURIComponent(scope)}`;
export const addressOf = (page, { scope, ...rest }) => `#${page}?${query({ scope: scope !== "default" && scope, ...rest })}`;
export const readAddress = () => ({ scope: "default", ...withoutEmpty(Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")))) });
export const eventLink = (scope, position, text = `#${position}`) => el("a", { href: addressOf("eventstore", { scope, event: position }) }, text);
export const showLink = (link, href) => Object.assign(link, { hidden: !href, href: href || "#" });

const filter = () => withoutEmpty(Object.fromEntries(FILTERS.map((name) => [name, view[name]])));
const listAddress = (parameters) => addressOf("eventstore", { scope: view.scope, ...parameters });
const changedAddress = (changes) => addressOf("eventstore", { ...view, ...changes });
const filterLink = (name, value, attributes = {}) => el("a", { href: listAddress({ prefix: view.prefix, [name]: value }), ...attributes }, value);
const showsOneEvent = () => Boolean(view.event || view.id);

/** Runs the scope chooser of `page`, and hides the page's other parts if the node has no event store. */
export function startScopeChooser(page) {
  const select = byId(`${page}-scope`), facts = byId(`${page}-scope-facts`);
  let known = [];
  // A token that covers only some streams cannot list the scopes, so the scope of the address is always an option.
  function drawOptions() {
    const { scope } = readAddress();
    patch(select, [...new Set([...known.map(({ name }) => name), scope])].map((name) => el("option", { value: name }, name)));
    select.value = scope;
  }
  function draw({ backend, scopes }) {
    known = scopes;
    byId(`page-${page}`).classList.toggle("no-store", !backend);
    if (document.activeElement !== select) drawOptions();
    const chosen = scopes.find(({ name }) => name === readAddress().scope);
    const problem = chosen ? chosen.error : "This scope does not exist. Its first event creates it.";
    facts.className = problem ? "bad" : "quiet";
    showNote(facts, problem || `head at position ${count(chosen.head ?? 0)} · ${backend === "postgres" ? "in PostgreSQL" : "replicated with Raft"}`);
  }
  const refresh = poller({ page, note: byId(`${page}-scope-note`), load: () => request("/v1/eventstore"), draw });
  select.addEventListener("change", () => { location.hash = addressOf(page, { scope: select.value }); });
  whenShown(page, () => { drawOptions(); refresh(); });
}

/** Returns an event's data as text, and a remark if it is not JSON. */
function dataText({ data, data_base64: base64, forgotten }, indent) {
  if (forgotten) return ["", "The data is lost, because its subject was forgotten."];
  if (data !== null || base64 === undefined) return [JSON.stringify(data, null, indent)];
  const bytes = Uint8Array.from(atob(base64), (char) => char.charCodeAt(0)), size = plural(bytes.length, "byte");
  try {
    return [new TextDecoder("utf-8", { fatal: true }).decode(bytes), `${size} of text`];
  } catch {
    const hex = [...bytes.subarray(0, SHOWN_BYTES)].map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    return [bytes.length > SHOWN_BYTES ? `${hex} …` : hex, `${size}, in hexadecimal`];
  }
}

const textBlock = (text) => [
  text && el("pre", { class: "value-text", tabindex: 0 }, shorten(text, SHOWN_CHARS)),
  text.length > SHOWN_CHARS && el("p", { class: "quiet" }, `Only the first ${count(SHOWN_CHARS)} characters are shown.`),
];
const eventName = (event) => [el("span", { class: "event-name" }, eventLink(view.scope, event.position, event.type)), el("span", { class: "quiet" }, ` #${event.position} `)];
const tagLinks = (event) => event.tags.map((name) => filterLink("tag", name, { class: "kind" }));

/** The server examines a bounded number of events per request, so a rare match needs several requests. */
async function loadEvents() {
  const path = `${scopePath(view.scope)}/events`, wanted = filter(), found = [];
  let next = view.before;
  for (let requests = 0; requests < REQUESTS_MAX && !showsOneEvent(); requests += 1) {
    const page = await requestExact(`${path}?${query({ ...wanted, backward: true, before: next, limit: ROWS - found.length })}`);
    found.push(...page.events);
    next = page.next;
    if (!next || found.length >= ROWS) break;
  }
  return { found, next };
}

function eventCells(event) {
  const [text, remark] = dataText(event);
  return [
    el("td", { class: "wide" }, ...eventName(event), ...tagLinks(event), small(el("code", {}, shorten(text, 110)), !text && remark)),
    el("td", {}, event.stream && filterLink("stream", event.stream), event.stream && small(`version ${count(event.version)}`)),
    el("td", { class: "state-cell", title: dateTime(event.at_ms) }, relative(Math.min(event.at_ms, Date.now()))),
  ];
}

function drawEvents({ found, next }) {
  const isPartial = Object.keys(filter()).length > 0 || view.before || next;
  drawTable(byId("eventstore-list"), found, (event) => event.position, eventCells);
  byId("eventstore-empty").hidden = Boolean(found.length || isPartial || showsOneEvent());
  showNote(byId("eventstore-no-match"), !found.length && isPartial && (next ? "No match among the events examined so far. Choose Older to continue." : "No events match. Names must match exactly."));
  showLink(byId("eventstore-older"), next && changedAddress({ before: next }));
}

function streamCells({ name, version, events, deleted }) {
  const link = filterLink("stream", name, { "aria-current": String(name === aggregate?.stream) });
  return [
    el("td", {}, link, " ", deleted && tag("left", "deleted"), !deleted && events < version && small(`truncated to ${plural(events, "event")}`)),
    el("td", { class: "num", "data-label": "version" }, count(version)),
  ];
}

function drawStreams({ streams, next }) {
  drawTable(byId("event-streams"), streams, (stream) => stream.name, streamCells);
  showNote(byId("event-streams-empty"), !streams.length && (view.prefix || view.streams_after ? "No streams match." : "No streams yet. A stream holds the events of one entity, such as an account, and numbers them."));
  showLink(byId("event-streams-next"), next && changedAddress({ streams_after: next }));
}

function drawFacts(event) {
  const terms = [
    ["Stream", event.stream && filterLink("stream", event.stream), event.stream && small(`version ${count(event.version)}`)],
    ["Stored", dateTime(event.at_ms), small(relative(Math.min(event.at_ms, Date.now())))],
    ["Type", filterLink("type", event.type), small(`schema version ${event.schema}`)],
    ["Tags", ...tagLinks(event)], ["Subject", event.subject], ["Id", event.id],
    ["Correlation", event.correlation && filterLink("correlation", event.correlation)], ["Trace", event.traceparent],
  ];
  patch(byId("event-facts"), terms.map(([term, ...value]) => value[0] && el("div", {}, el("dt", {}, term), el("dd", {}, ...value))));
  const [text, remark] = dataText(event, 2);
  const metadata = event.metadata === undefined ? [] : [h("h3", {}, "Metadata"), ...textBlock(JSON.stringify(event.metadata, null, 2))];
  patch(byId("event-data"), [h("h3", {}, "Data"), remark && el("p", { class: "quiet" }, remark), ...textBlock(text), ...metadata]);
}

/** Draws `event` with its distance in time from `chosen`. */
function graphNode(event, chosen, remark) {
  const ms = event.at_ms - chosen.at_ms, isChosen = event.position === chosen.position;
  const time = isChosen ? "this event" : ms === 0 ? "at the same time" : `${duration(Math.abs(ms))} ${ms < 0 ? "earlier" : "later"}`;
  return el("p", { "aria-current": isChosen && "true" }, ...eventName(event), small([event.stream, time, remark].filter(Boolean).join(" · ")));
}

function drawGraph({ event: chosen, ancestors, descendants, correlated, truncated }) {
  // Authors choose the ids, so causes may form a cycle. Each event is drawn once.
  const all = [...ancestors.toReversed(), chosen, ...descendants], drawn = new Set();
  function branch(event, depth, cause) {
    if (drawn.has(event.position)) return null;
    drawn.add(event.position);
    const effects = all.filter((other) => other.causation === event.id).map((effect) => branch(effect, depth + 1, event)).filter(Boolean);
    return el("li", {}, graphNode(event, chosen, depth > INDENTS_MAX && `caused by #${cause.position}`), effects.length && el("ul", { class: depth >= INDENTS_MAX && "deep" }, ...effects));
  }
  const outside = (id, item) => el("li", {}, el("p", { class: "outside" }, filterLink("causation", id), " ", small("a request, or an event that is not shown")), el("ul", {}, item));
  // Grants may omit the cause of an event, which then starts a branch of its own.
  const roots = all.map((event) => {
    const item = branch(event, 0), isCauseShown = all.some((other) => other.id === event.causation);
    return item && event.causation && !isCauseShown ? outside(event.causation, item) : item;
  });
  patch(byId("event-graph"), roots);
  showNote(byId("event-graph-note"), truncated ? "Some related events are not shown. Choose an event at the edge to continue."
    : all.length === 1 && !chosen.causation && "This event names no cause, and no event names it. To link two events, set the causation of the later one to the id of the earlier one.");
  const others = correlated.filter((event) => !drawn.has(event.position));
  byId("event-correlated").hidden = !others.length;
  patch(byId("event-correlated-list"), others.map((event) => el("li", {}, graphNode(event, chosen))));
}

function loadEvent() {
  if (!showsOneEvent()) return null;
  return requestExact(`${scopePath(view.scope)}/events/${view.id ? `by-id?${query({ id: view.id })}` : encodeURIComponent(view.event)}`);
}

function drawEvent(graph) {
  if (!graph) return;
  const { event } = graph;
  showNote(byId("h-event"), `${event.type} #${event.position}`);
  byId("event-detail").hidden = false;
  drawFacts(event);
  drawGraph(graph);
  if (event.stream && !aggregate) showAggregate({ stream: event.stream, version: view.version ?? event.version });
}

async function loadAggregate() {
  if (!aggregate) return null;
  const { stream, version } = aggregate, path = scopePath(view.scope);
  // Most streams belong to no aggregate, so that case is no error.
  const missing = (error) => { if (error.status !== 404) throw error; };
  const [state, { streams }] = await Promise.all([
    requestExact(`${path}/state/${segments(stream)}?${query({ version })}`).catch(missing),
    request(`${path}/streams?${query({ prefix: stream, limit: 1 })}`),
  ]);
  return { state, latest: streams.find(({ name }) => name === stream)?.version ?? 0 };
}

function drawAggregate(loaded) {
  if (!loaded) return;
  const { state, latest } = loaded;
  byId("aggregate-form").hidden = !state;
  if (!state) return patch(byId("aggregate-state"), [el("p", { class: "quiet" }, "This node has no aggregate for this stream. It shows the state after its program has used the aggregate, or has called ", el("code", {}, "scope.register::<A>()"), ".")]);
  showLink(byId("aggregate-earlier"), state.version > 0 && changedAddress({ version: state.version - 1 }));
  showLink(byId("aggregate-later"), state.version < latest && changedAddress({ version: state.version + 1 }));
  patch(byId("aggregate-state"), [el("p", {}, el("b", {}, state.stream), ` at version ${count(state.version)} of ${count(latest)}`), ...textBlock(JSON.stringify(state.state, null, 2))]);
}

const loadStreams = () => request(`${scopePath(view.scope)}/streams?${query({ prefix: view.prefix, after: view.streams_after, limit: STREAM_ROWS })}`);
const panel = (note, load, draw, ms = 2000) => poller({ page: "eventstore", note, load, draw, intervalMs: () => ms });
const refreshEvents = panel(byId("eventstore-list-note"), loadEvents, drawEvents);
const refreshStreams = panel(byId("event-streams-note"), loadStreams, drawStreams);
const refreshEvent = panel(byId("event-note"), loadEvent, drawEvent, 5000);
// Each request may replay a whole stream.
const refreshAggregate = panel(byId("aggregate-note"), loadAggregate, drawAggregate, 10000);

function showAggregate(wanted) {
  aggregate = wanted;
  byId("aggregate-panel").hidden = !wanted;
  byId("aggregate-version").value = wanted?.version ?? "";
  // The form stays, so that another version can be chosen if this one does not load.
  byId("aggregate-form").hidden = false;
  patch(byId("aggregate-state"), []);
  refreshAggregate();
}

function show() {
  const previous = view;
  view = readAddress();
  for (const name of FILTERS) form.elements[name].value = view[name] ?? "";
  byId("eventstore-list-panel").hidden = showsOneEvent();
  byId("event-panel").hidden = !showsOneEvent();
  const differs = (...names) => names.some((name) => view[name] !== previous[name]);
  const hide = (...ids) => ids.forEach((id) => { byId(id).hidden = true; });
  if (differs("scope", "before", ...FILTERS)) hide("eventstore-list", "eventstore-empty", "eventstore-no-match", "eventstore-older");
  if (differs("scope", "prefix", "streams_after")) hide("event-streams", "event-streams-empty", "event-streams-next");
  if (differs("scope", "event", "id")) {
    hide("event-detail");
    showNote(byId("h-event"), "Event");
    scrollTo(0, 0);
  }
  showLink(byId("eventstore-clear"), (showsOneEvent() || Object.keys(filter()).length > 0) && listAddress({}));
  showLink(byId("eventstore-newest"), view.before && changedAddress({ before: null }));
  showLink(byId("event-streams-first"), view.streams_after && changedAddress({ streams_after: null }));
  showAggregate(view.stream && !showsOneEvent() ? { stream: view.stream, version: view.version } : null);
  for (const refresh of [refreshEvents, refreshStreams, refreshEvent]) refresh();
}

function startEventStore() {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const wanted = form.elements.event.value.trim(), position = wanted.match(/^#?(\d+)$/)?.[1];
    form.elements.event.value = "";
    location.hash = listAddress(position ? { event: position } : wanted ? { id: wanted } : Object.fromEntries(FILTERS.map((name) => [name, form.elements[name].value.trim()])));
  });
  byId("aggregate-form").addEventListener("submit", (event) => {
    event.preventDefault();
    const version = byId("aggregate-version").value;
    location.hash = version ? changedAddress({ version }) : listAddress({ stream: aggregate.stream });
  });
  startScopeChooser("eventstore");
  whenShown("eventstore", show);
}

/** Joins the results of `find(scope)` for the first available scopes, beginning with that of the address. */
export async function findInScopes(find) {
  const { backend, scopes } = await request("/v1/eventstore"), { scope: current } = readAddress();
  const names = backend ? scopes.filter(({ error }) => !error).map(({ name }) => name) : [];
  const searched = names.sort((a, b) => (b === current) - (a === current)).slice(0, SEARCHED_SCOPES);
  const none = (error) => { if ([400, 404, 413, 422].includes(error.status)) return []; throw error; };
  return (await Promise.all(searched.map((scope) => find(scope).catch(none)))).flat().slice(0, PER_SOURCE);
}

async function findEvent(scope, text) {
  const { event } = await request(`${scopePath(scope)}/events/${UUID.test(text) ? `by-id?${query({ id: text })}` : text.replace("#", "")}`);
  return [{ kind: "event", name: `#${event.position} ${event.type}`, detail: [event.stream, `in ${scope}`].filter(Boolean).join(" "), href: addressOf("eventstore", { scope, event: event.position }) }];
}

async function findStreams(scope, prefix) {
  const { streams } = await request(`${scopePath(scope)}/streams?${query({ prefix, limit: PER_SOURCE })}`);
  return streams.map(({ name, events }) => ({ kind: "stream", name, detail: `${plural(events, "event")} in ${scope}`, href: addressOf("eventstore", { scope, stream: name }) }));
}

addSource("Streams", "by prefix", (text) => findInScopes((scope) => findStreams(scope, text)));
addSource("Events", "by position or UUID", async (text) => (/^#?\d{1,19}$/.test(text) || UUID.test(text) ? findInScopes((scope) => findEvent(scope, text)) : []));
startEventStore();
