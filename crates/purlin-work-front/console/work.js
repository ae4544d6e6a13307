// Formatting for the pages of jobs, workflows, queues and cron.

import { el, shorten, small } from "./cells.js";
import { h, tag } from "./draw.js";

/** The tone and the meaning of each job state. */
export const STATES = {
  available: ["left", "due, and waiting for a slot"],
  scheduled: ["left", "waiting for its start time"],
  waiting: ["left", "waiting for other jobs"],
  running: ["active", "running on a node"],
  retrying: ["suspect", "waiting for its next try"],
  suspended: ["left", "waiting for a timer, a signal or a child"],
  parked: ["down", "waiting for an operator, or for code that fits"],
  completed: ["alive", "succeeded"],
  cancelled: ["left", "stopped on request"],
  discarded: ["down", "failed, with no further try"],
};
export const stateTag = (state) => tag(STATES[state]?.[0] ?? "left", state);
export const hasEnded = (state) => ["completed", "cancelled", "discarded"].includes(state);

export const jobLink = (id, text = `#${id}`) => el("a", { href: `#job/${id}` }, text);
export const listLink = (filter, text) => el("a", { href: `#jobs?${new URLSearchParams(filter)}` }, text);
export const progressBar = ({ percent, note }) => el("div", { class: "job-progress" }, h("progress", { max: 100, value: percent, "aria-label": "Progress" }), small(`${percent} %`, note && ` · ${shorten(note, 120)}`));
