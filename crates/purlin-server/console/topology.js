// The topology graph of members and links. Each half of a link shows what the node at that
// end sees, so a one-way fault is visible as a link of two colours.

import { byId, flash, micros, reconcile, s, setText } from "./draw.js";

const WIDTH = 540, HEIGHT = 384, MEMBER_W = 144, MEMBER_H = 80;
// Above MEMBERS_MAX, only EXCERPT members are drawn. A note lists at most NAMES_MAX names.
const MEMBERS_MAX = 50, EXCERPT = 16, NAMES_MAX = 10;

/** Returns the positions of `count` members: a point, a line, a triangle or a ring. */
function positions(count) {
  const cx = WIDTH / 2, cy = HEIGHT / 2;
  if (count === 1) return [[cx, cy]];
  if (count === 2) return [[cx - 180, cy], [cx + 180, cy]];
  if (count === 3) return [[cx, 52], [84, HEIGHT - 52], [WIDTH - 84, HEIGHT - 52]];
  const shrink = count > 8 ? 0.96 : 0.98;
  return Array.from({ length: count }, (_, i) => {
    const angle = -Math.PI / 2 + (2 * Math.PI * i) / count;
    return [cx + Math.cos(angle) * (WIDTH / 2 - 64) * shrink, cy + Math.sin(angle) * (HEIGHT / 2 - 38) * shrink];
  });
}

const drawing = byId("topology");
drawing.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
const layers = Object.fromEntries(["links", "labels", "suspicions", "members"].map((name) => [name, drawing.appendChild(s("g", { class: name }))]));
let before = new Map();

const linksOf = (links, name) => links?.nodes?.find((node) => node.name === name)?.links;

/** Returns the state of a link as `from` reports it. */
function halfState(links, from, to) {
  return linksOf(links, from)?.find((link) => link.to === to)?.state ?? "unknown";
}

/** Whether to draw a line between two members. On the overlay, a member reports only some links. */
function hasLink(links, a, b) {
  const reports = [[a, b], [b, a]].map(([from, to]) => linksOf(links, from)?.some((link) => link.to === to));
  return reports.includes(true) || !reports.includes(false);
}

/** Returns the members to draw. Of a large cluster: this node, then its links, then the members that are not alive. */
function excerpt(members, links, own) {
  if (members.length <= MEMBERS_MAX) return members;
  const linked = new Set(linksOf(links, own)?.filter((link) => link.state === "up").map((link) => link.to));
  const rank = (m) => (m.name === own ? 0 : linked.has(m.name) && linked.size < EXCERPT ? 1 : m.state !== "alive" ? 2 : 3);
  return members.toSorted((a, b) => rank(a) - rank(b)).slice(0, EXCERPT);
}
function roundTrip(links, a, b) {
  const both = [[a, b], [b, a]].map(([from, to]) => linksOf(links, from)?.find((l) => l.to === to)?.rtt_us).filter((us) => us !== null && us !== undefined);
  return both.length ? Math.min(...both) : null;
}

export function drawTopology(members, links, own) {
  const present = members.filter((m) => m.state !== "left");
  const shown = excerpt(present, links, own).sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const spots = positions(shown.length);
  const scale = shown.length > 8 ? 0.56 : shown.length > 5 ? 0.68 : shown.length > 3 ? 0.78 : 1;
  const at = new Map(shown.map((m, i) => [m.name, spots[i]]));

  const pairs = shown.flatMap((a, i) => shown.slice(i + 1).filter((b) => hasLink(links, a.name, b.name)).map((b) => [a, b]));
  reconcile(layers.links, pairs, ([a, b]) => `${a.name} ${b.name}`,
    () => s("g", { class: "link-pair" }, ...[0, 1].map(() => s("g", { class: "link-half" }, s("line", { class: "link-edge" }), s("line", { class: "link" })))),
    (node, [a, b]) => {
      const [x1, y1] = at.get(a.name), [x2, y2] = at.get(b.name), mx = (x1 + x2) / 2, my = (y1 + y2) / 2;
      [[a, b, x1, y1], [b, a, x2, y2]].forEach(([from, to, x, y], i) => {
        const half = node.children[i];
        const state = from.state === "down" ? "unknown" : halfState(links, from.name, to.name);
        half.dataset.state = state;
        for (const line of half.children) for (const [name, value] of Object.entries({ x1: x, y1: y, x2: mx, y2: my })) line.setAttribute(name, value.toFixed(1));
      });
    });

  // When links cross, label only this node's round-trip times.
  const labelled = shown.length > 3 ? pairs.filter((pair) => pair.some((m) => m.name === own)) : pairs;
  reconcile(layers.labels, shown.length > 12 ? [] : labelled, ([a, b]) => `${a.name} ${b.name}`,
    () => s("g", { class: "link-label" }, s("rect", { rx: 5, height: 26 }), s("text")),
    (node, [a, b]) => {
      const [x1, y1] = at.get(a.name), [x2, y2] = at.get(b.name);
      const us = roundTrip(links, a.name, b.name);
      const isDown = a.state === "down" || b.state === "down";
      const text = isDown ? "no link" : us === null ? "…" : micros(us);
      const width = 18 + text.length * 9.1;
      setText(node.querySelector("text"), text);
      node.querySelector("rect").setAttribute("width", width);
      node.querySelector("rect").setAttribute("x", -width / 2);
      node.querySelector("rect").setAttribute("y", -13);
      node.setAttribute("transform", `translate(${((x1 + x2) / 2).toFixed(1)} ${((y1 + y2) / 2).toFixed(1)})`);
    });

  const suspicions = shown.flatMap((m) => (m.suspected_by ?? []).filter((by) => at.has(by) && by !== m.name).map((by) => [by, m.name]));
  reconcile(layers.suspicions, suspicions, ([by, of]) => `${by} ${of}`,
    () => s("g", {}, s("path", { class: "suspicion" }), s("path", { class: "suspicion-head", d: "M0 0-13 6-9 0-13-6Z" })),
    (node, [by, of]) => {
      const [x1, y1] = at.get(by), [x2, y2] = at.get(of), dx = x2 - x1, dy = y2 - y1, far = Math.hypot(dx, dy) || 1;
      const bend = 40, kx = (x1 + x2) / 2 - (dy / far) * bend, ky = (y1 + y2) / 2 + (dx / far) * bend;
      const ex = x2 - (dx / far) * 88, ey = y2 - (dy / far) * 62, angle = (Math.atan2(ey - ky, ex - kx) * 180) / Math.PI;
      node.firstChild.setAttribute("d", `M${x1} ${y1}Q${kx} ${ky} ${ex} ${ey}`);
      node.lastChild.setAttribute("transform", `translate(${ex} ${ey}) rotate(${angle})`);
    });

  reconcile(layers.members, shown, (m) => m.name,
    () => s("g", { class: "member" },
      s("rect", { class: "member-ring", x: -MEMBER_W / 2, y: -MEMBER_H / 2, width: MEMBER_W, height: MEMBER_H, rx: 9 }),
      s("rect", { class: "member-box", x: -MEMBER_W / 2, y: -MEMBER_H / 2, width: MEMBER_W, height: MEMBER_H, rx: 9 }),
      ...[[-1, -1], [1, -1], [-1, 1], [1, 1]].map(([x, y]) => s("circle", { class: "corner", r: 3.5, cx: x * (MEMBER_W / 2 - 11), cy: y * (MEMBER_H / 2 - 11) })),
      s("text", { class: "member-name", y: -10 }), s("text", { class: "member-note", y: 15 }), s("title")),
    (node, m) => {
      const [x, y] = at.get(m.name);
      // Through the style object: the content policy forbids style attributes, and this animates.
      node.style.transform = `translate(${x.toFixed(1)}px, ${y.toFixed(1)}px) scale(${scale})`;
      node.dataset.state = m.state;
      node.dataset.draining = String(Boolean(m.draining));
      const name = node.querySelector(".member-name"), note = node.querySelector(".member-note");
      setText(name, m.name.length > 11 ? `${m.name.slice(0, 10)}…` : m.name);
      name.classList.toggle("own", m.name === own);
      const words = [m.draining && m.state !== "down" ? "draining" : m.state, m.zone].filter(Boolean).join(" · ");
      setText(note, words.length > 17 ? `${words.slice(0, 16)}…` : words);
      setText(node.querySelector("title"), `${m.name}: ${m.state}${m.zone ? `, zone ${m.zone}` : ""}`);
      const was = before.get(m.name);
      if (was !== undefined && was !== `${m.state} ${m.incarnation}`) flash(node);
    });
  before = new Map(shown.map((m) => [m.name, `${m.state} ${m.incarnation}`]));
  drawing.setAttribute("aria-label", `Cluster of ${present.length}: ${shown.map((m) => `${m.name} ${m.state}`).join(", ")}`);

  const unresponsive = links?.silent ?? [], note = byId("topology-unreported");
  const more = unresponsive.length > NAMES_MAX ? ` and ${unresponsive.length - NAMES_MAX} more` : "";
  const text = [
    shown.length < present.length && `${shown.length} of ${present.length} members are drawn.`,
    unresponsive.length && `No link report from: ${unresponsive.slice(0, NAMES_MAX).join(", ")}${more}.`,
  ].filter(Boolean).join(" ");
  note.hidden = !text;
  if (text) setText(note, text);
}
