// The page of subscriptions and projections: lag, lanes, dead letters and their controls.

import { confirmAction } from "./actions.js";
import { request } from "./api.js";
import { button, cell, count, dateTime, drawTable, duration, el, patch, plural, relative, shorten, small } from "./cells.js";
import { byId, showNote, tag } from "./draw.js";
import { addressOf, eventLink, findInScopes, query, readAddress, scopePath, showLink, startScopeChooser } from "./eventstore.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { addSource, matching } from "./search.js";

const ROWS = 25, ERROR_CHARS = 1000;
/** A busy consumer is always slightly behind. Only a lag above this is marked. */
const LAGGING_MS = 10000;
const ACTIONS = {
  replay: { text: "The events are delivered again, out of order and at most 1,000 at once. An event that fails again is parked again.", done: (n) => `Queued ${plural(n, "event")} for another delivery.` },
  discard: { text: "The subscription will never handle these events. They stay in the store. This cannot be undone.", done: (n) => `Discarded ${plural(n, "dead letter")}.`, dangerous: true },
  park: { text: "The event that blocks each failing lane becomes a dead letter. The lane continues with later events, also with those of the same stream.", done: (n) => `Parked ${plural(n, "event")}.`, dangerous: true },
  rebuild: { text: "A node that runs the projection builds a new read model from all events. Readers use the current one until the new one has caught up.", done: () => "Requested the rebuild." },
};
let view = {};

const subscriptionPath = (name) => `${scopePath(view.scope)}/subscriptions/${encodeURIComponent(name)}`;
const address = (parameters) => addressOf("subscriptions", { scope: view.scope, ...parameters });
const kindOf = ({ projection }) => (projection ? "projection" : "subscription");
/** A projection has the subscription `NAME@GENERATION` for each build of its read model. */
const baseName = (name) => name.split("@")[0];

/** Builds a button that confirms and sends `action` for the chosen subscription. `object` completes the question. */
function control(label, action, object, position) {
  const { text, done, dangerous } = ACTIONS[action];
  return button(label, () => {
    const path = `${subscriptionPath(view.name)}/${action}?${query({ position })}`;
    confirmAction({
      title: `${label.split(" ")[0]} ${object} ${baseName(view.name)}?`, text, label: `Yes, ${action}`, dangerous, build: () => [path],
      done: ({ changed }) => { showNote(byId("subscription-result"), done(changed)); refresh(); },
    });
  });
}

function stateTag({ lanes, rebuilding, behind, lag_ms: lag }) {
  if (lanes.some((lane) => lane.error)) return tag("down", "failing");
  if (rebuilding) return tag("active", "rebuilding");
  if (lag > LAGGING_MS) return tag("suspect", "lagging");
  return behind ? tag("active", "behind") : tag("alive", "up to date");
}

function cells(subscription) {
  const { name, lanes, behind, dead_letters: parked } = subscription, failing = lanes.filter((lane) => lane.error), claimed = lanes.filter((lane) => lane.holder).length;
  const link = el("a", { class: "event-name", href: address({ name }), "aria-current": String(name === view.name) }, name);
  return [
    el("td", {}, link, " ", el("span", { class: "kind" }, kindOf(subscription)), small(shorten(subscription.query, 120)), failing.length && el("small", { class: "bad" }, shorten(failing[0].error, 100))),
    el("td", { class: "state-cell" }, stateTag(subscription)),
    cell("lag", behind ? duration(subscription.lag_ms) : "none", behind && small(`${plural(behind, "position")} behind`)),
    cell("position", count(subscription.position)),
    cell("lanes", count(lanes.length), small([claimed && `${claimed} claimed`, failing.length && `${failing.length} failing`].filter(Boolean).join(", "))),
    cell("dead letters", parked ? el("a", { class: "bad", href: address({ name }) }, count(parked)) : "0"),
  ];
}

const laneCells = ([number, { position, holder, failing, tries, error }]) => [
  cell("lane", String(number)),
  el("td", { class: "state-cell" }, error ? tag("down", "failing") : holder ? tag("active", "claimed") : tag("left", "idle"), holder && small(`by ${holder}`)),
  cell("checkpoint", count(position)),
  el("td", { class: "wide" }, error && el("code", {}, shorten(error, ERROR_CHARS)),
    failing && small(tries ? "event " : "the batch from event ", eventLink(view.scope, failing), tries && `, failed alone ${plural(tries, "time")}`)),
];

function drawChosen(subscriptions) {
  // After a rebuild the generation of the address is gone, and its successor takes its place.
  const chosen = subscriptions.find(({ name }) => name === view.name) ?? subscriptions.find(({ name, projection }) => projection && baseName(name) === baseName(view.name));
  if (chosen && chosen.name !== view.name) return location.replace(address({ name: chosen.name }));
  const lanes = chosen?.lanes ?? [], isRebuilding = subscriptions.some(({ name, rebuilding }) => rebuilding && baseName(name) === baseName(view.name));
  showNote(byId("subscription-missing"), !chosen && "This scope has no subscription with this name.");
  byId("dead-letters-panel").hidden = !chosen;
  drawTable(byId("subscription-lanes"), [...lanes.entries()], ([number]) => number, laneCells);
  patch(byId("subscription-actions"), [
    lanes.some((lane) => lane.tries > 0) && control("Park", "park", "the failing events of"),
    chosen?.projection && !isRebuilding && control("Rebuild", "rebuild", "the projection"),
  ]);
}

function draw({ subscriptions }) {
  drawTable(byId("subscriptions-table"), subscriptions, ({ name }) => name, cells);
  byId("subscriptions-empty").hidden = subscriptions.length > 0;
  if (view.name) drawChosen(subscriptions);
}

const letterCells = ({ position, tries, error, at_ms: at }) => [
  el("td", { class: "event-name" }, eventLink(view.scope, position)),
  el("td", { class: "state-cell", title: dateTime(at) }, relative(Math.min(at, Date.now())), small(`failed ${plural(tries, "time")}`)),
  el("td", { class: "wide" }, el("code", {}, shorten(error, ERROR_CHARS))),
  el("td", { class: "wide" }, el("div", { class: "controls" }, control("Replay", "replay", `event #${position} to`, position), control("Discard", "discard", `dead letter #${position} of`, position))),
];

const loadLetters = () => (view.name ? request(`${subscriptionPath(view.name)}/dead-letters?${query({ after: view.after, limit: ROWS })}`) : { dead_letters: [] });

function drawLetters({ dead_letters: letters, next }) {
  drawTable(byId("dead-letters"), letters, ({ position }) => position, letterCells);
  showNote(byId("dead-letters-empty"), !letters.length && (view.after ? "No newer dead letters." : "No dead letters. An event that is parked after its last try waits here, until you replay or discard it."));
  patch(byId("dead-letters-actions"), letters.length ? [control("Replay all", "replay", "all dead letters of"), control("Discard all", "discard", "all dead letters of")] : []);
  showLink(byId("dead-letters-next"), next && address({ name: view.name, after: next }));
}

const pollers = [
  poller({ page: "subscriptions", note: byId("subscriptions-note"), load: () => request(`${scopePath(view.scope)}/subscriptions`), draw }),
  poller({ page: "subscriptions", note: byId("dead-letters-note"), load: loadLetters, draw: drawLetters }),
];
const refresh = () => { for (const poll of pollers) poll(); };

function show() {
  const previous = view;
  view = readAddress();
  const hide = (...ids) => ids.forEach((id) => { byId(id).hidden = true; });
  if (view.scope !== previous.scope) hide("subscriptions-table", "subscriptions-empty");
  if (baseName(view.name ?? "") !== baseName(previous.name ?? "") || view.scope !== previous.scope) hide("subscription-result");
  hide("subscription-missing", "subscription-lanes", "dead-letters-panel", "dead-letters", "dead-letters-empty", "dead-letters-next");
  for (const id of ["subscription-actions", "dead-letters-actions"]) patch(byId(id), []);
  byId("subscription-panel").hidden = !view.name;
  showNote(byId("h-subscription"), `Lanes of ${view.name}`);
  showLink(byId("dead-letters-first"), view.after && address({ name: view.name }));
  refresh();
}

async function findSubscriptions(scope, text) {
  const { subscriptions } = await request(`${scopePath(scope)}/subscriptions`);
  const result = (it) => ({ kind: "events", name: it.name, detail: `${kindOf(it)} in ${scope}`, href: addressOf("subscriptions", { scope, name: it.name }) });
  return matching(subscriptions.map(result), text);
}

addSource("Subscriptions", "by name", (text) => findInScopes((scope) => findSubscriptions(scope, text)));
startScopeChooser("subscriptions");
whenShown("subscriptions", show);
