// The processes page: the processes of every node, registered names, and changes of names.

import { follow, request } from "./api.js";
import { byId, bytes, clock, h, reconcile, setText, span } from "./draw.js";
import { hasPage, isShown, whenHidden, whenShown } from "./pages.js";

const EVERY_MS = 2000, LIMIT = 100, NAMES_LIMIT = 200, RECENT = 200, KEPT = 120;
const count = (n) => n.toLocaleString("en");
const processBody = byId("processes").querySelector("tbody"), nameBody = byId("names").querySelector("tbody");
const searchBox = byId("processes-search"), scopeBox = byId("names-scope"), prefixBox = byId("names-prefix");

let timer = null, loading = false, again = false;

/** Draws one card per node, with its process count or its error. */
function drawNodes(nodes) {
  reconcile(byId("processes-nodes"), nodes, (node) => node.node,
    () => h("li", {}, h("span", { class: "set-name" }), h("strong"), h("small")),
    (row, node) => {
      const [name, running, what] = row.children, waiting = node.processes.reduce((sum, one) => sum + one.mailbox_messages, 0);
      setText(name, node.node);
      setText(running, node.problem ? "unknown" : `${count(node.running)} running`);
      setText(what, node.problem ?? `${count(waiting)} messages waiting${node.truncated ? " in those shown" : ""}`);
      row.dataset.health = node.problem ? "bad" : "good";
    });
}

function drawProcesses(nodes) {
  const rows = nodes.flatMap((node) => node.processes.map((process) => ({ node: node.node, process })));
  const more = nodes.some((node) => node.truncated);
  setText(byId("processes-note"), `${count(rows.length)}${more ? " and more: search to see others" : ""}, live`);
  byId("processes").hidden = rows.length === 0;
  byId("processes-empty").hidden = rows.length > 0;
  if (!rows.length) setText(byId("processes-empty"), searchBox.value ? "No process matches the search." : "No process runs. Start one: purlin run hello -- sleep 600");
  reconcile(processBody, rows, (row) => row.process.pid,
    () => h("tr", {}, h("td", { class: "node-cell" }, h("strong"), h("small")), h("td", {}, h("span", { class: "kind" })), h("td", { "data-label": "on" }),
      h("td", { class: "num", "data-label": "waiting" }, h("span"), h("small")), h("td", { class: "num", "data-label": "handled" }), h("td", { class: "num", "data-label": "restarts" }), h("td", { class: "num", "data-label": "up" })),
    (line, { node, process }) => {
      const [name, kind, where, waiting, handled, restarts, age] = line.children;
      setText(name.children[0], process.name ?? `#${process.pid.split("#")[1]}`);
      setText(name.children[1], process.summary || process.pid);
      setText(kind.firstChild, process.kind);
      setText(where, process.phase === "running" ? node : `${node}, ${process.phase}`);
      setText(waiting.children[0], process.mailbox_messages ? `${count(process.mailbox_messages)} of ${count(process.mailbox_messages_max)}` : "0");
      setText(waiting.children[1], process.mailbox_messages ? bytes(process.mailbox_bytes) : "");
      setText(handled, count(process.handled));
      setText(restarts, process.restarts ? count(process.restarts) : "");
      setText(age, span(process.age_ms));
    });
}

async function refresh() {
  if (!isShown("processes")) return;
  if (loading) { again = true; return; }
  loading = true;
  clearTimeout(timer);
  try {
    const query = new URLSearchParams({ everywhere: "true", summaries: "true", limit: String(LIMIT) });
    if (searchBox.value) query.set("search", searchBox.value);
    const { nodes } = await request(`/v1/processes?${query}`);
    drawNodes(nodes);
    drawProcesses(nodes);
  } catch (error) {
    setText(byId("processes-note"), error.message);
  } finally {
    loading = false;
    timer = setTimeout(refresh, again ? 0 : EVERY_MS);
    again = false;
  }
}

// Names: a page of the scope, read again whenever something in it changed.

// Lists both unique names and shared keys. Leased names are published under shared keys.
let names = [], next = [null, null], reading = false, stale = false;

async function readScopes() {
  try {
    const { scopes } = await request("/v1/registry-scopes");
    const all = [...new Set(["default", ...scopes])], chosen = scopeBox.value;
    reconcile(scopeBox, all, (scope) => scope, (scope) => h("option", { value: scope }, scope), () => {});
    if (!all.includes(chosen)) { scopeBox.value = "default"; watchNames(); }
  } catch (error) { setText(byId("names-note"), error.message); }
}

async function readNames(more = false) {
  if (reading) { stale = true; return; }
  reading = true;
  const page = (after, shared) => {
    if (more && !after) return { entries: [], next: null };
    const query = new URLSearchParams({ scope: scopeBox.value, prefix: prefixBox.value, limit: String(NAMES_LIMIT), shared });
    if (more) query.set("after", after);
    return request(`/v1/registry?${query}`);
  };
  try {
    const pages = await Promise.all([page(next[0], false), page(next[1], true)]);
    names = [...(more ? names : []), ...pages.flatMap((one) => one.entries)].sort((a, b) => (a.name < b.name ? -1 : a.name > b.name ? 1 : 0));
    next = pages.map((one) => one.next);
    drawNames();
  } catch (error) {
    setText(byId("names-note"), error.message);
  } finally {
    reading = false;
    if (stale) { stale = false; readNames(); }
  }
}

function drawNames() {
  setText(byId("names-note"), `${count(names.length)}${next.some(Boolean) ? " and more" : ""}, live`);
  byId("names-more").hidden = !next.some(Boolean);
  byId("names").hidden = names.length === 0;
  byId("names-empty").hidden = names.length > 0;
  if (!names.length) setText(byId("names-empty"), prefixBox.value ? "No name matches." : "This scope has no names.");
  reconcile(nameBody, names, (entry) => `${entry.unique} ${entry.pid} ${entry.name}`,
    () => h("tr", {}, h("td", { class: "node-cell" }, h("strong"), h("small")), h("td", {}, h("span", { class: "kind" })), h("td", { "data-label": "on" }), h("td", { class: "metas" })),
    (line, entry) => {
      const [name, kind, node, metas] = line.children, pairs = Object.entries(entry.metadata);
      setText(name.children[0], entry.name);
      setText(name.children[1], entry.pid);
      setText(kind.firstChild, entry.kind);
      setText(node, entry.node);
      reconcile(metas, pairs, ([key]) => key, () => h("span", { class: "kind" }), (one, [key, value]) => setText(one, `${key}=${value}`));
    });
}

// The timeline of name changes.

const TONES = { registered: "alive", updated: "left", node_back: "alive", unregistered: "left", normal: "left", node_left: "left", node_drained: "left", conflict: "suspect", crashed: "down", node_down: "down", node_restarted: "down", node_forgotten: "down", unexplained: "down" };
const shortPid = (entry) => entry.pid.replace(/@\d+/, "");

function describeChange({ name, why, before, now }) {
  if (why === "registered") return [`${name} is ${shortPid(now)}`, now.kind];
  if (why === "updated") return [`${name} changed its metadata`, Object.entries(now.metadata).map(([key, value]) => `${key}=${value}`).join(", ")];
  if (why === "node_back") return [`${name} is ${shortPid(now)} again`, "its node is back"];
  if (why === "conflict") return [`${name} moved to ${now ? shortPid(now) : "another process"}`, `name conflict${before ? `; ${shortPid(before)} lost to the later registration` : ""}`];
  const reasons = { unregistered: "unregistered", normal: "exited normally", crashed: "failed", node_down: "its node is down", node_left: "its node left", node_drained: "its node was drained", node_restarted: "its node was restarted", node_forgotten: "its node is forgotten", unexplained: "reason unknown" };
  return [`${name} was removed${before ? ` from ${shortPid(before)}` : ""}`, reasons[why] ?? why];
}

// biome-ignore lint/correctness/noUnusedVariables: `??=` reads the timer.
let watching = null, pending = null;
const timeline = byId("changes");

function showChange(change) {
  const [text, detail] = describeChange(change);
  timeline.prepend(h("li", Date.now() - change.at_ms < 5000 ? { class: "fresh" } : {},
    h("time", { datetime: new Date(change.at_ms).toISOString() }, clock(change.at_ms)),
    h("i", { class: "dot", "data-tone": TONES[change.why] ?? "left", "aria-hidden": "true" }),
    h("div", {}, h("strong", {}, text), h("small", {}, [detail, change.error].filter(Boolean).join(": ")))));
  while (timeline.children.length > KEPT) timeline.lastElementChild.remove();
  byId("changes-empty").hidden = true;
}

/** Reloads the names once per burst of changes. */
function readSoon() {
  pending ??= setTimeout(() => { pending = null; readNames(); }, 150);
}

function watchNames() {
  watching?.stop();
  timeline.replaceChildren();
  byId("changes-empty").hidden = false;
  readNames();
  const query = new URLSearchParams({ scope: scopeBox.value, prefix: prefixBox.value, recent: String(RECENT) });
  watching = follow(`/v1/registry-watch?${query}`, {
    event(name, data) {
      if (name === "change") { showChange(data); readSoon(); }
      else if (name === "gap") readSoon();
    },
    lost(error) { if (error?.status) setText(byId("names-note"), error.message); },
  });
}

export function startProcesses() {
  let typing = null;
  const soon = (run) => () => { clearTimeout(typing); typing = setTimeout(run, 200); };
  for (const form of ["processes-form", "names-form"]) byId(form).addEventListener("submit", (event) => event.preventDefault());
  searchBox.addEventListener("input", soon(refresh));
  prefixBox.addEventListener("input", soon(watchNames));
  scopeBox.addEventListener("change", watchNames);
  scopeBox.addEventListener("focus", readScopes);
  byId("names-more").addEventListener("click", () => readNames(true));
  // The feature `names` adds both the registry and the page of presences.
  const hasNames = hasPage("presence");
  for (const id of ["names-note", "changes-empty"]) byId(id).closest("section").hidden = !hasNames;
  whenShown("processes", () => { refresh(); if (hasNames) { readScopes(); watchNames(); } });
  whenHidden("processes", () => { watching?.stop(); watching = null; });
}
