// The review page: findings, changes, and answers to the checks that cannot be measured.
// A review queries every member, so the page runs one when it opens and does not poll.

import { ApiError, request } from "./api.js";
import { rememberAuthor, rememberedAuthor } from "./author.js";
import { byId, clock, h, printable, setText, showNote, tag } from "./draw.js";
import { restOfAddress, whenHidden, whenShown } from "./pages.js";

const TONES = { fail: "down", issues: "suspect", skipped: "left", pass: "alive" };
const dialog = byId("answer-dialog"), form = byId("answer-form");
let report = null, checks = null, answers = [], answering = null, latestRun = 0, isOpen = false;

const outcomeTag = (outcome) => tag(TONES[outcome], outcome);
const dateTime = (ms) => new Date(ms).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
const isQuestion = (finding) => checks.get(finding.id)?.measured === null;
const isProblem = (finding) => finding.outcome === "fail" || finding.outcome === "issues";

/** Splits `text` at backticks, and builds each quoted part and the punctuation after it with `code`. */
function withCode(text, code = (part, punctuation) => h("span", {}, h("code", {}, part), punctuation)) {
  return printable(text).split(/(`[^`]+`[.,]?)/).map((part, index) => (index % 2 ? code(...part.split("`").slice(1)) : part));
}

function copyable(text, punctuation) {
  const code = h("code", {}, text);
  const button = h("button", { type: "button", class: "ghost copy", title: `Copy ${text}`, "aria-live": "polite", onclick: copy }, "Copy");
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      setText(button, "Copied");
    } catch {
      // Browsers offer the clipboard API only on loopback or with TLS.
      getSelection().selectAllChildren(code);
      setText(button, document.execCommand("copy") ? "Copied" : "Selected");
    }
    setTimeout(() => setText(button, "Copy"), 2000);
  }
  return h("span", { class: "copyable" }, code, button, punctuation);
}

function findingRow(finding, open) {
  const check = checks.get(finding.id);
  const facts = [
    ["Evidence", finding.evidence.map((line) => h("p", {}, printable(line)))],
    ["Since", [finding.since && dateTime(finding.since)]],
    ["Impact", withCode(finding.impact)],
    ["Fix", withCode(finding.fix, copyable)],
    ["Method", withCode(check?.measured ?? "")],
  ].filter(([, parts]) => parts.some(Boolean));
  return h("li", { "data-outcome": finding.outcome }, h("details", { id: `finding-${finding.id}`, open },
    h("summary", {}, outcomeTag(finding.outcome), h("b", {}, finding.id), h("span", { class: "question" }, ...withCode(finding.question)), h("small", {}, `${finding.severity} severity`)),
    h("dl", {}, ...facts.flatMap(([name, parts]) => [h("dt", {}, name), h("dd", {}, ...parts)])),
    isQuestion(finding) ? h("button", { type: "button", class: "answer", "aria-haspopup": "dialog", onclick: () => openDialog(finding) }, "Answer") : null));
}

function drawFindings() {
  if (!report) return;
  const filter = byId("findings-outcome").value, search = byId("findings-search").value.trim().toLowerCase();
  const passesFilter = { all: () => true, problems: isProblem, questions: isQuestion }[filter] ?? ((finding) => finding.outcome === filter);
  const shown = report.findings.filter((finding) => passesFilter(finding) && [finding.id, finding.question, ...finding.evidence].join(" ").toLowerCase().includes(search));
  byId("findings").replaceChildren(...shown.map((finding) => findingRow(finding, byId(`finding-${finding.id}`)?.open || finding.outcome === "fail")));
  setText(byId("findings-note"), `${shown.length} of ${report.findings.length} checks, worst first`);
  showNote(byId("findings-empty"), !shown.length && (filter === "problems" && !search ? "No check found a problem." : "No check matches the filter."));
}

function drawSummary() {
  const members = report.topology.members.length;
  setText(byId("review-note"), `${members - report.unanswered.length} of ${members} members answered at ${clock(report.at)}`);
  byId("review-counts").replaceChildren(...Object.keys(TONES).map((outcome) =>
    h("li", {}, h("strong", {}, report.findings.filter((finding) => finding.outcome === outcome).length), outcomeTag(outcome))));
  const byReason = Map.groupBy(report.unanswered, (member) => member.reason);
  byId("review-unanswered").replaceChildren(...[...byReason].map(([reason, missing]) =>
    h("li", { class: "callout" }, h("strong", {}, `The report has no facts from ${missing.map((member) => member.node).join(", ")}`), `Reason: ${printable(reason)}`)));
  const open = report.findings.filter((finding) => isQuestion(finding) && finding.outcome === "skipped").length;
  showNote(byId("review-questions"), open && `${open} open ${open === 1 ? "question" : "questions"}`);
}

function drawChanges() {
  setText(byId("review-changes-note"), report.compared_with ? `since ${dateTime(report.compared_with)}` : "");
  showNote(byId("review-changes-empty"), !report.changes.length && (report.compared_with ? "No outcome has changed." : "There is no earlier review to compare with."));
  // One missing member can skip dozens of checks, so those changes come last.
  const rank = (change) => ["fail", "issues", "pass", "skipped"].indexOf(change.to);
  const groups = Map.groupBy(report.changes.toSorted((a, b) => rank(a) - rank(b)), ({ from, to }) => `${from} ${to}`);
  byId("review-changes").replaceChildren(...[...groups.values()].map((changes) => h("li", {},
    h("p", {}, outcomeTag(changes[0].from), " to ", outcomeTag(changes[0].to)),
    ...changes.map(({ id }) => h("button", { type: "button", class: "key-name", onclick: () => reveal(id) }, id)))));
}

function setFilter(name) {
  byId("findings-outcome").value = name;
  byId("findings-search").value = "";
  drawFindings();
}

/** Expands and focuses the finding `id`. Clears a filter that hides it. */
function reveal(id) {
  if (!report?.findings.some((finding) => finding.id === id)) return;
  if (!byId(`finding-${id}`)) setFilter("all");
  const details = byId(`finding-${id}`);
  details.open = true;
  details.firstElementChild.focus();
  details.scrollIntoView({ block: "center" });
}

async function runReview() {
  latestRun += 1;
  const run = latestRun;
  setText(byId("review-note"), "collecting facts from all members");
  try {
    checks ??= new Map((await request("/v1/review/checks")).checks.map((check) => [check.id, check]));
    const replies = await Promise.all([request("/v1/review"), request("/v1/review/answers")]);
    if (run !== latestRun) return;
    [report, { answers }] = replies;
    showNote(byId("review-error"), null);
    byId("findings-panel").hidden = byId("review-changes-panel").hidden = false;
    drawSummary();
    drawFindings();
    drawChanges();
  } catch (error) {
    if (run !== latestRun) return;
    showNote(byId("review-error"), `The review did not run: ${error.message}`);
    setText(byId("review-note"), report ? `showing the earlier review of ${clock(report.at)}` : "");
  }
}

function openDialog(finding) {
  // Reopening the same question keeps the input, because the user may have left to set the token.
  if (answering !== finding.id) {
    const earlier = answers.find((answer) => answer.id === finding.id);
    form.reset();
    if (earlier) form.elements.yes.value = String(earlier.yes);
    form.elements.note.value = earlier?.note ?? "";
    form.elements.author.value = rememberedAuthor();
  }
  answering = finding.id;
  setText(byId("h-answer"), `Answer ${finding.id}`);
  byId("answer-question").replaceChildren(...withCode(finding.question));
  showNote(byId("answer-error"), null);
  dialog.showModal();
}

function explainSaveError(error) {
  if (error.status === 401) return "Answering needs the access token. Cancel, set it with the Token button, and answer again. Your input is kept.";
  if (error instanceof ApiError && error.problem.outcome === "not_done") return `Not saved: ${error.message}`;
  return `The answer may have been saved, and saving it again is safe: ${error.message}`;
}

async function saveAnswer(event) {
  event.preventDefault();
  const { yes, note, author, days, save } = form.elements, id = answering;
  const body = JSON.stringify({ yes: yes.value === "true", note: note.value, author: author.value, days: days.valueAsNumber });
  setText(save, "Saving");
  try {
    await request(`/v1/review/answers/${id}`, { method: "PUT", headers: { "content-type": "application/json" }, body });
  } catch (error) {
    showNote(byId("answer-error"), explainSaveError(error));
    return;
  } finally {
    setText(save, "Save");
  }
  rememberAuthor(author.value);
  if (answering === id) { answering = null; dialog.close(); }
  await runReview();
  reveal(id);
}

function startReview() {
  whenShown("review", async () => {
    if (!isOpen || !report) { isOpen = true; await runReview(); }
    reveal(restOfAddress().toUpperCase());
  });
  whenHidden("review", () => { isOpen = false; });
  byId("review-questions").addEventListener("click", () => setFilter("questions"));
  byId("review-run").addEventListener("click", runReview);
  byId("findings-form").addEventListener("input", drawFindings);
  byId("findings-form").addEventListener("submit", (event) => event.preventDefault());
  byId("answer-cancel").addEventListener("click", () => dialog.close());
  form.addEventListener("submit", saveAnswer);
}

startReview();
