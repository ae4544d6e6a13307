// The supervisors page: children, the rebalancing plan, and child events.

import { follow, request } from "./api.js";
import { byId, clock, h, reconcile, setText } from "./draw.js";
import { isShown, restOfAddress, whenHidden, whenShown } from "./pages.js";

const EVERY_MS = 2000, LIMIT = 200, MOVES = 500, RECENT = 200, KEPT = 120;
const count = (n) => n.toLocaleString("en");
const path = (rest) => `/v1/supervisors/${encodeURIComponent(chosen)}/${rest}`;
const prefixBox = byId("children-prefix"), childBody = byId("children").querySelector("tbody"), moveBody = byId("moves").querySelector("tbody");
// biome-ignore lint/correctness/noUnusedVariables: `??=` reads the timer.
let all = [], chosen = null, released = null, watching = null, timer = null, pending = null, children = [], next = null, reading = false, stale = false;

/** One card per supervisor; the chosen one is marked. */
function drawSupervisors() {
  byId("supervisors-empty").hidden = all.length > 0;
  setText(byId("supervisors-note"), all.length ? "as this node knows them, live" : "");
  reconcile(byId("supervisors"), all, (one) => one.name,
    (one) => h("li", {}, h("button", { type: "button", class: "key-name", onclick: () => choose(one.name) }, one.name), h("strong"), h("small"), h("small")),
    (row, one) => {
      const [, total, where, health] = row.children;
      setText(total, `${count(one.children)} ${one.children === 1 ? "child" : "children"}`);
      setText(where, one.nodes.map((node) => `${node.node}: ${count(node.children)}`).join(", ") || "on no node");
      setText(health, [one.gate === "shut" ? `stopped here: ${one.gate_reason}` : one.gate === "waiting" ? "waiting for the partition policy" : one.planner ? `planner ${one.planner}` : "no planner", one.paused && "rebalancing paused", one.pending_moves && `${count(one.pending_moves)} moves to make`].filter(Boolean).join(", "));
      row.dataset.health = one.gate === "open" ? "good" : "bad";
      row.setAttribute("aria-current", String(one.name === chosen));
    });
  const one = all.find((it) => it.name === chosen);
  for (const id of ["plan-show", "plan-pause"]) byId(id).disabled = !one;
  setText(byId("plan-pause"), one?.paused ? "Resume" : "Pause");
}

async function refresh() {
  clearTimeout(timer);
  if (!isShown("supervisors")) return;
  try {
    all = (await request("/v1/supervisors")).supervisors;
    const requested = restOfAddress();
    if (!all.some((one) => one.name === chosen)) choose((all.find((one) => one.name === requested) ?? all[0])?.name ?? null);
    drawSupervisors();
    // A child's status also depends on time and on its node, which produce no child events.
    readSoon();
  } catch (error) {
    setText(byId("supervisors-note"), error.message);
  } finally {
    timer = setTimeout(refresh, EVERY_MS);
  }
}

function choose(name) {
  if (name === chosen) return;
  chosen = name;
  byId("plan").hidden = byId("release").hidden = true;
  setText(byId("plan-note"), "");
  watchEvents();
  drawSupervisors();
}

async function readChildren(more = false) {
  if (!chosen) { children = []; next = null; drawChildren(0); return; }
  if (reading) { stale = true; return; }
  reading = true;
  // Reload all rows shown, including those added with "More children".
  const query = new URLSearchParams({ prefix: prefixBox.value, limit: String(more ? LIMIT : Math.min(10000, Math.max(LIMIT, children.length))) });
  if (more && next) query.set("after", next);
  try {
    const page = await request(path(`children?${query}`));
    children = more ? [...children, ...page.children] : page.children;
    next = page.next;
    drawChildren(page.count);
  } catch (error) {
    setText(byId("children-note"), error.message);
  } finally {
    reading = false;
    if (stale) { stale = false; readChildren(); }
  }
}

const TONE = { running: "alive", asleep: "left", quarantined: "down", interrupted: "down", no_node: "down", blocked: "down" };

function drawChildren(total) {
  setText(byId("children-note"), chosen ? `${count(children.length)} of ${count(total)} in ${chosen}, live` : "");
  byId("children-more").hidden = !next;
  byId("children").hidden = children.length === 0;
  byId("children-empty").hidden = children.length > 0;
  if (!children.length) setText(byId("children-empty"), prefixBox.value ? "No child matches." : "No child yet.");
  reconcile(childBody, children, (child) => child.id,
    (child) => h("tr", {}, h("td", { class: "node-cell" }, h("strong"), h("small")), h("td", {}, h("span", { class: "kind" })), h("td", {}, h("span", { class: "tag" }), h("button", { type: "button", class: "ghost", onclick: () => showRelease(child.id) }, "Release")), h("td", { "data-label": "on" }), h("td", { class: "num", "data-label": "token" }), h("td", { class: "num", "data-label": "restarts" }), h("td", { "data-label": "reason" })),
    (line, child) => {
      const [id, kind, state, node, fence, restarts, cause] = line.children;
      setText(id.children[0], child.id);
      setText(id.children[1], child.pid ?? "");
      setText(kind.firstChild, child.kind);
      setText(state.firstChild, child.state.replace("_", " "));
      state.firstChild.dataset.state = TONE[child.state] ?? "suspect";
      state.lastChild.hidden = !["quarantined", "interrupted"].includes(child.state);
      setText(node, child.node ?? "");
      setText(fence, String(child.fence));
      setText(restarts, child.restarts ? count(child.restarts) : "");
      setText(cause, child.reason ?? child.cause ?? "");
    });
}

// The plan is previewed, and runs only after confirmation.

async function showPlan() {
  try {
    const { moves, truncated } = await request(path(`plan?limit=${MOVES}`));
    byId("plan").hidden = false;
    byId("moves").hidden = moves.length === 0;
    byId("plan-go").disabled = moves.length === 0;
    setText(byId("plan-note"), moves.length ? `${count(moves.length)}${truncated ? " and more" : ""} would move; nothing has yet` : "Nothing would move: the load is balanced and all placement constraints are met.");
    setText(byId("plan-go"), moves.length === 1 ? "Make this move" : `Make ${truncated ? "all" : `these ${count(moves.length)}`} moves`);
    reconcile(moveBody, moves, (move) => move.id,
      () => h("tr", {}, h("td", { class: "node-cell" }, h("strong")), h("td", { "data-label": "from" }), h("td", { "data-label": "to" }), h("td", {})),
      (line, move) => {
        const [id, from, to, why] = line.children;
        setText(id.firstChild, move.id); setText(from, move.from); setText(to, move.to); setText(why, move.why);
      });
  } catch (error) { byId("plan").hidden = false; setText(byId("plan-note"), error.message); }
}

async function makeMoves() {
  byId("plan-go").disabled = true;
  try {
    const { moves, paused } = await request(path("rebalance"), { method: "POST" });
    setText(byId("plan-note"), `${count(moves)} ${moves === 1 ? "move is" : "moves are"} being made, one after the other${paused ? ", once this supervisor is resumed" : ""}.`);
    byId("moves").hidden = true;
    refresh();
  } catch (error) { setText(byId("plan-note"), error.message); byId("plan-go").disabled = false; }
}

async function pauseOrResume() {
  const one = all.find((it) => it.name === chosen);
  try {
    await request(path(one?.paused ? "resume" : "pause"), { method: "POST" });
    refresh();
  } catch (error) { byId("plan").hidden = false; setText(byId("plan-note"), error.message); }
}

// A release also needs confirmation.

function showRelease(id) {
  released = id;
  const child = children.find((one) => one.id === id);
  const what = child?.state === "interrupted" ? "was interrupted" : "failed too often";
  setText(byId("release-note"), `${id} ${what} and is not being restarted${child?.reason ? `: ${child.reason}` : ""}. Releasing it restarts it and clears its failure history.`);
  setText(byId("release-go"), `Release ${id}`);
  byId("release").hidden = byId("release-go").hidden = false;
}

async function release() {
  byId("release-go").hidden = true;
  try {
    const child = await request(path(`children/${encodeURIComponent(released)}/release`), { method: "POST" });
    setText(byId("release-note"), `${child.id} is being started again${child.node ? ` on ${child.node}` : ""}.`);
    readChildren();
  } catch (error) { setText(byId("release-note"), error.message); byId("release-go").hidden = false; }
}

// The timeline of the chosen supervisor.

const TONES = { started: "alive", restarted: "suspect", moved: "alive", quarantined: "down", interrupted: "down", slept: "left", refused: "down", removed: "left", replaced: "left", lost: "suspect", hand_off_failed: "down", split_stopped: "suspect" };
const LABELS = { started: "runs", restarted: "was restarted", moved: "moved", quarantined: "is in quarantine", interrupted: "was interrupted", slept: "sleeps", refused: "could not be started", removed: "was stopped", replaced: "was replaced", lost: "had a second copy, which ended", hand_off_failed: "could not hand off its state", split_stopped: "was stopped by a partition" };
const timeline = byId("child-events");

function showEvent(event) {
  timeline.prepend(h("li", Date.now() - event.at_ms < 5000 ? { class: "fresh" } : {},
    h("time", { datetime: new Date(event.at_ms).toISOString() }, clock(event.at_ms)),
    h("i", { class: "dot", "data-tone": TONES[event.what] ?? "left", "aria-hidden": "true" }),
    h("div", {}, h("strong", {}, `${event.id} ${LABELS[event.what] ?? event.what}${event.node ? `${event.what === "moved" ? " to" : " on"} ${event.node}` : ""}`), h("small", {}, event.cause ?? ""))));
  while (timeline.children.length > KEPT) timeline.lastElementChild.remove();
  byId("child-events-empty").hidden = true;
}

function readSoon() { pending ??= setTimeout(() => { pending = null; readChildren(); }, 150); }

function watchEvents() {
  watching?.stop();
  watching = null;
  timeline.replaceChildren();
  byId("child-events-empty").hidden = false;
  readChildren();
  if (!chosen) return;
  watching = follow(path(`events?recent=${RECENT}`), {
    event(name, data) {
      if (name === "child") { showEvent(data); readSoon(); }
      else if (name === "gap") readSoon();
    },
  });
}

function startSupervisors() {
  let typing = null;
  byId("children-form").addEventListener("submit", (event) => event.preventDefault());
  prefixBox.addEventListener("input", () => { clearTimeout(typing); typing = setTimeout(readChildren, 200); });
  byId("children-more").addEventListener("click", () => readChildren(true));
  byId("plan-show").addEventListener("click", showPlan);
  byId("plan-go").addEventListener("click", makeMoves);
  byId("plan-pause").addEventListener("click", pauseOrResume);
  byId("release-go").addEventListener("click", release);
  whenShown("supervisors", () => { if (chosen) watchEvents(); refresh(); });
  whenHidden("supervisors", () => { watching?.stop(); watching = null; });
}

startSupervisors();
