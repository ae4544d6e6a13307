// The table of members. It is sorted by name, so rows do not move when a state changes.

import { byId, flash, h, micros, reconcile, setText } from "./draw.js";
import { restOfAddress, whenShown } from "./pages.js";

const body = byId("members").querySelector("tbody");
const before = new Map();
let chosen = "", isRevealed = true;

/** Marks the member that the address names, and scrolls to it once. Its row may arrive after the address. */
function revealChosen() {
  for (const row of body.children) {
    const isChosen = row.querySelector("strong").textContent === chosen;
    row.setAttribute("aria-current", String(isChosen));
    if (isChosen && !isRevealed) { row.scrollIntoView({ block: "center" }); isRevealed = true; }
  }
}
whenShown("overview", () => { [chosen, isRevealed] = [location.hash.startsWith("#overview/") ? restOfAddress() : "", false]; revealChosen(); });

export const urlOf = (member) => {
  if (!member.http_addr) return null;
  try {
    const url = new URL(member.labels?.["purlin.http_url"] ?? `http://${member.http_addr}`);
    return url.protocol === "http:" || url.protocol === "https:" ? url.origin : null;
  } catch { return null; }
};

export function showMembers(view, own) {
  const members = [...view.members].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }) || b.incarnation - a.incarnation);
  reconcile(body, members, (m) => m.id ?? m.name,
    () => h("tr", {},
      h("td", { class: "node-cell" }, h("strong"), h("span", { class: "here" }), h("small")),
      h("td", { class: "state-cell" }, h("span", { class: "tag" }), h("span", { class: "drain-note" })),
      h("td", { class: "zone-cell" }, h("span"), h("small")), h("td", { class: "num", "data-label": "RTT" }),
      h("td", { class: "incarnation", "data-label": "incarnation" }), h("td", { class: "suspicion-cell", "data-label": "suspected by" })),
    (row, m) => {
      const [name, state, zone, rtt, incarnation, suspicion] = row.children;
      setText(name.querySelector("strong"), m.name);
      setText(name.querySelector(".here"), m.name === own ? "this node" : "");
      const small = name.querySelector("small"), url = urlOf(m);
      if (small.dataset.url !== String(url)) {
        small.dataset.url = String(url);
        small.replaceChildren(url ? h("a", { href: `${url}/`, rel: "noreferrer" }, url.replace(/^https?:\/\//, "")) : "no HTTP");
      }
      const tag = state.querySelector(".tag");
      tag.dataset.state = m.state;
      setText(tag, m.state);
      setText(state.querySelector(".drain-note"), m.draining && (m.state === "alive" || m.state === "suspect") ? "draining" : "");
      setText(zone.firstChild, m.zone ?? "–");
      setText(zone.lastChild, m.region ?? "");
      setText(rtt, m.name === own ? "self" : micros(m.state === "alive" || m.state === "suspect" ? m.rtt_us : null));
      setText(incarnation, String(m.incarnation));
      const by = m.suspected_by ?? [];
      setText(suspicion, by.length ? by.join(", ") : "–");
      suspicion.dataset.none = String(by.length === 0);
      suspicion.classList.toggle("quiet", by.length === 0);
      const now = `${m.state} ${m.draining}`, was = before.get(m.id ?? m.name);
      if (was !== undefined && was !== now) flash(row);
      before.set(m.id ?? m.name, now);
    });
  revealChosen();
  setText(byId("members-note"), `as ${own || "this node"} sees them, epoch ${view.epoch}`);
}
