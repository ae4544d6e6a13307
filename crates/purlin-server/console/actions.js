// The dialog that confirms and sends a change.

import { request } from "./api.js";
import { el } from "./cells.js";
import { byId, h, showNote } from "./draw.js";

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
