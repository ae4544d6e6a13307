// One job or workflow: why it waits, its errors and output, its steps and their compensation.

import { confirmAction, field } from "./actions.js";
import { request } from "./api.js";
import { button, count, dateTime, drawTable, duration, el, patch, relative, requestExact, shorten, small } from "./cells.js";
import { byId, h, showNote, tag } from "./draw.js";
import { restOfAddress, whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { jobButtons } from "./work-actions.js";
import { STATES, hasEnded, jobLink, listLink, progressBar, stateTag } from "./work.js";

const STEPS_PER_PAGE = 200, LINKS_MAX = 50, INLINE_CHARS = 90;
const ENTRY_TONES = { started: "active", retrying: "suspect", done: "alive", failed: "down" };
// The journal entry that marks the start of compensation.
const FAILURE = "purlin.failure";
let detail = null, stepsShown = STEPS_PER_PAGE, logsShownFor = null, latestLogsRequest = 0;

const isSet = (value) => value !== null && value !== undefined;
const stepId = (entry) => JSON.stringify([entry.name, entry.key]);
const entryId = (entry) => entry.kind + stepId(entry);
const stepName = ({ kind, name, key }) => name + (!key || key === "#1" || (kind === "signal" && key === name) ? "" : key.startsWith("#") ? key : `:${key}`);

function jsonValue(value) {
  const line = JSON.stringify(value), code = el("code", {}, shorten(line, INLINE_CHARS));
  return line.length <= INLINE_CHARS ? code : el("details", {}, el("summary", {}, code), el("pre", { class: "value-text" }, JSON.stringify(value, null, 2)));
}

/** Draws the terms that have a value. */
function drawTerms(list, terms) {
  patch(list, terms.map(([term, ...value]) => value[0] && el("div", {}, el("dt", {}, term), el("dd", {}, ...value))));
}

function drawFacts({ job, depends_on: dependencies, signals, journal }) {
  const time = (at) => (at ? [dateTime(at), small(relative(at))] : []);
  const hasChildren = job.kind === "purlin.batch" || journal.some((entry) => entry.child);
  drawTerms(byId("job-facts"), [
    ["Queue", listLink({ queue: job.queue }, job.queue), small(`priority ${job.priority}`)],
    ["Tries", !job.workflow && `${job.attempt} of ${job.tries}`, job.timeout_ms && small(`at most ${duration(job.timeout_ms)} each`)],
    ["Node", job.node, small(`fencing token ${job.token}`)],
    ["Enqueued", ...time(job.created_at)], ["Due", ...time(["scheduled", "retrying"].includes(job.state) && job.run_at)],
    ["Last started", ...time(job.started_at)], ["Ended", ...time(job.ended_at)], ["Cron tick", ...time(job.cron_tick_at)],
    ["Tenant", job.tenant && listLink({ tenant: job.tenant }, job.tenant)], ["Unique key", job.unique_key],
    ["Tags", ...job.tags.flatMap((name) => [listLink({ tag: name }, name), " "])],
    ["Restarts", job.generation && count(job.generation)],
    ["Parent", job.parent && jobLink(job.parent)], ["Forked from", job.forked_from && jobLink(job.forked_from)],
    ["Children", hasChildren && listLink({ parent: job.id }, "list them")],
    ["Depends on", ...dependencies.slice(0, LINKS_MAX).flatMap((id) => [jobLink(id), " "]), dependencies.length > LINKS_MAX && `and ${count(dependencies.length - LINKS_MAX)} more`],
  ]);
  drawTerms(byId("job-data"), [
    ["Arguments", jsonValue(job.args)], ["Result", job.state === "completed" && jsonValue(job.result ?? null)],
    ["Metadata", isSet(job.metadata) && jsonValue(job.metadata)],
    ["Unread signals", signals.length && jsonValue(signals.map(({ name, payload }) => ({ [name]: payload })))],
  ]);
}

/** Draws an entry's time as a bar on the workflow's time axis. */
function timeline(entry, tone, [from, to]) {
  const bar = h("i", { "data-tone": tone }), end = entry.ended_at ?? to, share = (ms) => `${((100 * ms) / Math.max(to - from, 1)).toFixed(1)}%`;
  bar.style.left = share(entry.started_at - from);
  bar.style.width = share(end - entry.started_at);
  return el("td", { class: "wide", title: dateTime(entry.started_at) }, el("div", { class: "timeline" }, el("div", {}, bar)),
    small(el("b", {}, duration(end - entry.started_at)), `${entry.ended_at ? "" : " so far"}, from +${duration(entry.started_at - from)}`));
}

function entryCells(entry, name, remark, axis) {
  const isOpen = ["started", "retrying"].includes(entry.state), isStopped = isOpen && hasEnded(detail.job.state);
  const isWaiting = entry.state === "started" && ["timer", "signal", "child"].includes(entry.kind);
  const tone = isStopped || isWaiting ? "left" : ENTRY_TONES[entry.state] ?? "left";
  return [
    el("td", { class: "node-cell" }, el("strong", {}, entry.child ? jobLink(entry.child, name) : name), small(remark)),
    el("td", { class: "state-cell" }, tag(tone, isStopped ? "unfinished" : isWaiting ? "waiting" : entry.state), entry.tries > 1 && small(`${entry.tries} tries`),
      entry.unknown && entry.state !== "done" && small("outcome unknown"), isOpen && !isStopped && entry.wake_at && small(`${entry.kind === "signal" ? "expires" : "due"} ${relative(entry.wake_at)}`)),
    entry.started_at ? timeline(entry, tone, axis) : el("td", { class: "wide" }),
    el("td", { class: "wide" }, isSet(entry.output) && jsonValue(entry.output), entry.error && el("p", { class: entry.state === "done" ? "quiet" : "bad" }, entry.error)),
  ];
}

function drawJournal({ job, journal }) {
  const steps = journal.filter((entry) => entry.kind !== "undo" && !entry.name.startsWith("purlin."));
  const undos = new Map(journal.filter((entry) => entry.kind === "undo").map((entry) => [stepId(entry), entry]));
  const failure = journal.find((entry) => entry.name === FAILURE);
  const axis = [Math.min(...journal.map((entry) => entry.started_at)), Math.max(...journal.map((entry) => entry.ended_at ?? job.ended_at ?? Date.now()))];
  const remark = (step) => [step.kind !== "step" && step.kind, step.pivot && "pivot", undos.get(stepId(step))?.state === "done" && "compensated"].filter(Boolean).join(", ");
  byId("steps-panel").hidden = !job.workflow;
  byId("steps-empty").hidden = steps.length > 0;
  byId("steps-more").hidden = steps.length <= stepsShown;
  drawTable(byId("steps"), steps.slice(0, stepsShown), entryId, (step) => entryCells(step, stepName(step), remark(step), axis));

  const canUndo = failure || !(hasEnded(job.state) || steps.some((step) => step.pivot && step.state === "done"));
  // Steps are undone in the reverse order of their results. A result that was not received yet is the latest.
  const order = (step) => step.order || Number.MAX_SAFE_INTEGER;
  const planned = steps.filter((step) => canUndo && step.undo && (step.state === "done" || step.unknown) && !undos.has(stepId(step))).sort((a, b) => order(a) - order(b)).reverse();
  const state = !failure ? "on failure" : hasEnded(job.state) ? "not run" : "pending";
  const path = [...undos.values(), ...planned.map(({ name, key, undo }) => ({ kind: "undo", name, key, undo, state }))];
  byId("undos-panel").hidden = !path.length;
  showNote(byId("undos-note"), failure ? `cause: ${shorten(failure.error ?? "a failure", 200)}` : undos.size ? "for steps with an unknown outcome" : "runs if the workflow fails or is cancelled now");
  drawTable(byId("undos"), path.slice(0, stepsShown), entryId, (entry) => entryCells(entry, entry.undo ?? entry.name, `undoes ${stepName(entry)}`, axis));
}

const choice = (label, name, options) => el("label", {}, label, el("select", { name }, ...options.map(([value, text]) => el("option", { value }, text))));

function report(result) {
  showNote(byId("job-result"), result);
  refresh();
}

function signal({ job, waits_for: wait }) {
  confirmAction({
    title: `Signal workflow #${job.id}`, text: "The signal is stored until the workflow waits for it.", label: "Send",
    fields: [field("Name", "signal", { value: wait?.signals[0], required: true }), field("Payload, as JSON", "payload", { placeholder: '{"by": "ada"}' })],
    build: (values) => [`/v1/workflows/${job.id}/signals/${encodeURIComponent(values.signal.trim())}`, values.payload],
    done: () => report("Sent the signal."),
  });
}

function fork({ job, journal }) {
  const names = journal.filter((entry) => entry.kind === "step").map(stepName);
  confirmAction({
    title: `Fork workflow #${job.id}`, text: "A copy starts with the results of the earlier steps. Compensated steps run again.", label: "Fork",
    fields: [choice("Run again from", "from", [["", "the first failed or compensated step"], ...names.map((name) => [name, name])])],
    build: ({ from }) => [`/v1/workflows/${job.id}/fork`, JSON.stringify(from ? { from } : {})],
    done: ({ id }) => { location.hash = `job/${id}`; },
  });
}

function resolve({ job }) {
  const decisions = [["done", "It was done manually: continue"], ["failed", "It had no effect: continue"], ["abandon", "Discard without further compensation"]];
  confirmAction({
    title: `Resolve workflow #${job.id}`, text: job.error, label: "Resolve", dangerous: true,
    fields: [choice("The blocked step or compensation", "decision", decisions), field("Its result as JSON, if it was done", "result")],
    // The result is sent as typed, because parsing it would round large integers.
    build: ({ decision, result }) => [`/v1/workflows/${job.id}/resolve`, `{"action": "${decision}"${result.trim() && `, "result": ${result}`}}`],
    done: () => report("Recorded the decision."),
  });
}

function drawActions({ state, workflow }) {
  const target = () => [{ ids: [detail.job.id] }, `${detail.job.kind} #${detail.job.id}`];
  patch(byId("job-actions"), [
    workflow && state === "parked" && button("Resolve", () => resolve(detail)),
    workflow && !hasEnded(state) && button("Signal", () => signal(detail)),
    workflow && (hasEnded(state) || state === "parked") && button("Fork", () => fork(detail)),
    ...jobButtons([state], target, (result, verb) => (verb === "delete" ? location.replace("#jobs") : report(result))),
  ]);
}

function logItem({ attempt, node, started_at: at, dropped_bytes: dropped, encrypted, text }) {
  return el("li", {}, small(`Try ${attempt} on ${node}, ${dateTime(at)}`, dropped && `, without its first ${count(dropped)} bytes`),
    encrypted ? el("p", {}, "Encrypted with a key that this node does not have.") : el("pre", { class: "value-text" }, text));
}

/** The audit log records each request for output, so it is not polled. */
async function loadLogs() {
  const call = ++latestLogsRequest;
  const { tries = [], error } = await request(`/v1/jobs/${detail.job.id}/logs`).catch((error) => ({ error }));
  if (call !== latestLogsRequest) return;
  const problem = error && (error.status === 401 ? "needs the access token: set it with the Token button, then reload" : error.message);
  showNote(byId("logs-note"), problem || (tries.length ? "the end of the last ten tries, newest first" : "none is stored"));
  patch(byId("job-logs"), tries.toReversed().map(logItem));
  byId("logs-panel").hidden = false;
}

function draw([loaded, why]) {
  detail = loaded;
  const { job, errors } = detail;
  showNote(byId("h-job"), `${job.kind} #${job.id}`);
  byId("job-summary").hidden = false;
  byId("job-why").dataset.tone = why.blocked_by ? "suspect" : STATES[job.state]?.[0];
  patch(byId("job-why"), [stateTag(job.state), el("p", {}, ...why.text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? el("code", {}, part) : part))), job.progress && job.state !== "completed" && progressBar(job.progress)]);
  drawActions(job);
  drawFacts(detail);
  drawJournal(detail);
  byId("errors-panel").hidden = !errors.length;
  patch(byId("job-errors"), errors.toReversed().map(({ attempt, at, error }) => el("li", {}, small(`Try ${attempt}, ${dateTime(at)}`), el("code", {}, error))));
  const version = `${job.id} ${job.token} ${job.state}`;
  if (job.token && version !== logsShownFor) loadLogs();
  logsShownFor = version;
}

function load() {
  const path = `/v1/jobs/${encodeURIComponent(restOfAddress())}`;
  return Promise.all([requestExact(path), request(`${path}/why`)]);
}

const refresh = poller({ page: "job", note: byId("job-note"), load, draw, intervalMs: () => 1000 + 2 * (detail?.journal.length ?? 0) });

function startJob() {
  byId("steps-more").addEventListener("click", () => { stepsShown += STEPS_PER_PAGE; drawJournal(detail); });
  byId("logs-reload").addEventListener("click", loadLogs);
  whenShown("job", () => {
    stepsShown = STEPS_PER_PAGE;
    logsShownFor = null;
    latestLogsRequest += 1;
    showNote(byId("h-job"), "Job");
    for (const id of ["job-summary", "job-result", "steps-panel", "undos-panel", "errors-panel", "logs-panel"]) byId(id).hidden = true;
    scrollTo(0, 0);
    refresh();
  });
}

startJob();
