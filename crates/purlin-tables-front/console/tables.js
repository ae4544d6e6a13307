// The tables page: sizes and indexes, and the rows of one table. Every choice is in the address, so that a view can be shared.

import { request, requestText } from "./api.js";
import { button, count, drawTable, duration, el, patch, plural, shorten, small } from "./cells.js";
import { byId, bytes, showNote, tag } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { addSource, matching } from "./search.js";
import { deleteRow, editRow, keyOf, tablePath } from "./table-editor.js";
import { elements, members, valueAt } from "./table-json.js";

const ROWS = 25, REQUESTS_MAX = 5, FIELDS_MAX = 6, VALUE_CHARS = 60, REASON_CHARS = 1000, SCAN_INTERVAL_MS = 60000;
const TONES = { ready: "alive", building: "active", waiting: "suspect", failed: "down" };
const conditionBox = byId("rows-condition"), orderBox = byId("rows-order"), backwardBox = byId("rows-backward"), list = byId("rows-list");
// `table` is the report of the chosen table, once it has loaded.
let view = {}, table = null;

/** Omits empty values, and repeats the name for each item of an array. */
const query = (parameters) => new URLSearchParams(Object.entries(parameters).flatMap(([name, value]) => [value].flat().filter(Boolean).map((item) => [name, item])));
const tableAddress = (name) => `#tables?${query({ table: name })}`;
/** A cursor belongs to its query, so each change returns to the first page. */
const address = (changes) => `#tables?${query({ ...view, after: null, ...changes })}`;
const withConditions = (where) => address({ where, scan: null });
const showLink = (id, href) => Object.assign(byId(id), { hidden: !href, href: href || "#" });
const hide = (...ids) => ids.forEach((id) => { byId(id).hidden = true; });

function indexItem({ fields, unique, state, reason, built, lacking }, rows) {
  const isUnfinished = state === "building" || state === "waiting", total = Math.max(rows, built);
  return el("li", {}, tag(TONES[state] ?? "left", state), el("code", {}, fields.join(", ")), unique && el("span", { class: "quiet" }, " unique"),
    isUnfinished && el("progress", { value: built, max: total || 1, "aria-label": "Progress of the build" }), isUnfinished && small(`${count(built)} of ${plural(total, "row")}`),
    reason && el("small", { class: "bad" }, shorten(reason, REASON_CHARS)), lacking && small(`The build found ${plural(lacking, "row")} without a field of this index.`));
}

const tableCells = ({ name, key, version, rows, bytes: size, indexes }) => [
  el("td", { class: "wide" }, el("a", { class: "table-name", href: tableAddress(name) }, name), small(`key ${key.join(", ")}`, version > 1 && ` · schema version ${version}`)),
  el("td", { class: "num", "data-label": "rows" }, count(rows)),
  el("td", { class: "num", "data-label": "size" }, bytes(size)),
  el("td", { class: "wide" }, indexes.length ? el("ul", { class: "table-indexes" }, ...indexes.map((index) => indexItem(index, rows))) : el("span", { class: "quiet" }, "no index")),
];

const loadTables = async () => (view.table ? [await request(tablePath(view.table))] : (await request("/v1/tables")).tables);

function drawTables(tables) {
  drawTable(byId("tables-list"), tables, ({ name }) => name, tableCells);
  byId("tables-empty").hidden = tables.length > 0;
  if (!view.table) return;
  const isFirst = !table;
  [table] = tables;
  byId("rows-panel").hidden = false;
  if (document.activeElement !== orderBox) drawOrders();
  if (isFirst) refreshRows();
}

function drawOrders() {
  const ready = table?.indexes.filter(({ state }) => state === "ready").map(({ fields }) => String(fields)) ?? [];
  patch(orderBox, [...new Set(["", ...ready, view.by ?? ""])].map((name) => el("option", { value: name }, name || "automatic")));
  orderBox.value = view.by ?? "";
}

/** The server examines a bounded number of rows per request, so a rare match needs several requests. */
async function loadRows() {
  if (!table) return null;
  const { table: name, after, ...options } = view, rows = [];
  let next = after;
  for (let requests = 0; requests < REQUESTS_MAX; requests += 1) {
    const needsScan = (error) => { if (error.problem?.code !== "needs_scan") throw error; };
    const reply = await requestText(`${tablePath(name)}/rows?${query({ ...options, after: next, limit: ROWS - rows.length })}`).catch(needsScan);
    if (!reply) return { rows, needsScan: true };
    const page = JSON.parse(reply);
    rows.push(...elements(members(reply).get("rows")).map((text, at) => ({ ...page.metadata[at], text, fields: members(text) })));
    next = page.next;
    if (!next || rows.length >= ROWS) break;
  }
  return { rows, next };
}

function rowCells(row, columns) {
  const shown = table, omitted = [...row.fields.keys()].filter((name) => !columns.includes(name)).length;
  const value = (text) => text && el("code", {}, shorten(text, VALUE_CHARS));
  return [
    ...columns.map((name, at) => {
      const isKey = at < shown.key.length;
      return el("td", { class: isKey ? "wide row-key" : "wide", "data-label": shorten(name, VALUE_CHARS) }, value(isKey ? valueAt(row.text, name) : row.fields.get(name)));
    }),
    el("td", { class: "row-state", "data-label": "revision" }, count(row.revision), row.version !== shown.version && small(`schema version ${row.version}`),
      row.expires_in_ms !== null && small(`expires in ${duration(row.expires_in_ms)}`), omitted && small(plural(omitted, "more field"))),
    // `patch` keeps an unchanged cell, so without the revision the buttons would keep an earlier row.
    el("td", { "data-revision": row.revision }, el("div", { class: "controls" }, button("Edit", () => editRow(shown, row, changed)), button("Delete", () => deleteRow(shown, row, changed)))),
  ];
}

function drawRows(page) {
  if (!page) return;
  const { rows, next, needsScan } = page;
  const columns = [...new Set([...table.key, ...rows.flatMap(({ fields }) => [...fields.keys()])])].slice(0, Math.max(FIELDS_MAX, table.key.length));
  const heading = (content) => el("th", { scope: "col" }, content);
  patch(list.tHead.rows[0], [...columns.map((name) => heading(shorten(name, VALUE_CHARS))), heading("Revision"), heading(el("span", { class: "visually-hidden" }, "Actions"))]);
  drawTable(list, rows, ({ text }) => keyOf(table, text), (row) => rowCells(row, columns));
  byId("rows-needs-scan").hidden = !needsScan;
  const empty = next ? "No match among the rows examined so far. Choose Next page to continue." : view.after ? "There are no further rows."
    : view.where.length ? "No rows match." : "No rows yet. Choose New row, or import a file with: purlin table import";
  showNote(byId("rows-empty"), !rows.length && !needsScan && empty);
  showLink("rows-next", next && address({ after: next }));
}

const refreshTables = poller({ page: "tables", note: byId("tables-note"), load: loadTables, draw: drawTables });
const refreshRows = poller({ page: "tables", note: byId("rows-note"), load: loadRows, draw: drawRows, intervalMs: () => (view.scan ? SCAN_INTERVAL_MS : 2000) });

function changed(result) {
  showNote(byId("rows-result"), result);
  refreshTables();
  refreshRows();
}

function show() {
  const given = new URLSearchParams(location.hash.replace(/^[^?]*/, "")), previous = view;
  view = { ...Object.fromEntries(["table", "by", "backward", "scan", "after"].map((name) => [name, given.get(name)])), where: given.getAll("where") };
  // The new request can be refused, and the data of the previous view must not appear as its result.
  if (view.table !== previous.table) {
    table = null;
    hide("tables-list", "tables-empty", "rows-panel");
  }
  hide("rows-list", "rows-empty", "rows-next", "rows-needs-scan", "rows-result");
  // Rows of another table may have the same keys and revisions.
  list.tBodies[0].replaceChildren();
  if (view.after !== previous.after) byId("h-rows").focus();
  byId("tables-all").hidden = !view.table;
  byId("rows-scan").href = address({ scan: true });
  showLink("rows-first", view.after && address({}));
  const removal = (condition) => el("a", { class: "kind", href: withConditions(view.where.filter((other) => other !== condition)), "aria-label": `Remove the condition ${condition}` }, condition, " ×");
  patch(byId("rows-conditions"), view.where.map(removal));
  backwardBox.checked = view.backward === "true";
  drawOrders();
  refreshTables();
  refreshRows();
}

function startTables() {
  byId("rows-form").addEventListener("submit", (event) => {
    event.preventDefault();
    location.hash = withConditions([...new Set([...view.where, conditionBox.value.trim()])]);
    conditionBox.value = "";
  });
  for (const box of [orderBox, backwardBox]) box.addEventListener("change", () => { location.hash = address({ by: orderBox.value, backward: backwardBox.checked }); });
  byId("rows-new").addEventListener("click", () => editRow(table, null, changed));
  whenShown("tables", show);
}

async function findTables(text) {
  const { tables } = await request("/v1/tables");
  return matching(tables.map(({ name, rows }) => ({ kind: "table", name, detail: plural(rows, "row"), href: tableAddress(name) })), text);
}

addSource("Tables", "by name", findTables);
startTables();
