// Formats numbers and times, and draws tables whose text comes from users.

import { requestText } from "./api.js";
import { h, printable, reconcile, span } from "./draw.js";

export const count = (n) => n.toLocaleString("en");
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;
export const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);
export const duration = (ms) => (ms < 1000 ? `${Math.max(ms, 0)} ms` : ms < 60000 ? `${(ms / 1000).toFixed(1)} s` : twoUnits(ms));
export const relative = (ms) => (ms > Date.now() ? `in ${twoUnits(ms - Date.now())}` : `${span(Date.now() - ms)} ago`);
export const dateTime = (ms) => new Date(ms).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
export const shorten = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

/** Formats a span as `1 h 59 min`, where `1 h` would mislead. */
function twoUnits(ms) {
  const [unit, smaller] = ms >= 172800000 ? [86400000, 3600000] : ms >= 3600000 ? [3600000, 60000] : [60000, 1000];
  return ms >= unit && ms % unit >= smaller ? `${span(ms)} ${span(ms % unit)}` : span(ms);
}

/** Builds an element whose text may come from users. Omits children that are empty or false. */
export const el = (name, attributes, ...children) => h(name, attributes, ...children.filter(Boolean).map((child) => (typeof child === "string" ? printable(child) : child)));
export const small = (...children) => el("small", {}, ...children);
export const cell = (label, ...children) => el("td", { "data-label": label }, ...children);
export const button = (text, onclick) => h("button", { type: "button", class: "ghost", "data-action": text, onclick }, text);

/** Fetches JSON that contains values of users. Where the browser can, each number keeps its digits, as in `1.10`. */
export async function requestExact(path) {
  return JSON.parse(await requestText(path), (_, value, context) => {
    const isChanged = context?.source && typeof value === "number" && String(value) !== context.source;
    return isChanged ? { toJSON: () => JSON.rawJSON(context.source), valueOf: () => value } : value;
  });
}

const built = new WeakMap();

/** Replaces only the children that changed, so that focus, selected text and opened details stay. */
export function patch(parent, children) {
  const wanted = children.filter(Boolean);
  wanted.forEach((child, index) => {
    const old = parent.children[index];
    built.set(child, child.outerHTML);
    if (!old) parent.append(child);
    else if (built.get(old) !== built.get(child)) old.replaceWith(child);
  });
  while (parent.children.length > wanted.length) parent.lastElementChild.remove();
}

/** Draws a row for each item, or hides the table if there is none. */
export function drawTable(table, items, key, cells) {
  table.hidden = !items.length;
  reconcile(table.tBodies[0], items, key, () => h("tr"), (row, item) => patch(row, cells(item)));
}

/** Like `drawTable`, for cells that are only text. Column `marked` is red if `isBad` accepts the item. */
export function drawTexts(table, items, key, texts, marked, isBad) {
  const heads = [...table.querySelectorAll("th")];
  drawTable(table, items, key, (item) => texts(item).map((text, n) => el("td", {
    class: n === marked && isBad(item) ? "bad" : heads[n].className || null,
    "data-label": n === 0 ? null : heads[n].textContent.toLowerCase(),
  }, text)));
}
