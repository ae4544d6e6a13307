// The matrix of all pairs on the health page. A row holds one node's measurements of the others.

import { byId, byName, h, micros, reconcile, setText, showNote } from "./draw.js";

// Above NUMBERS_MAX columns, cells show only symbols. Above NODES_MAX, the nodes with the fewest faults are left out.
const NUMBERS_MAX = 12, NODES_MAX = 64;
const SYMBOLS = { both: "·", outlier: "!", inbound_only: "←", none: "✕", unknown: "?", self: "" };
const STEPS = { ArrowLeft: [0, -1], ArrowRight: [0, 1], ArrowUp: [-1, 0], ArrowDown: [1, 0] };
const offset = (ms) => (ms === null ? "–" : `${ms > 0 ? "+" : ""}${ms} ms`);
const MEASURES = {
  rtt: { detector: "SLOW-001", text: (link) => micros(link.rtt_us) },
  clock: { detector: "CLOCK-001", text: (link) => offset(link.clock_offset_ms) },
};
const table = byId("matrix"), body = table.tBodies[0];
let report = null, selected = null;

/** Whether the rows are incomplete, as they are in a large cluster. */
const isAbridged = () => report.matrix.length > NODES_MAX && report.matrix[0].links.length < NODES_MAX;

function describe(from, to, link) {
  if (from === to) return `${from} does not probe itself`;
  if (link?.reach === "none") return `${from} receives nothing from ${to}`;
  if (link?.reach === "inbound_only") return `${from} receives from ${to}, but ${to} receives nothing from ${from}`;
  if (!link && isAbridged()) return `${from} reports only its first and its broken links`;
  if (link?.reach !== "both") return `${from} has not measured ${to}`;
  const clocks = link.clock_offset_ms === null ? "" : `, clock offset ${offset(link.clock_offset_ms)} ± ${link.clock_error_ms} ms`;
  return `${from} to ${to}: round trip ${micros(link.rtt_us)}${clocks}`;
}

/** Returns the names of all nodes, those with the most broken links and verdicts first. */
function namesByFaults() {
  const faults = new Map();
  const add = (name, count) => faults.set(name, (faults.get(name) ?? 0) + count);
  for (const { node, links } of report.matrix) {
    add(node, 0);
    for (const { to, reach } of links) {
      const count = reach === "none" || reach === "inbound_only" ? 1 : 0;
      add(node, count);
      add(to, count);
    }
  }
  for (const verdict of report.verdicts) if (faults.has(verdict.nodes[0])) add(verdict.nodes[0], faults.size);
  return [...faults.keys()].sort((a, b) => faults.get(b) - faults.get(a) || byName(a, b));
}

/** Fills a table row: a heading cell, then one cell per name. */
function drawCells(line, heading, names, create, update) {
  reconcile(line, ["", ...names], (name) => name, (name) => (name ? create(name) : heading), (cell, name) => name && update(cell, name));
}

function drawRow(line, { node, links }, names) {
  const measure = MEASURES[byId("matrix-measure").value];
  const outliers = report.verdicts.filter((verdict) => verdict.id === measure.detector).flatMap((verdict) => verdict.nodes);
  const linkTo = new Map(links.map((link) => [link.to, link]));
  drawCells(line, h("th", { scope: "row", title: node }, h("span", {}, node)), names, () => h("td", { tabindex: -1 }), (cell, to) => {
    const link = linkTo.get(to), reach = to === node ? "self" : link?.reach ?? "unknown";
    const isOutlier = reach === "both" && (outliers.includes(to) || outliers.includes(node)), state = isOutlier ? "outlier" : reach;
    cell.dataset.reach = state;
    cell.title = cell.ariaLabel = describe(node, to, link);
    setText(cell, reach === "both" && names.length <= NUMBERS_MAX ? `${isOutlier ? "! " : ""}${measure.text(link)}` : SYMBOLS[state]);
  });
}

function draw() {
  if (!report) return;
  const all = namesByFaults(), words = byId("matrix-search").value.toLowerCase().split(/[\s,]+/).filter(Boolean);
  // A large matrix scrolls, so it keeps the faults first, where they are visible.
  if (all.length <= NUMBERS_MAX) all.sort(byName);
  const found = all.filter((name) => !words.length || words.some((word) => name.toLowerCase().includes(word))).slice(0, NODES_MAX);
  let rows = [...new Set([...found, ...all])].slice(0, NODES_MAX).flatMap((name) => report.matrix.filter((row) => row.node === name));
  let names = found;
  if (isAbridged()) {
    // The search selects rows, and the columns are the members that those rows list.
    rows = rows.filter((row) => found.includes(row.node));
    const listed = new Set(rows.flatMap((row) => row.links.map((link) => link.to)));
    names = all.filter((name) => listed.has(name)).slice(0, NODES_MAX);
  }
  const emptyText = all.length < 2 ? "No other member has been measured." : !names.length && "No node matches the search.";
  showNote(byId("matrix-empty"), emptyText);
  showNote(byId("matrix-more"), all.length > NUMBERS_MAX && `${names.length} of ${all.length} columns, nodes with faults first. ${isAbridged() ? "Search for a node to see its row." : `Search for up to ${NUMBERS_MAX} nodes to see their numbers.`}`);
  byId("matrix-view").hidden = Boolean(emptyText);
  table.dataset.compact = String(names.length > NUMBERS_MAX);
  drawCells(table.tHead.rows[0], h("th", { scope: "col" }, "from \\ to"), names, (name) => h("th", { scope: "col", title: name }, h("span", {}, name)), () => {});
  reconcile(body, rows, (row) => row.node, () => h("tr"), (line, row) => drawRow(line, row, names));
  select(selected?.isConnected ? selected : body.querySelector('td:not([data-reach="self"])'));
}

/** Describes `cell` below the table, and makes it the table's only stop for the Tab key. */
function select(cell) {
  if (selected) selected.tabIndex = -1;
  selected = cell;
  if (cell) cell.tabIndex = 0;
  setText(byId("matrix-detail"), cell?.title ?? "");
}

function moveFocus(event) {
  const step = STEPS[event.key];
  if (!step || event.altKey || event.metaKey) return;
  event.preventDefault();
  body.rows[selected.parentElement.sectionRowIndex + step[0]]?.cells[selected.cellIndex + step[1]]?.focus();
}

/** Draws the matrix of a reply of /v1/detectors. */
export function showMatrix(reply) {
  report = reply;
  draw();
}

export function startMatrix() {
  byId("matrix-form").addEventListener("input", draw);
  byId("matrix-form").addEventListener("submit", (event) => event.preventDefault());
  body.addEventListener("focusin", (event) => select(event.target));
  body.addEventListener("keydown", moveFocus);
}
