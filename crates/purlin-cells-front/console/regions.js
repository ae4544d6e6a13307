// The cells page: a map of the cells with the lag between them, and this cell's exports.

import { request } from "./api.js";
import { drawTexts } from "./cells.js";
import { byId, bytes, micros, s, setText } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

const LATE_MS = 1000;
// With more cells, the map has only the links of this cell.
const ALL_LINKS_UP_TO = 6;
const time = (ms) => (ms === null || ms < 0 ? "–" : ms === 0 ? "0 ms" : micros(ms * 1000));

function drawMap({ cell: here, cells }) {
  const radius = Math.min(38, 380 / cells.length);
  const placed = cells.toSorted((a, b) => a.region.localeCompare(b.region)).map((cell, n) => {
    const angle = (2 * Math.PI * n) / cells.length;
    return { ...cell, x: 320 + 250 * Math.sin(angle), y: 180 - 135 * Math.cos(angle) };
  });
  const pairs = placed.flatMap((a, n) => placed.slice(n + 1).map((b) => [a, b]));
  const links = pairs.filter((pair) => cells.length <= ALL_LINKS_UP_TO || pair.some((cell) => cell.name === here)).flatMap(([a, b]) => {
    const lags = [[a, b], [b, a]].flatMap(([to, from]) => Object.entries(to.lag_ms).filter(([name]) => name === from.name));
    const lag = Math.max(-1, ...lags.map(([, ms]) => ms));
    const state = !a.reachable || !b.reachable ? "broken" : lag >= LATE_MS ? "late" : null;
    const isLabelled = lag >= LATE_MS || (lag >= 0 && cells.length <= ALL_LINKS_UP_TO);
    const label = s("text", { class: "lag", x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 }, `lag ${time(lag)}`);
    return [s("line", { class: state, x1: a.x, y1: a.y, x2: b.x, y2: b.y }), ...(isLabelled ? [label] : [])];
  });
  const circles = placed.flatMap(({ name, reachable, x, y }) => [
    s("circle", { class: name === here ? "here" : reachable ? null : "broken", cx: x, cy: y, r: radius }, s("title", {}, name)),
    ...(radius >= 16 ? [s("text", { x, y }, name)] : []),
  ]);
  byId("cell-map").replaceChildren(...links, ...circles);
}

function importState(of, from) {
  if (of.paused) return "paused";
  if (from?.lag_ms === null) return `${from.from} does not send it`;
  return from?.problem ?? (from?.behind ? `${from.behind.toLocaleString("en")} behind` : "ok");
}

function draw(status) {
  byId("cells-empty").hidden = status !== null;
  byId("cell-list").hidden = byId("cell-exports-panel").hidden = status === null;
  if (status === null) return;
  drawMap(status);
  const leader = status.global_leader ? `is led by ${status.global_leader}` : "has no reachable majority";
  setText(byId("cells-global"), `The global group ${leader}. Its voters are ${status.global_voters.join(", ")}.`);
  drawTexts(byId("cell-list"), status.cells, (cell) => cell.name, (cell) => [
    cell.name, cell.region, cell.name === status.cell ? "this cell" : cell.reachable ? "reachable" : "unreachable",
    cell.gateways.join(", "), time(cell.round_trip_ms), time(Math.max(-1, ...Object.values(cell.lag_ms))), cell.tenants.toLocaleString("en"),
  ], 2, (cell) => !cell.reachable);
  const rows = status.exports.flatMap((of) => (of.imports.length ? of.imports : [null]).map((from) => ({ of, from })));
  drawTexts(byId("cell-exports"), rows, ({ of, from }) => `${from?.from} ${of.name}`,
    ({ of, from }) => [of.name, from?.from ?? "–", importState(of, from), time(from?.lag_ms ?? null), bytes(of.sent_bytes)],
    2, ({ of, from }) => of.paused || Boolean(from?.problem));
}

const load = () => request("/v1/cells").catch((error) => (error.problem?.code === "not_a_cell" ? null : Promise.reject(error)));
whenShown("cells", poller({ page: "cells", note: byId("cells-note"), load, draw }));
