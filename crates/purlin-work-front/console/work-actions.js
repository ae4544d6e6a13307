// The buttons that retry, cancel and delete jobs.

import { confirmAction } from "./actions.js";
import { button, plural } from "./cells.js";
import { hasEnded } from "./work.js";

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
