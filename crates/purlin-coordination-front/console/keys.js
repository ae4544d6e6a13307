// The keys page: a listing by prefix, and one key's value. The view is in the address, so that it can be shared.

import { request } from "./api.js";
import { button, cell, count, drawTable, el, patch, plural } from "./cells.js";
import { byId, bytes, h, printable, setText, showNote, span } from "./draw.js";
import { createKey, deleteKey, editKey, withDeadline } from "./key-editor.js";
import { bytesOf, describeValue, previewValue } from "./key-value.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { PER_SOURCE, addSource } from "./search.js";

const ROWS = 50, SHOWN_CHARS = 20000, TYPING_MS = 200;
const prefixBox = byId("kv-prefix"), table = byId("kv");
let view = {}, entry = null, typing = null;

const keysAddress = (query) => `#keys?${new URLSearchParams(Object.entries(query).filter(([, value]) => value))}`;
const address = (changes) => keysAddress({ ...view, ...changes });

/** Reads a page of keys. If the cluster cannot confirm it, reads this node's copy and sets `staleBecause`. */
async function listKeys(query) {
  const read = (how) => request(`/v1/kv?${new URLSearchParams({ ...query, read: how })}`);
  try {
    return await read("linearizable");
  } catch (error) {
    if (error.status !== 503 || error.problem.code === "not_enabled") throw error;
    // A node without a copy refuses this read too, and the first error then says more.
    return { ...await read("stale").catch(() => { throw error; }), staleBecause: error.message };
  }
}

const expiry = (it) => [it.expires_in_ms !== null && `in ${span(it.expires_in_ms)}`, it.lease && `with lease ${it.lease}`].filter(Boolean).join(", or ") || "never";
const staleNote = (page) => page.staleBecause && `This node's copy may be stale: ${page.staleBecause}`;

function drawList(page) {
  showNote(byId("kv-stale"), staleNote(page));
  if (page.staleBecause) setText(byId("kv-note"), "may be stale");
  drawTable(table, page.entries, (it) => it.key, (it) => [
    el("td", { class: "kv-key" }, el("a", { href: address({ key: it.key }), "aria-current": it.key === view.key && "true" }, it.key)),
    el("td", { class: "kv-value" }, previewValue(it)),
    el("td", { class: "num", "data-label": "version" }, count(it.version)),
    cell("expires", expiry(it)),
  ]);
  const empty = view.after ? "There are no further keys." : view.prefix ? `No key begins with "${view.prefix}".` : "No keys yet. Choose New key, or run: purlin kv put motd hello";
  showNote(byId("kv-empty"), !page.entries.length && empty);
  showNote(byId("kv-count"), page.entries.length && `${plural(page.entries.length, "key")}${page.next || view.after ? " on this page" : ""}`);
  Object.assign(byId("kv-next"), { hidden: !page.next, href: address({ after: page.next }) });
}

/** A listing has the revisions and the expiry, which a read of one key lacks. A key sorts before all keys that extend it. */
async function loadEntry() {
  const { key } = view, page = await listKeys({ prefix: key, limit: 1 });
  return { page, found: page.entries.find((it) => it.key === key) ?? null };
}

function drawEntry({ page, found }) {
  entry = withDeadline(found);
  showNote(byId("entry-stale"), staleNote(page));
  showNote(byId("entry-empty"), !entry && "This key does not exist.");
  const fact = (name, text) => el("div", {}, el("dt", {}, name), el("dd", {}, text));
  patch(byId("entry-facts"), entry ? [fact("Version", count(entry.version)), fact("Size", bytes(bytesOf(entry).length)), fact("Last write", `revision ${count(entry.modified)}`), fact("Expires", expiry(entry))] : []);
  const [text, remark] = entry ? describeValue(entry, SHOWN_CHARS) : ["", ""];
  showNote(byId("entry-value"), text);
  showNote(byId("entry-remark"), remark);
  patch(byId("entry-actions"), entry
    ? [button("Edit", () => editKey(entry, changed)), button("Download", download), button("Delete", () => deleteKey(entry, changed))]
    : [button("Create", () => createKey(view.key, changed))]);
}

function download() {
  const url = URL.createObjectURL(new Blob([bytesOf(entry)], { type: "application/octet-stream" }));
  h("a", { href: url, download: entry.key.split("/").pop() || "value" }).click();
  URL.revokeObjectURL(url);
}

const refreshList = poller({ page: "keys", note: byId("kv-note"), load: () => listKeys({ prefix: view.prefix, limit: ROWS, ...(view.after && { after: view.after }) }), draw: drawList });
const refreshEntry = poller({ page: "keys", note: byId("entry-note"), load: async () => view.key && loadEntry(), draw: (data) => data && drawEntry(data) });

/** Shows the key that a request has changed, and the result of that request. */
function changed(key, result) {
  history.pushState(null, "", address({ key }));
  show();
  showNote(byId("entry-result"), result);
}

function show() {
  const query = new URLSearchParams(location.hash.split("?").slice(1).join("?")), before = view;
  view = { prefix: query.get("prefix") ?? "", after: query.get("after"), key: query.get("key") };
  const hide = (...ids) => ids.forEach((id) => { byId(id).hidden = true; });
  // The new request can be refused, and the data of the previous view must not appear as its result.
  if (view.prefix !== before.prefix || view.after !== before.after) hide("kv", "kv-empty", "kv-count", "kv-next", "kv-stale");
  if (view.key !== before.key) {
    hide("entry-value", "entry-remark", "entry-empty", "entry-stale");
    for (const id of ["entry-facts", "entry-actions"]) byId(id).replaceChildren();
    setText(byId("entry-note"), "loading");
  }
  hide("entry-result");
  clearTimeout(typing);
  prefixBox.value = view.prefix;
  Object.assign(byId("kv-first"), { hidden: !view.after, href: address({ after: null }) });
  byId("entry-close").href = address({ key: null });
  byId("entry-panel").hidden = !view.key;
  setText(byId("h-entry"), printable(view.key ?? ""));
  if (view.key !== before.key || view.after !== before.after) scrollToView();
  refreshList();
  refreshEntry();
}

/** On a wide screen the value stays beside the listing, so choosing a key does not scroll. */
function scrollToView() {
  if (table.hidden || getComputedStyle(byId("entry-panel")).position !== "sticky") scrollTo(0, 0);
}

function startKeys() {
  const applyPrefix = () => {
    if (byId("page-keys").hidden) return;
    history.replaceState(null, "", address({ prefix: prefixBox.value, after: null }));
    show();
  };
  byId("kv-form").addEventListener("submit", (event) => { event.preventDefault(); applyPrefix(); });
  prefixBox.addEventListener("input", () => { clearTimeout(typing); typing = setTimeout(applyPrefix, TYPING_MS); });
  byId("kv-new").addEventListener("click", () => createKey(view.prefix, changed));
  whenShown("keys", show);
}

async function findKeys(prefix) {
  const { entries, next, staleBecause } = await listKeys({ prefix, limit: PER_SOURCE });
  const found = entries.map(({ key, version }) => ({ kind: "key", name: key, detail: `version ${version}${staleBecause ? ", may be stale" : ""}`, href: keysAddress({ prefix, key }) }));
  return next ? [...found, { kind: "keys", name: `${prefix}…`, detail: "all keys with this prefix", href: keysAddress({ prefix }) }] : found;
}

addSource("Keys", "by prefix", findKeys);
startKeys();
