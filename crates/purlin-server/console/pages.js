// Routes by URL fragment, so that links and the back button work. Each module of the server lists its pages.

import { byId } from "./draw.js";

// Former page names, which bookmarks may still use.
const ALIASES = new Map([["agreement", "consensus"]]);
// Pages that use the element or the navigation link of another page.
const ELEMENT_OF = { workflows: "jobs" }, LINK_OF = { job: "jobs" };
const shown = new Map(), hidden = new Map();
let current = null;

/** Runs `start` whenever the page called `name` comes into view. */
export function whenShown(name, start) { shown.set(name, [...shown.get(name) ?? [], start]); }

/** Runs `stop` whenever the page called `name` goes out of view. */
export function whenHidden(name, stop) { hidden.set(name, stop); }

const listeners = new Map();

/** Calls `show(data)` for each event called `name` of the stream `/v1/live`. */
export function whenLive(name, show) { listeners.set(name, [...listeners.get(name) ?? [], show]); }

export function showLive(name, data) { for (const show of listeners.get(name) ?? []) show(data); }

/** Whether the server has the page called `name`. That depends on its features. */
export const hasPage = (name) => Boolean(byId(`nav-${name}`));

export const isShown = (name) => !byId(`page-${name}`).hidden;

/** Returns the part of the fragment after the page name. */
export const restOfAddress = () => decodeURIComponent(location.hash.slice(1).split("/").slice(1).join("/"));

export function showPage() {
  const requested = location.hash.slice(1).split(/[/?]/)[0];
  const name = [requested, ALIASES.get(requested)].find((it) => hasPage(LINK_OF[it] ?? it)) ?? "overview";
  for (const page of document.querySelectorAll(".page")) page.hidden = page.id !== `page-${ELEMENT_OF[name] ?? name}`;
  document.querySelector(".pages [aria-current]")?.removeAttribute("aria-current");
  byId(`nav-${LINK_OF[name] ?? name}`).setAttribute("aria-current", "page");
  if (current !== name) hidden.get(current)?.();
  current = name;
  for (const start of shown.get(name) ?? []) start();
}
