// DOM and formatting helpers. They never parse markup, so untrusted text is safe.

const SVG = "http://www.w3.org/2000/svg";

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) node.removeAttribute(name);
    else if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const s = (tag, attributes = {}, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);
export const byId = (id) => document.getElementById(id);

/** Sets text only when it differs, so that screen readers and selections are not disturbed. */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/** Shows `text` in `node`, or hides the node if there is no text. */
export function showNote(node, text) {
  node.hidden = !text;
  setText(node, printable(text || ""));
}

/** Builds a label with the colour and shape of a membership state. */
export const tag = (state, text) => h("span", { class: "tag", "data-state": state }, text);

/** Escapes invisible characters and those that change the text direction. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it escapes.
export const printable = (text) => text.replace(/[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u200b-\u200f\u202a-\u202e\u2060-\u2069\ufeff]/g, (c) => `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Orders names so that n2 comes before n10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Makes `parent`'s children match `items` by key, keeping elements that stay. */
export function reconcile(parent, items, key, create, update) {
  const old = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let cursor = parent.firstElementChild;
  for (const item of items) {
    const name = String(key(item));
    let node = old.get(name);
    if (node) old.delete(name);
    else { node = create(item); node.dataset.key = name; }
    update(node, item);
    if (node === cursor) cursor = cursor.nextElementSibling;
    else parent.insertBefore(node, cursor);
  }
  for (const removed of old.values()) removed.remove();
}

/** Marks a change for one animation. */
export function flash(node) {
  node.classList.remove("changed");
  void node.getBoundingClientRect(); // restarts the animation
  node.classList.add("changed");
}

export function micros(us) {
  if (us === null || us === undefined) return "–";
  if (us < 1000) return `${Math.round(us)} µs`;
  if (us < 1e6) return `${(us / 1000).toFixed(us < 10000 ? 1 : 0)} ms`;
  return `${(us / 1e6).toFixed(1)} s`;
}
export function bytes(n) {
  if (n === null || n === undefined) return "–";
  if (n < 1024) return `${n} B`;
  if (n < 1048576) return `${(n / 1024).toFixed(0)} KiB`;
  return `${(n / 1048576).toFixed(n < 104857600 ? 1 : 0)} MiB`;
}
export function rate(n) {
  if (n < 10) return n < 0.05 ? "0" : n.toFixed(1);
  if (n < 10000) return Math.round(n).toLocaleString("en");
  if (n < 1e6) return `${(n / 1000).toFixed(n < 1e5 ? 1 : 0)} k`;
  return `${(n / 1e6).toFixed(2)} M`;
}
export function span(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} d`;
}
export const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);
