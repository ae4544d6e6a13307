// The search dialog, which jumps to a page, node, key or job.

import { request } from "./api.js";
import { byId, byName, showNote } from "./draw.js";
import { keysAddress, listKeys } from "./keys.js";
import { el } from "./work.js";

const PER_SOURCE = 6, TYPING_MS = 150;
const dialog = byId("search-dialog"), box = byId("search-text"), list = byId("search-results");
let members = () => [], results = [], chosen = 0, latest = 0, typing = null, pending = 0, jumpsWhenFound = false;

/** Whether a word of `text` begins with `part`. A match inside a word would turn the job id 1 into the node n1. */
const has = (text, part) => new RegExp(`(^|[^\\p{L}\\p{N}])${part.replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&")}`, "iu").test(text);

/** Keeps the best matches of `text`: exact names, then other names, then keywords. */
function matching(all, text) {
  const rank = ({ name }) => (name.toLowerCase() === text.toLowerCase() ? 0 : has(name, text) ? 1 : 2);
  return all.filter((it) => has(it.name, text) || has(it.keywords ?? "", text)).sort((a, b) => rank(a) - rank(b)).slice(0, PER_SOURCE);
}

const pages = () => [...document.querySelectorAll(".pages a")].map((link) => ({ kind: "page", name: link.textContent, detail: link.title, keywords: `${link.parentElement.ariaLabel} ${link.title}`, href: link.hash }));
const nodes = () => [...members()].sort((a, b) => byName(a.name, b.name)).map(({ name, state, zone }) => ({ kind: "node", name, detail: [state, zone].filter(Boolean).join(", "), href: `#overview/${encodeURIComponent(name)}` }));

async function findKeys(prefix) {
  const { entries, next, staleBecause } = await listKeys({ prefix, limit: PER_SOURCE });
  const found = entries.map(({ key, version }) => ({ kind: "key", name: key, detail: `version ${version}${staleBecause ? ", may be stale" : ""}`, href: keysAddress({ prefix, key }) }));
  return next ? [...found, { kind: "keys", name: `${prefix}…`, detail: "all keys with this prefix", href: keysAddress({ prefix }) }] : found;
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

function draw() {
  list.replaceChildren(...results.map((it, at) => el("li", { id: `search-result-${at}`, role: "option", "aria-selected": String(at === chosen), onclick: () => jump(it) },
    el("span", { class: "kind" }, it.kind), el("strong", {}, it.name), el("small", {}, it.detail))));
  box.setAttribute("aria-activedescendant", results.length ? `search-result-${chosen}` : "");
  list.children[chosen]?.scrollIntoView({ block: "nearest" });
  showNote(byId("search-note"), pending ? "Searching keys and jobs…" : !results.length && "Nothing matches. Keys match by prefix, and jobs by id, kind or KIND:KEY.");
  if (jumpsWhenFound && results.length) jump(results[0]);
}

/** Shows pages and nodes at once. Keys and jobs are appended as they arrive, so the chosen result does not move. */
function search() {
  const text = box.value.trim(), call = ++latest, failures = [];
  const sources = text ? [["Keys", findKeys], ["Jobs", findJobs]] : [];
  [results, chosen, pending, jumpsWhenFound] = [text ? matching([...pages(), ...nodes()], text) : pages(), 0, sources.length, false];
  showNote(byId("search-error"), "");
  draw();
  clearTimeout(typing);
  typing = setTimeout(() => sources.forEach(async ([name, find]) => {
    const found = await find(text).catch((error) => {
      if (error.problem?.code !== "not_enabled") failures.push(`${name} were not searched: ${error.message}.`);
      return [];
    });
    if (call !== latest) return;
    results.push(...found);
    pending -= 1;
    showNote(byId("search-error"), failures.join(" "));
    draw();
  }), TYPING_MS);
}

function close() {
  latest += 1;
  clearTimeout(typing);
  box.blur();
  dialog.close();
}

function jump({ href }) {
  close();
  location.hash = href;
}

function open() {
  if (document.querySelector("dialog[open]")) return;
  box.value = "";
  dialog.showModal();
  search();
}

function onKey(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (event.isComposing || (!step && event.key !== "Enter")) return;
  event.preventDefault();
  if (!results.length) jumpsWhenFound = !step;
  else if (!step) jump(results[chosen]);
  else {
    chosen = (chosen + step + results.length) % results.length;
    draw();
  }
}

/** `currentMembers()` returns the members of the latest view. */
export function startSearch(currentMembers) {
  members = currentMembers;
  byId("search-open").addEventListener("click", open);
  box.addEventListener("input", search);
  box.addEventListener("keydown", onKey);
  dialog.addEventListener("cancel", close);
  dialog.addEventListener("click", (event) => { if (event.target === dialog) close(); });
  addEventListener("keydown", (event) => {
    const isCommand = event.ctrlKey || event.metaKey;
    if (isCommand ? event.key !== "k" : event.key !== "/" || event.target.closest?.("input, textarea, select")) return;
    event.preventDefault();
    open();
  });
}
