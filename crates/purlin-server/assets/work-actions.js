// The dialog that confirms and sends each change of jobs, workflows and queues, and the deletion of a key.

import { request } from "./api.js";
import { byId, h, showNote } from "./draw.js";
import { button, el, hasEnded, plural } from "./work.js";

const dialog = byId("action-dialog"), form = byId("action-form"), submit = byId("action-submit");
const newKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

export const field = (label, name, attributes = {}) => el("label", {}, label, h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes }));

/** Opens the dialog. On confirmation it posts `build(values)`, which is a path and a JSON text, and calls `done(reply)`. */
export function confirmAction({ title, text, label, fields = [], dangerous = false, build, done }) {
  showNote(byId("h-action"), title);
  showNote(byId("action-text"), text);
  showNote(byId("action-error"), "");
  showNote(submit, label);
  submit.className = dangerous ? "danger" : "";
  byId("action-fields").replaceChildren(...fields);
  // A repetition of the same request keeps its key, so that a signal or a retry is not applied twice.
  let key = newKey();
  form.oninput = () => { key = newKey(); };
  form.onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = true;
    try {
      const [path, body] = build(Object.fromEntries(new FormData(form)));
      const reply = await request(path, { method: "POST", headers: { "content-type": "application/json", "idempotency-key": key }, body });
      dialog.close();
      done(reply);
    } catch (error) {
      showNote(byId("action-error"), explain(error));
      if (!dialog.open) dialog.showModal();
    } finally {
      submit.disabled = false;
    }
  };
  byId("action-close").onclick = () => dialog.close();
  dialog.showModal();
}

export const isNotDone = (error) => (error.problem?.outcome ? error.problem.outcome === "not_done" : error.status < 500);

/** Says whether a failed request was not done or has an unknown outcome. */
export function explain(error) {
  if (error.status === 401) return "Not done: changes need the access token. Set it with the Token button at the top of the page.";
  return isNotDone(error) ? `Not done: ${error.message}` : `The outcome is unknown, so check the page before you repeat this: ${error.message}`;
}

const JOB_ACTIONS = [
  { label: "Retry", done: "Retried", allows: (state) => !["available", "running", "suspended"].includes(state), text: "A job becomes available now, even if it has completed or is scheduled for later. A parked workflow continues, and an ended workflow starts again from its first step." },
  { label: "Cancel", done: "Requested cancellation of", allows: (state) => !hasEnded(state), text: "A running job is stopped, and a workflow compensates its steps. Jobs that have ended do not change." },
  { label: "Delete", done: "Deleted", allows: hasEnded, text: "Jobs that have ended are removed with their results, and are not archived. This cannot be undone." },
];

/** Builds a button for each action that one of `states` allows. `target()` returns the selection and its description. */
export function jobButtons(states, target, done) {
  return JOB_ACTIONS.filter((action) => states.some(action.allows)).map((action) => button(action.label, () => {
    const [selection, description] = target(), verb = action.label.toLowerCase();
    const isNarrowed = verb === "retry" && !selection.ids && !selection.state;
    confirmAction({
      title: `${action.label} ${description}?`,
      text: isNarrowed ? "Only retrying, parked and discarded jobs run again. To retry others, filter by their state." : action.text,
      label: `Yes, ${verb}`,
      dangerous: verb !== "retry",
      build: () => [`/v1/jobs/${verb}`, JSON.stringify(selection)],
      done: ({ changed }) => done(`${action.done} ${plural(changed, "job")}.`, verb),
    });
  }));
}
