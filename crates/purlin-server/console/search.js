// The search dialog, which jumps to a page, a node, or what a source finds, such as a key or a job.

import { el } from "./cells.js";
import { byId, byName, showNote } from "./draw.js";

export const PER_SOURCE = 6;
const TYPING_MS = 150, allSources = [];
const dialog = byId("search-dialog"), box = byId("search-text"), list = byId("search-results");
let members = () => [], results = [], chosen = 0, latest = 0, typing = null, pending = 0, jumpsWhenFound = false;

/** Whether a word of `text` begins with `part`. A match inside a word would turn the job id 1 into the node n1. */
const has = (text, part) => new RegExp(`(^|[^\\p{L}\\p{N}])${part.replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&")}`, "iu").test(text);

/** Keeps the best matches of `text`: exact names, then other names, then keywords. */
export function matching(all, text) {
  const rank = ({ name }) => (name.toLowerCase() === text.toLowerCase() ? 0 : has(name, text) ? 1 : 2);
  return all.filter((it) => has(it.name, text) || has(it.keywords ?? "", text)).sort((a, b) => rank(a) - rank(b)).slice(0, PER_SOURCE);
}

const pages = () => [...document.querySelectorAll(".pages a")].map((link) => ({ kind: "page", name: link.textContent, detail: link.title, keywords: `${link.parentElement.ariaLabel} ${link.title}`, href: link.hash }));
const nodes = () => [...members()].sort((a, b) => byName(a.name, b.name)).map(({ name, state, zone }) => ({ kind: "node", name, detail: [state, zone].filter(Boolean).join(", "), href: `#overview/${encodeURIComponent(name)}` }));

/** Also searches with `find(text)`, which resolves to results. `hint` says how `name`, a plural, matches. */
export function addSource(name, hint, find) { allSources.push({ name, hint, find }); }

function draw() {
  list.replaceChildren(...results.map((it, at) => el("li", { id: `search-result-${at}`, role: "option", "aria-selected": String(at === chosen), onclick: () => jump(it) },
    el("span", { class: "kind" }, it.kind), el("strong", {}, it.name), el("small", {}, it.detail))));
  box.setAttribute("aria-activedescendant", results.length ? `search-result-${chosen}` : "");
  list.children[chosen]?.scrollIntoView({ block: "nearest" });
  showNote(byId("search-note"), pending ? "Searching…" : !results.length && ["Nothing matches.", ...allSources.map(({ name, hint }) => `${name} match ${hint}.`)].join(" "));
  if (jumpsWhenFound && results.length) jump(results[0]);
}

/** Shows pages and nodes at once. Other results are appended as they arrive, so the chosen result does not move. */
function search() {
  const text = box.value.trim(), call = ++latest, failures = [];
  const sources = text ? allSources : [];
  [results, chosen, pending, jumpsWhenFound] = [text ? matching([...pages(), ...nodes()], text) : pages(), 0, sources.length, false];
  showNote(byId("search-error"), "");
  draw();
  clearTimeout(typing);
  typing = setTimeout(() => sources.forEach(async ({ name, find }) => {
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
