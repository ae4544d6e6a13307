// The consensus page: Raft groups, and the locks and elections that they store.

import { request } from "./api.js";
import { byId, h, micros, printable, reconcile, setText, span } from "./draw.js";
import { previewValue } from "./key-value.js";
import { isShown, whenShown } from "./pages.js";
import { poller } from "./poll.js";

const EVERY_MS = 2000, PAGE = 100, NAMED = 5;
// A crash, drain or transfer changes the leader once. More changes in a minute have another cause.
const CHANGES_PER_MINUTE_WARNING = 3, UNRESPONSIVE_MS = 5000;
const count = (n) => (n === null || n === undefined ? "–" : n.toLocaleString("en"));
const voterBody = byId("voters").querySelector("tbody");
let suspected = new Set(), suspecting = new Set();
let timer = null, loading = false, chosen = null;

/** Merges the members' reports per group. Only the leader reports follower progress. */
function gather(nodes) {
  const groups = new Map();
  for (const { node, groups: report } of nodes) for (const group of report) {
    if (!groups.has(group.name)) groups.set(group.name, { name: group.name, members: new Map() });
    groups.get(group.name).members.set(node, group);
  }
  for (const one of groups.values()) {
    const reports = [...one.members.entries()], term = (group) => group.term;
    // Two members can briefly both report being the leader. The higher term wins.
    [one.leader, one.leaderReport] = reports.filter(([, group]) => group.role === "leader").sort((a, b) => term(b[1]) - term(a[1]))[0] ?? [null, null];
    one.best = one.leaderReport ?? reports.map(([, group]) => group).sort((a, b) => term(b) - term(a))[0];
  }
  return [...groups.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
}

/** Shows the leader, voters and lag of the first groups on the overview. */
function startGroupSummary() {
  document.querySelector("#page-overview .figures").after(byId("summary-panel"));
  const draw = ({ nodes = [] }) => {
    const groups = gather(nodes).sort((a, b) => (b.name === "main") - (a.name === "main"));
    byId("summary-panel").hidden = groups.length === 0;
    if (groups.length > NAMED) setText(byId("summary-note"), `${NAMED} of ${count(groups.length)} groups`);
    reconcile(byId("summary").querySelector("tbody"), groups.slice(0, NAMED), (one) => one.name,
      () => h("tr", {}, h("td"), h("td", { "data-label": "leader" }), h("td", { "data-label": "voters" }), h("td", { class: "num", "data-label": "lag" })),
      (row, one) => {
        const worst = [...(one.leaderReport?.followers ?? [])].sort((a, b) => b.lag - a.lag)[0];
        const lag = !one.leader ? "–" : worst?.lag ? `${count(worst.lag)} (${worst.node})` : "0";
        [one.name, one.leader ?? "no leader", one.best.voters.join(", ") || "not initialised", lag].forEach((text, n) => { setText(row.children[n], printable(text)); });
      });
  };
  whenShown("overview", poller({ page: "overview", note: byId("summary-note"), load: () => request("/v1/raft/groups?everywhere=true"), draw }));
}

/** Returns a group's problems as [title, explanation] pairs. */
function diagnose(one, view) {
  const found = [], reports = [...one.members.entries()], { voters } = one.best;
  const unresponsive = voters.filter((name) => !one.members.has(name));
  const isAlive = (name) => view.find((member) => member.name === name)?.state === "alive";
  if (!one.leaderReport) {
    const alone = reports.find(([, group]) => group.role === "leader_without_quorum");
    found.push([`${one.name} has no leader.`, `${alone ? `${alone[0]} was the leader but lost its majority. ` : ""}Writes are refused until ${Math.floor(voters.length / 2) + 1} of ${voters.length} voters can reach each other${unresponsive.length ? `; no response from ${unresponsive.join(", ")}` : ""}.`]);
  }
  const partitioned = voters.filter((name) => isPartitioned(one, name) && isAlive(name));
  const recentChanges = Math.max(...reports.map(([, group]) => group.leader_changes_lately ?? 0));
  if (partitioned.length) {
    found.push([`${partitioned.join(" and ")} and the leader ${one.leader} cannot reach each other.`, `Other members see ${partitioned.length > 1 ? "them" : "it"} as alive, which suggests a one-way or partial partition. The leader stays, but a partitioned voter falls behind and does not count towards the majority. Check the topology on the overview, and any firewalls.`]);
  } else if (recentChanges >= CHANGES_PER_MINUTE_WARNING && voters.every(isAlive)) {
    found.push([`The leader has changed ${recentChanges} times in a minute, and no voter is down.`, "This suggests a one-way partition: a voter that can send but not receive keeps starting elections. Check the topology on the overview. Nodes that stall for tenths of a second have the same effect; raft.timing = \"wan\" tolerates longer stalls."]);
  }
  for (const [name, group] of reports) {
    if (group.halted_reason) found.push([`A command has halted the state machine of ${one.name} on ${name}.`, `Entry ${count(group.halted_index)}: ${group.halted_reason}`]);
    else if (group.stopped_reason) found.push([`${one.name} has stopped on ${name}.`, `${group.stopped_reason}. The other members continue. Fix the cause, then restart the node.`]);
  }
  return found;
}

/**
 * Whether a member is partitioned from its leader: it is a candidate, or has not replied recently.
 * This must be true in two polls in a row, because a group that was quiet until now has old reply times.
 */
function isPartitioned(one, name) {
  if (!one.leaderReport || one.leaderReport.quiet || name === one.leader) return false;
  const lastReply = one.leaderReport.followers.find((it) => it.node === name)?.heard_ms, key = `${one.name}/${name}`;
  const now = one.members.get(name)?.role === "candidate" || (one.members.has(name) && lastReply !== undefined && (lastReply === null || lastReply > UNRESPONSIVE_MS));
  if (now) suspecting.add(key);
  return now && suspected.has(key);
}

function drawGroups(nodes, view) {
  [suspected, suspecting] = [suspecting, new Set()];
  const groups = gather(nodes);
  if (!groups.some((one) => one.name === chosen)) chosen = groups[0]?.name ?? null;
  byId("groups-empty").hidden = groups.length > 0;
  byId("voters").hidden = groups.length === 0;
  const all = groups.map((one) => ({ one, bad: diagnose(one, view) }));
  reconcile(byId("groups"), all, ({ one }) => one.name,
    ({ one }) => h("li", {}, h("button", { type: "button", class: "key-name", onclick: () => { chosen = one.name; refresh(); } }, one.name), h("strong"), h("small"), h("small")),
    (row, { one, bad }) => {
      const [, leads, progress, who] = row.children, { best } = one;
      setText(leads, one.leader ? `leader ${one.leader}` : "no leader");
      setText(progress, `term ${count(best.term)}, ${count(best.committed_index)} entries committed`);
      setText(who, `${best.voters.length} voters${best.learners.length ? `, ${best.learners.length} learners` : ""}${best.changing ? ", members are changing" : ""}; ${best.machine}, version ${best.version}${best.critical_zones?.length ? `; no majority without ${best.critical_zones.join(" or ")}` : ""}`);
      row.dataset.health = bad.length ? "bad" : "good";
      row.setAttribute("aria-current", String(one.name === chosen));
    });
  reconcile(byId("groups-problems"), all.flatMap(({ bad }) => bad), ([what]) => what,
    () => h("li", { class: "callout" }, h("strong"), " ", h("span")),
    (row, [what, means]) => { setText(row.children[0], what); setText(row.children[1], means); });
  const one = groups.find((it) => it.name === chosen);
  drawMembers(one);
}

const ROLES = { leader: ["leader", "alive"], follower: ["follower", "alive"], learner: ["learner", "left"], candidate: ["candidate", "suspect"], leader_without_quorum: ["no majority", "down"], stopped: ["stopped", "down"] };

function drawMembers(one) {
  const names = one ? [...new Set([...one.best.voters, ...one.best.learners, ...one.members.keys()])].sort((a, b) => a.localeCompare(b, "en", { numeric: true })) : [];
  reconcile(voterBody, names, (name) => name,
    () => h("tr", {}, h("td", { class: "node-cell" }, h("strong"), h("small")), h("td", {}, h("span", { class: "tag" })), ...["term", "committed", "applied", "lag", "last reply", "leader changes"].map((label) => h("td", { class: "num", "data-label": label }))),
    (row, name) => {
      const group = one.members.get(name), seen = one.leaderReport?.followers.find((it) => it.node === name);
      const [who, role, term, committed, applied, behind, lastReply, changes] = row.children;
      setText(who.children[0], name);
      const zone = one.best.zones?.[name], votes = one.best.voters.includes(name) ? "voter" : one.best.learners.includes(name) ? "learner" : "former member";
      setText(who.children[1], zone ? `${votes}, in ${zone}` : votes);
      const [word, tone] = one && isPartitioned(one, name) ? ["partitioned", "suspect"] : ROLES[group?.role] ?? [group ? group.role : "no response", "down"];
      setText(role.firstChild, word);
      role.firstChild.dataset.state = tone;
      setText(term, count(group?.term));
      setText(committed, count(group?.committed_index));
      setText(applied, count(group?.applied_index));
      const lag = name === one.leader ? 0 : seen?.lag;
      setText(behind, lag === undefined ? "–" : count(lag));
      behind.className = `num ${lag === 0 ? "lag-zero" : lag ? "lag-some" : ""}`;
      setText(lastReply, one.leaderReport?.quiet ? "quiet" : seen?.heard_ms === null || seen?.heard_ms === undefined ? "–" : `${micros(seen.heard_ms * 1000)} ago`);
      setText(changes, group ? count(group.leader_changes) : "–");
    });
}

const ownerNames = (claims, total) => `${claims.slice(0, NAMED).map((claim) => claim.owner || `lease ${claim.lease}`).join(", ")}${total > NAMED ? ` and ${count(total - NAMED)} more` : ""}`;
const claimRow = () => h("li", {}, h("b"), h("span"), h("small"), h("small"));

async function readLocks() {
  const { locks, next } = await request(`/v1/locks?limit=${PAGE}`);
  setText(byId("locks-note"), locks.length ? `${count(locks.length)}${next ? " and more" : ""}, live` : "");
  byId("locks-empty").hidden = locks.length > 0;
  reconcile(byId("locks"), locks, (lock) => lock.name, claimRow, (row, lock) => {
    const [name, holder, facts, queue] = row.children, [first] = lock.holders;
    setText(name, lock.name);
    setText(holder, first ? ownerNames(lock.holders, lock.holders.length) : "no holder");
    setText(facts, first ? `${first.mode}, token ${first.token}, for ${span(first.expires_in_ms)} if not renewed` : "");
    setText(queue, lock.waiting ? `${count(lock.waiting)} waiting: ${ownerNames(lock.queue, lock.waiting)}` : "no waiters");
  });
}

async function readElections() {
  const { elections, next } = await request(`/v1/elections?limit=${PAGE}`);
  setText(byId("elections-note"), elections.length ? `${count(elections.length)}${next ? " and more" : ""}, live` : "");
  byId("elections-empty").hidden = elections.length > 0;
  reconcile(byId("elections"), elections, (election) => election.name, claimRow, (row, { name, leader, candidates, standing }) => {
    const [title, who, facts, others] = row.children;
    setText(title, name);
    setText(who, leader.token === null ? "no leader" : leader.owner || "unnamed leader");
    const value = leader.value === null && leader.value_base64 === null ? "" : previewValue(leader).textContent;
    setText(facts, leader.token === null ? "" : `token ${leader.token}${value ? `, value ${value}` : ""}`);
    setText(others, standing ? `${count(standing)} waiting: ${ownerNames(candidates, standing)}` : "no other candidates");
  });
}

/** Loads one panel. Panels fail independently, so the groups stay visible without a majority. */
async function loadPanel(note, read) {
  try { await read(); } catch (error) { setText(byId(note), error.problem?.code === "not_enabled" ? "consensus is disabled on this node" : error.message); }
}

async function refresh() {
  if (!isShown("consensus") || loading) return;
  loading = true;
  try {
    await Promise.all([
      loadPanel("groups-note", async () => {
        const [{ nodes }, { members }] = await Promise.all([request("/v1/raft/groups?everywhere=true"), request("/v1/members")]);
        const unresponsive = nodes.filter((node) => node.problem).map((node) => node.node);
        setText(byId("groups-note"), unresponsive.length ? `no response from ${unresponsive.join(", ")}` : `as ${nodes.length} ${nodes.length === 1 ? "node sees" : "nodes see"} them, live`);
        drawGroups(nodes, members);
      }),
      loadPanel("locks-note", readLocks), loadPanel("elections-note", readElections),
    ]);
  } finally {
    loading = false;
    clearTimeout(timer);
    timer = setTimeout(refresh, EVERY_MS);
  }
}

function startConsensus() {
  whenShown("consensus", refresh);
}

startGroupSummary();
startConsensus();
