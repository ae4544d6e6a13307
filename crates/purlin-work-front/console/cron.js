// The cron page: each schedule in plain words, with its last and next runs and its controls.

import { confirmAction } from "./actions.js";
import { request } from "./api.js";
import { button, cell, drawTable, el, relative, small } from "./cells.js";
import { byId, showNote, tag } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { jobLink, listLink } from "./work.js";

const MISSED = { once: "missed ticks run once", skip: "missed ticks are skipped", all: "every missed tick runs" };
// Allows for a difference between the clocks of the browser and the cluster.
const OVERDUE_MS = 60000;

const ACTIONS = {
  run: { label: "Run now", done: "Enqueued a job of", text: "Its job is enqueued now. The next tick does not move, and a paused entry stays paused." },
  pause: { label: "Pause", done: "Paused", text: "It enqueues no job until it is resumed, also across restarts." },
  resume: { label: "Resume", done: "Resumed", text: "It continues with its next tick. The ticks of the pause do not run." },
  remove: { label: "Remove", done: "Removed", text: "Its enqueued jobs remain. A node that still defines the entry adds it again when it starts." },
};

function control(name, action) {
  const { label, done, text } = ACTIONS[action];
  return button(label, () => confirmAction({
    title: `${label}: ${name}?`, text, label: `Yes, ${action}`, dangerous: action === "remove",
    build: () => [`/v1/cron/${encodeURIComponent(name)}/${action}`, "{}"],
    done: ({ job }) => {
      showNote(byId("cron-result"), `${done} ${name}${job ? `: #${job}` : ""}.`);
      refresh();
    },
  }));
}

function inZone(ms, timeZone) {
  const year = Math.abs(ms - Date.now()) > 180 * 86400000 ? "numeric" : undefined, second = ms % 60000 ? "2-digit" : undefined;
  try {
    return new Date(ms).toLocaleString("en-GB", { timeZone, weekday: "short", day: "numeric", month: "short", year, hour: "2-digit", minute: "2-digit", second });
  } catch {
    // The browser's zone data may be older than the node's.
    return new Date(ms).toUTCString();
  }
}

function cells(entry) {
  const zone = entry.zone || "UTC", time = (ms) => small(inZone(ms, zone)), next = entry.next_at;
  const overdue = next < Date.now() - OVERDUE_MS ? [tag("down", "overdue"), small("check that a node runs this kind")] : [];
  return [
    el("td", { class: "node-cell wide" }, el("strong", {}, entry.name), small(listLink({ kind: entry.kind }, entry.kind), ` in ${entry.queue}`)),
    el("td", { class: "wide" }, el("b", {}, entry.description), small(el("code", {}, entry.expression), ` ${zone}`), small(MISSED[entry.missed])),
    entry.last_job ? cell("last", jobLink(entry.last_job, relative(entry.last_at)), time(entry.last_at)) : cell("last", "not yet"),
    next ? cell("next", el("b", {}, relative(next)), time(next), ...overdue) : cell("next", "paused"),
    el("td", { class: "wide", "data-label": "then" }, ...entry.upcoming.filter((ms) => ms > next).map(time)),
    el("td", { class: "wide" }, el("div", { class: "controls" }, ...["run", next ? "pause" : "resume", "remove"].map((action) => control(entry.name, action)))),
  ];
}

function draw({ cron }) {
  byId("cron-empty").hidden = cron.length > 0;
  drawTable(byId("cron-table"), cron, (entry) => entry.name, cells);
}

const refresh = poller({ page: "cron", note: byId("cron-note"), load: () => request("/v1/cron"), draw });

function startCron() {
  whenShown("cron", () => {
    byId("cron-result").hidden = true;
    refresh();
  });
}

startCron();
