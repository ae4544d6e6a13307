// The console's last script. It feeds the panels from the live stream and shows the connection state.

import { showAlarms } from "./alarms.js";
import { adoptToken, follow, keepToken, token } from "./api.js";
import { startCharts } from "./charts.js";
import { byId, bytes, clock, h, micros, rate, setText, span } from "./draw.js";
import { showEvent } from "./events.js";
import { startHealth } from "./health.js";
import { drawTopology } from "./topology.js";
import { showMembers, urlOf } from "./members.js";
import { listen, startMessages } from "./messages.js";
import { showLive, showPage } from "./pages.js";
import { startProcesses } from "./processes.js";
import { startSearch } from "./search.js";
import { showTopics } from "./topics.js";

// The node sends at least every 2 s. After three missed intervals the data counts as stale.
const STALE_MS = 6000, DISCONNECTED_MS = 12000;
const state = { node: null, view: null, links: null, receivedAt: 0, lostAt: 0, ended: null, refused: null, everLive: false };

function drawCluster() {
  if (!state.view) return;
  const own = state.node?.name ?? "";
  drawTopology(state.view.members, state.links, own);
  showMembers(state.view, own);
  const current = state.view.members.filter((m) => m.state !== "left");
  const alive = current.filter((m) => m.state === "alive").length;
  setText(byId("fig-alive"), String(alive));
  setText(byId("fig-total"), `of ${current.length}`);
  const suspects = current.filter((m) => m.state === "suspect").length, downs = current.filter((m) => m.state === "down").length;
  const words = [downs && `${downs} down`, suspects && `${suspects} suspect`].filter(Boolean).join(", ");
  setText(byId("fig-alive-caption"), words ? `members alive, ${words}` : "members alive");
  document.querySelector(".figures").dataset.worst = downs ? "down" : suspects ? "suspect" : "none";
  const rtts = current.filter((m) => m.state === "alive" && m.name !== own && m.rtt_us !== null && m.rtt_us !== undefined).map((m) => m.rtt_us);
  setText(byId("fig-rtt"), rtts.length ? micros(Math.max(...rtts)) : "–");
  setText(byId("fig-epoch"), String(state.view.epoch));
}

function showNode(node) {
  state.node = node;
  document.title = `${node.name} · Purlin`;
  setText(byId("node-name"), node.name);
  setText(byId("node-facts"), [`cluster ${node.cluster}`, node.zone && `zone ${node.zone}`, `up ${span(node.uptime_ms)}`, node.state !== "running" && node.state].filter(Boolean).join(" · "));
  setText(byId("fig-rss"), bytes(node.process.rss_bytes));
  setText(byId("fig-rss-caption"), node.process.cpu_percent === null || node.process.cpu_percent === undefined ? "memory of this node" : `memory, ${node.process.cpu_percent.toFixed(1)} % CPU`);
}

/** Updates the connection indicator. If the node is unreachable, links to the other nodes. */
function showConnection() {
  if (document.hidden) return;
  const now = Date.now(), quiet = state.receivedAt ? now - state.receivedAt : 0;
  const connection = byId("connection"), notice = byId("notice");
  let health = "live";
  if (!state.everLive) health = state.refused ? "disconnected" : state.lostAt && now - state.lostAt > 3000 ? "disconnected" : "waiting";
  else if (state.lostAt || quiet > STALE_MS) health = (state.lostAt && now - state.lostAt > 2000) || quiet > DISCONNECTED_MS ? "disconnected" : "stale";
  connection.dataset.state = health;
  const name = state.node?.name ?? "this node";
  setText(byId("connection-text"), { live: "live", waiting: "connecting", stale: `no data for ${span(Math.max(quiet, 1000))}`, disconnected: state.refused ? "refused" : "disconnected" }[health]);
  document.documentElement.classList.toggle("stale", state.everLive && health === "disconnected");
  const hide = health === "live" || health === "waiting" || health === "stale";
  notice.hidden = hide;
  if (hide) return;
  if (state.refused) {
    setText(byId("notice-title"), "The node refused the live view of the cluster.");
    setText(byId("notice-text"), state.refused);
  } else {
    setText(byId("notice-title"), state.ended === "shutdown" ? `${name} has stopped.` : `${name} does not answer.`);
    setText(byId("notice-text"), state.receivedAt ? `You see the cluster as it was at ${clock(state.receivedAt)}. Reconnecting. You can also use another node:` : "Reconnecting.");
  }
  const others = (state.view?.members ?? []).filter((m) => m.name !== state.node?.name && m.state === "alive" && urlOf(m));
  const list = byId("notice-nodes"), key = others.map((m) => m.http_addr).join();
  if (list.dataset.key === key) return;
  list.dataset.key = key;
  const secret = token();
  list.replaceChildren(...others.map((m) => h("li", {}, h("a", { href: `${urlOf(m)}/${secret ? `#token=${encodeURIComponent(secret)}` : ""}`, rel: "noreferrer" }, m.name))));
}

adoptToken();
const shownEvents = new Set();
const live = follow("/v1/live", {
  open() { state.lostAt = 0; state.ended = null; state.refused = null; state.everLive = true; showConnection(); },
  received() { state.receivedAt = Date.now(); },
  lost(problem) {
    state.lostAt ||= Date.now();
    // The connection ends without a problem after the node has refused its only stream.
    if (problem) state.refused = problem.status && problem.status < 500 ? problem.message : null;
    // Prompt only once, so that retries do not interrupt the user.
    if (problem?.status === 401 && !state.prompted) { state.prompted = true; askForToken(); }
    showConnection();
  },
  event(name, data, id) {
    if (name === "node") { showNode(data); drawCluster(); }
    else if (name === "members") { state.view = data; drawCluster(); }
    else if (name === "alarms") showAlarms(data);
    else if (name === "links") { state.links = data; drawCluster(); }
    else if (name === "topics") { showTopics(data, listen); setText(byId("fig-rate"), rate(data.rate_per_s)); }
    else if (name === "event") {
      if (id && shownEvents.has(id)) return;
      if (id) shownEvents.add(id);
      showEvent(data, Date.now() - data.at_ms < 5000);
    } else if (name === "end") state.ended = data.reason;
    showLive(name, data);
    showConnection();
  },
});
setInterval(showConnection, 1000);
// A hidden tab is sent nothing; what it shows is old until the stream has begun again.
document.addEventListener("visibilitychange", () => {
  if (state.receivedAt) state.receivedAt = Date.now();
  showConnection();
});
byId("notice-retry").addEventListener("click", () => live.retry());
startMessages();
startProcesses();
startCharts();
startHealth();
startSearch(() => state.view?.members ?? []);
showPage();

// Theme: the system's preference until the user chooses one.
byId("theme").addEventListener("click", () => {
  const root = document.documentElement;
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = dark ? "light" : "dark";
  try { localStorage.setItem("purlin-theme", root.dataset.theme); } catch { /* lasts for this page */ }
});

// Token.
const dialog = byId("token-dialog"), field = byId("token-text");
const showToken = () => setText(byId("token-label"), token() ? "Token set" : "Token");
function askForToken() {
  field.value = "";
  if (!dialog.open) dialog.showModal();
}
byId("token-open").addEventListener("click", askForToken);
dialog.addEventListener("close", () => {
  if (dialog.returnValue === "save" && field.value.trim()) keepToken(field.value.trim());
  else if (dialog.returnValue === "forget") keepToken(null);
  field.value = "";
  showToken();
  live.retry();
});
addEventListener("hashchange", () => {
  if (location.hash.startsWith("#token=")) { adoptToken(); showToken(); live.retry(); }
  showPage();
});
showToken();
