// The table of jobs or workflows. Its filters are in the address, so that a view can be shared.

import { request } from "./api.js";
import { cell, count, dateTime, drawTable, duration, el, patch, plural, relative, requestExact, shorten, small, sum } from "./cells.js";
import { byId, h, reconcile, setText, showNote } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";
import { addSource, matching } from "./search.js";
import { jobButtons } from "./work-actions.js";
import { STATES, hasEnded, jobLink, progressBar, stateTag } from "./work.js";

const ROWS = 25, REQUESTS_MAX = 5;
const TEXT_FILTERS = ["queue", "kind", "tag", "tenant", "parent"];
const form = byId("jobs-form"), table = byId("jobs-table"), selected = new Set();
let page = "jobs", filter = {}, after = null, jobs = [], allMatching = false;

const withoutEmpty = (object) => Object.fromEntries(Object.entries(object).filter(([, value]) => value));
const address = (changes) => `#${page}?${new URLSearchParams(withoutEmpty({ ...filter, ...changes }))}`;
const apiFilter = () => withoutEmpty({ ...filter, workflows: page === "workflows" });

/** The server examines a bounded number of jobs per request, so a rare match needs several requests. */
async function loadJobs() {
  const found = [], query = apiFilter();
  let next = after;
  for (let requests = 0; requests < REQUESTS_MAX; requests += 1) {
    const part = await requestExact(`/v1/jobs?${new URLSearchParams(withoutEmpty({ ...query, after: next, limit: ROWS - found.length }))}`);
    found.push(...part.jobs);
    next = part.next;
    if (!next || found.length >= ROWS) break;
  }
  return { found, next };
}

/** Returns the queues or kinds whose counts add up to the filter, or null if the server keeps no such counts. */
function counted(queues, kinds) {
  if (filter.tag || filter.tenant || filter.parent) return null;
  if (!filter.queue) return kinds.filter((kind) => !filter.kind || kind.name === filter.kind);
  return filter.kind || page === "workflows" ? null : queues.filter((queue) => queue.name === filter.queue);
}

function drawStates(groups) {
  reconcile(byId("jobs-states"), ["all", ...Object.keys(STATES)], (state) => state,
    (state) => h("a", { title: STATES[state]?.[1], "data-tone": STATES[state]?.[0] }, h("strong"), state),
    (link, state) => {
      const total = groups && sum(groups, ({ counts }) => counts[state] ?? sum(Object.values(counts), Number));
      link.href = address({ state: state !== "all" && state });
      link.setAttribute("aria-current", (filter.state ?? "all").split(",").includes(state));
      link.classList.toggle("none", !total);
      setText(link.firstChild, groups ? count(total) : "");
    });
}

function timeCell(job) {
  const [verb, at] = hasEnded(job.state) ? ["ended", job.ended_at] : job.state === "running" ? ["started", job.started_at]
    : ["available", "scheduled", "retrying"].includes(job.state) ? ["due", job.run_at] : ["enqueued", job.created_at];
  const took = hasEnded(job.state) && job.started_at && `took ${duration(job.ended_at - (job.workflow ? job.created_at : job.started_at))}`;
  return el("td", { class: "wide job-time", title: dateTime(at) }, `${verb} ${relative(at)} `, small(job.state === "running" ? `on ${job.node}` : took));
}

const cells = (job) => [
  el("td", { class: "job-name" }, h("input", { type: "checkbox", value: job.id, "aria-label": `Select job ${job.id}` }), jobLink(job.id, job.kind), el("span", { class: "quiet" }, ` #${job.id} `),
    ...job.tags.map((name) => el("span", { class: "kind" }, name)), small(el("code", {}, shorten(JSON.stringify(job.args), 110))), job.error && el("small", { class: job.state !== "cancelled" && "bad" }, shorten(job.error, 100))),
  el("td", { class: "state-cell" }, stateTag(job.state), job.cancel_requested && !hasEnded(job.state) && small("cancelling"), job.progress && !hasEnded(job.state) && progressBar(job.progress)),
  cell("queue", job.queue, job.tenant && small(`tenant ${job.tenant}`)),
  el("td", { class: "state-cell" }, job.workflow ? `${count(job.steps)} in journal` : job.attempt && `try ${job.attempt} of ${job.tries}`),
  timeCell(job),
];

function draw([{ found, next }, { queues }, { kinds: allKinds }]) {
  const kinds = allKinds.filter((kind) => page === "jobs" || kind.spec?.workflow);
  drawStates(counted(queues, kinds));
  patch(byId("jobs-queues"), queues.map(({ name }) => h("option", { value: name })));
  patch(byId("jobs-kinds"), kinds.map(({ name }) => h("option", { value: name })));
  if (selected.size) return setText(byId("jobs-note"), "the table is paused while rows are selected");
  jobs = found;
  drawTable(table, jobs, (job) => job.id, cells);
  drawSelection();
  const isPartial = Object.keys(filter).length > 0 || after || next;
  byId(`${page}-empty`).hidden = Boolean(jobs.length || isPartial);
  showNote(byId("jobs-no-match"), !jobs.length && isPartial && (next ? "No match among the jobs examined so far. Choose Older to continue." : `No ${page} match. Names must match exactly.`));
  Object.assign(byId("jobs-older"), { hidden: !next, href: address({ after: next }) });
}

function target() {
  if (!allMatching) return [{ ids: [...selected] }, plural(selected.size, page.slice(0, -1))];
  const terms = Object.entries(filter).map(([name, value]) => `${name} ${value}`).join(", ");
  return [{ ...apiFilter(), all: true }, `all ${page}${terms && ` with ${terms}`}`];
}

function drawSelection() {
  const states = allMatching ? filter.state?.split(",") ?? Object.keys(STATES) : jobs.filter((job) => selected.has(job.id)).map((job) => job.state);
  const isWholePage = selected.size > 0 && selected.size === jobs.length;
  for (const box of table.querySelectorAll("input")) box.checked = selected.has(Number(box.value));
  Object.assign(byId("jobs-select"), { checked: isWholePage, indeterminate: selected.size > 0 && !isWholePage });
  showNote(byId("jobs-selected"), selected.size ? `Selected ${target()[1]}` : "Select this page");
  byId("jobs-select-matching").hidden = !isWholePage || allMatching;
  byId("jobs-bulk").hidden = !jobs.length;
  patch(byId("jobs-actions"), jobButtons(states, target, (result) => {
    select([]);
    showNote(byId("jobs-result"), result);
    refresh();
  }));
}

function select(ids) {
  selected.clear();
  for (const id of ids) selected.add(id);
  allMatching = false;
  drawSelection();
}

const refresh = poller({ page: "jobs", note: byId("jobs-note"), load: () => Promise.all([loadJobs(), request("/v1/queues"), request("/v1/job-kinds")]), draw });

function show(name) {
  const query = new URLSearchParams(location.hash.split("?")[1]);
  page = name;
  filter = withoutEmpty(Object.fromEntries(["state", ...TEXT_FILTERS].map((key) => [key, query.get(key)])));
  after = query.get("after");
  jobs = [];
  select([]);
  for (const key of TEXT_FILTERS) form.elements[key].value = filter[key] ?? "";
  for (const id of ["jobs-table", "jobs-empty", "workflows-empty", "jobs-no-match", "jobs-result", "jobs-older"]) byId(id).hidden = true;
  setText(byId("h-jobs"), page === "jobs" ? "Jobs" : "Workflows");
  Object.assign(byId("jobs-newest"), { hidden: !after, href: address({}) });
  Object.assign(byId("jobs-clear"), { hidden: !Object.keys(filter).length, href: `#${page}` });
  refresh();
}

function startJobs() {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const id = form.elements.job.value.trim().replace(/^#/, "");
    form.elements.job.value = "";
    location.hash = id ? `job/${encodeURIComponent(id)}` : address(Object.fromEntries(TEXT_FILTERS.map((key) => [key, form.elements[key].value.trim()])));
  });
  table.addEventListener("change", () => select([...table.querySelectorAll("input:checked")].map((box) => Number(box.value))));
  byId("jobs-select").addEventListener("change", (event) => select(event.target.checked ? jobs.map((job) => job.id) : []));
  byId("jobs-select-matching").addEventListener("click", () => { allMatching = true; drawSelection(); });
  for (const name of ["jobs", "workflows"]) whenShown(name, () => show(name));
}

/** Finds a job by its id or by KIND:KEY, and otherwise the kinds of job. */
async function findJobs(text) {
  const id = text.replace(/^#/, "");
  if (!/^\d{1,19}$|^[^:\s]+:./.test(id)) {
    const { kinds } = await request("/v1/job-kinds");
    const all = kinds.map(({ name }) => ({ kind: "jobs", name, detail: "all jobs of this kind", href: `#jobs?${new URLSearchParams({ kind: name })}` }));
    return matching(all, text);
  }
  try {
    const { job } = await request(`/v1/jobs/${encodeURIComponent(id)}`);
    return [{ kind: "job", name: `#${job.id} ${job.kind}`, detail: job.state, href: `#job/${job.id}` }];
  } catch (error) {
    if (error.status === 404 || error.status === 422) return [];
    throw error;
  }
}

addSource("Jobs", "by id, kind or KIND:KEY", findJobs);
startJobs();
