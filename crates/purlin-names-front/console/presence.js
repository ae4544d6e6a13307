// The presence page: topics with their counts, and the presences and events of the selected topic.
// Only the selected topic's presences are downloaded.

import { follow } from "./api.js";
import { byId, clock, flash, h, reconcile, setText, span } from "./draw.js";
import { restOfAddress, whenHidden, whenShown } from "./pages.js";

const TOPICS_SHOWN = 200, KEYS_SHOWN = 300, SESSIONS_SHOWN = 6, KEPT = 120, EVENTS_LISTED_MAX = 12, DRAW_MS = 120, HUES = 6;
const count = (n) => n.toLocaleString("en");
const topicsBox = byId("presence-topics-prefix"), searchBox = byId("presences-search");

// A node has the same colour everywhere on the page; its name is always shown beside it.
const hues = new Map();
const hueOf = (node) => { if (!hues.has(node)) hues.set(node, hues.size % HUES); return String(hues.get(node)); };

// The topic list.

const topics = new Map();
// biome-ignore lint/correctness/noUnusedVariables: `??=` reads the timer.
let counting = null, topicsTimer = null, countsComplete = false;

function drawTopics() {
  topicsTimer = null;
  const rows = [...topics.values()].sort((a, b) => b.count - a.count || a.topic.localeCompare(b.topic));
  const total = rows.reduce((sum, row) => sum + row.count, 0), most = rows[0]?.count ?? 1;
  setText(byId("presence-topics-note"), rows.length ? `${count(total)} in ${count(rows.length)} ${rows.length === 1 ? "topic" : "topics"}, live` : countsComplete ? "live" : "loading");
  byId("presence-topics-empty").hidden = rows.length > 0 || !countsComplete;
  byId("presence-topics-more").hidden = rows.length <= TOPICS_SHOWN;
  setText(byId("presence-topics-more"), `the ${count(TOPICS_SHOWN)} largest; enter a prefix to see others`);
  reconcile(byId("presence-topics"), rows.slice(0, TOPICS_SHOWN), (row) => row.topic,
    (row) => h("li", {}, h("button", { type: "button", onclick: () => { location.hash = `presence/${encodeURIComponent(row.topic)}`; } },
      h("span", { class: "topic-name" }), h("span", { class: "topic-count" }), h("span", { class: "topic-bar", "aria-hidden": "true" }), h("small"))),
    (line, row) => {
      const button = line.firstChild, [name, number, bar, nodes] = button.children;
      setText(name, row.topic);
      setText(number, count(row.count));
      const parts = Object.entries(row.nodes);
      bar.style.setProperty("--share", `${Math.max(4, (row.count / most) * 100)}%`);
      reconcile(bar, parts, ([node]) => node, ([node]) => h("i", { "data-hue": hueOf(node) }), (part, [, n]) => { part.style.flexGrow = String(n); });
      setText(nodes, parts.map(([node, n]) => `${node} ${count(n)}`).join(" · "));
      button.setAttribute("aria-current", String(row.topic === chosen));
    });
  // Select the largest topic by default.
  if (chosen === null && rows.length) choose(rows[0].topic);
}

function countTopics() {
  counting?.stop();
  topics.clear();
  countsComplete = false;
  const query = new URLSearchParams({ prefix: topicsBox.value });
  counting = follow(`/v1/presence-counts?${query}`, {
    event(name, data) {
      if (name !== "counts") return;
      if (data.first) { topics.clear(); countsComplete = false; }
      for (const row of data.topics) row.count ? topics.set(row.topic, row) : topics.delete(row.topic);
      countsComplete ||= data.last;
      topicsTimer ??= setTimeout(drawTopics, DRAW_MS);
    },
    lost(error) { if (error?.status) setText(byId("presence-topics-note"), error.message); },
  });
}

// A copy of the selected topic, built from pages and diffs.

// biome-ignore lint/correctness/noUnusedVariables: `??=` reads the timer.
let chosen = null, syncing = null, rows = new Map(), byKey = new Map(), names = null, complete = false, presencesTimer = null;
const fresh = new Set(), timeline = byId("presence-events");

/** Compares two `milliseconds.counter.author` versions. A presence's author never changes. */
function isLater(version, than) {
  const [a, b] = [version, than].map((one) => one.split(".").map(Number));
  return a[0] > b[0] || (a[0] === b[0] && a[1] > b[1]);
}

function put(entry) {
  const known = rows.get(entry.id);
  if (known && !isLater(entry.version, known.version)) return;
  rows.set(entry.id, entry);
  if (!byKey.has(entry.key)) { byKey.set(entry.key, new Map()); names = null; }
  byKey.get(entry.key).set(entry.id, entry);
}

function drop(id) {
  const known = rows.get(id);
  if (!known) return;
  rows.delete(id);
  const sessions = byKey.get(known.key);
  sessions.delete(id);
  if (!sessions.size) { byKey.delete(known.key); names = null; }
}

const metas = (entry) => Object.entries(entry.metadata).map(([name, value]) => `${name}=${value}`).join(", ");
/** Hybrid times begin with the milliseconds of a wall clock. */
const since = (entry) => span(Math.max(0, Date.now() - Number(entry.since.split(".")[0])));

function drawPresences() {
  presencesTimer = null;
  const on = new Map();
  for (const entry of rows.values()) on.set(entry.node, (on.get(entry.node) ?? 0) + 1);
  const nodes = [...on].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
  reconcile(byId("presences-nodes"), nodes, ([node]) => node,
    ([node]) => h("li", { "data-hue": hueOf(node) }, h("span", { class: "set-name" }), h("strong"), h("small", {}, "present here")),
    (line, [node, n]) => { setText(line.children[0], node); setText(line.children[1], count(n)); });
  names ??= [...byKey.keys()].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  const wanted = searchBox.value.trim().toLowerCase();
  const fits = (key) => key.toLowerCase().includes(wanted) || [...byKey.get(key).values()].some((entry) => entry.node.toLowerCase() === wanted || metas(entry).toLowerCase().includes(wanted));
  const found = wanted ? names.filter(fits) : names, shown = found.slice(0, KEYS_SHOWN);
  setText(byId("presences-note"), complete ? `${count(byKey.size)} ${byKey.size === 1 ? "key" : "keys"}, ${count(rows.size)} ${rows.size === 1 ? "presence" : "presences"}, live` : `loading, ${count(rows.size)} so far`);
  byId("presences-more").hidden = found.length <= shown.length;
  setText(byId("presences-more"), `and ${count(found.length - shown.length)} more: search to see them`);
  byId("presences-empty").hidden = shown.length > 0 || !complete;
  setText(byId("presences-empty"), wanted ? "No presence matches the search." : "This topic is empty.");
  reconcile(byId("presences"), shown, (key) => key,
    () => h("li", { class: "presence-card" }, h("strong"), h("ul")),
    (card, key) => {
      const [title, list] = card.children, sessions = [...byKey.get(key).values()].sort((a, b) => a.since.localeCompare(b.since) || a.id.localeCompare(b.id));
      setText(title, key);
      const more = sessions.length - SESSIONS_SHOWN;
      reconcile(list, sessions.slice(0, SESSIONS_SHOWN), (entry) => entry.id,
        (entry) => h("li", {}, h("b", { "data-hue": hueOf(entry.node) }), h("span"), h("small")),
        (line, entry) => {
          const [node, what, age] = line.children;
          setText(node, entry.node);
          setText(what, metas(entry));
          setText(age, `for ${since(entry)}`);
        });
      card.dataset.more = more > 0 ? `and ${count(more)} more of this key` : "";
      if (fresh.has(key)) flash(card);
    });
  fresh.clear();
}

const REASONS = { unregistered: "untracked", expired: "its lease was not renewed", normal: "its process ended", crashed: "its process failed", node_down: "its node is down", node_left: "its node left", node_drained: "its node was drained and it did not come back", node_restarted: "its node was restarted", node_forgotten: "its node is forgotten", unexplained: "reason unknown" };
const BAD = new Set(["crashed", "node_down", "node_restarted", "node_forgotten", "unexplained"]);

function logEvent(tone, text, detail) {
  const now = Date.now();
  timeline.prepend(h("li", { class: "fresh" }, h("time", { datetime: new Date(now).toISOString() }, clock(now)),
    h("i", { class: "dot", "data-tone": tone, "aria-hidden": "true" }), h("div", {}, h("strong", {}, text), detail ? h("small", {}, detail) : null)));
  while (timeline.children.length > KEPT) timeline.lastElementChild.remove();
  byId("presence-events-empty").hidden = true;
}

/** Logs events, or one summary if there are many: a failed node can cause thousands. */
function logEvents(tone, some, one, many) {
  if (some.length > EVENTS_LISTED_MAX) logEvent(tone, ...many(some)); else for (const it of some) logEvent(tone, ...one(it));
}

function changed({ name, before, now }) {
  if (before === null) return `${name}=${now}`;
  return now === null ? `${name} removed` : `${name} ${before} → ${now}`;
}

function applyDiff(diff) {
  for (const { id } of diff.leaves) drop(id);
  for (const { was, entry } of diff.updates) { if (was !== entry.id) drop(was); put(entry); fresh.add(entry.key); }
  for (const entry of diff.joins) { put(entry); fresh.add(entry.key); }
  if (!complete) return; // Changes during the initial load are not logged.
  const byReason = Map.groupBy ? [...Map.groupBy(diff.leaves, (leave) => leave.why)] : diff.leaves.map((leave) => [leave.why, [leave]]);
  for (const [why, leaves] of byReason) {
    logEvents(BAD.has(why) ? "down" : "left", leaves, ({ key, node }) => [`${key} left`, `${REASONS[why] ?? why}, on ${node}`],
      (all) => [`${count(all.length)} left`, `${REASONS[why] ?? why}, on ${[...new Set(all.map((one) => one.node))].join(", ")}`]);
  }
  logEvents("suspect", diff.updates, ({ was, entry, fields }) => [was === entry.id ? `${entry.key} changed` : `${entry.key} moved to ${entry.node}`, fields.map(changed).join(", ") || `on ${entry.node}`],
    (all) => [`${count(all.length)} changed`, `on ${[...new Set(all.map(({ entry }) => entry.node))].join(", ")}`]);
  logEvents("alive", diff.joins, (entry) => [`${entry.key} joined`, [`on ${entry.node}`, metas(entry)].filter(Boolean).join(", ")],
    (all) => [`${count(all.length)} joined`, `on ${[...new Set(all.map((one) => one.node))].join(", ")}`]);
}

function forget() {
  rows = new Map(); byKey = new Map(); names = null; complete = false;
}

function choose(topic) {
  syncing?.stop();
  chosen = topic;
  forget();
  fresh.clear();
  timeline.replaceChildren();
  byId("presence-events-empty").hidden = false;
  setText(byId("h-presences"), topic);
  byId("presences-none").hidden = true;
  byId("presences-form").hidden = false;
  topicsTimer ??= setTimeout(drawTopics, 0);
  drawPresences();
  syncing = follow(`/v1/presence-sync?${new URLSearchParams({ topic })}`, {
    event(name, data) {
      if (name === "page") {
        if (data.first) forget();
        data.entries.forEach(put);
        complete = data.last;
      } else if (name === "diff") applyDiff(data);
      presencesTimer ??= setTimeout(drawPresences, DRAW_MS);
    },
    lost(error) { if (error?.status) setText(byId("presences-note"), error.message); },
  });
}

function startPresence() {
  let typing = null, ages = null;
  for (const form of ["presence-topics-form", "presences-form"]) byId(form).addEventListener("submit", (event) => event.preventDefault());
  topicsBox.addEventListener("input", () => { clearTimeout(typing); typing = setTimeout(countTopics, 200); });
  searchBox.addEventListener("input", () => { presencesTimer ??= setTimeout(drawPresences, DRAW_MS); });
  whenShown("presence", () => {
    if (!counting) countTopics();
    ages ??= setInterval(() => { presencesTimer ??= setTimeout(drawPresences, 0); }, 5000);
    const topic = restOfAddress();
    if (topic && (topic !== chosen || !syncing)) choose(topic);
    else if (!topic && chosen !== null && !syncing) choose(chosen);
  });
  whenHidden("presence", () => {
    counting?.stop(); syncing?.stop(); clearInterval(ages);
    counting = syncing = ages = null;
  });
}

startPresence();
