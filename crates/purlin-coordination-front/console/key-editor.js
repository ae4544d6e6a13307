// The dialogs that create, edit and delete a key. Each change is a compare-and-set, so repeating it is safe.

import { confirmAction, explain, isNotDone } from "./actions.js";
import { request } from "./api.js";
import { byId, printable, showNote, span } from "./draw.js";
import { bytesOf, describeValue, fromBase64, toBase64 } from "./key-value.js";

const TTL_MS_MIN = 100, REPLY_WITHIN_MS = 30000, CONFLICT_CHARS = 2000;
const dialog = byId("edit-dialog"), form = byId("edit-form"), keyBox = byId("edit-key"), valueBox = byId("edit-value"), encodingBox = byId("edit-encoding");
const save = byId("edit-save"), overwrite = byId("edit-overwrite");
// Whether an earlier attempt of this edit has an unknown outcome.
let mayBeSaved = false;
const showFailure = (text) => showNote(byId("edit-error"), mayBeSaved ? `${text} (An earlier attempt may have been saved.)` : text);

/** A key that is deleted and created again repeats its versions, so the revision of its last write is compared too. */
const unchanged = (key, entry) => [{ key, version: entry?.version ?? 0 }, { key, modified: entry?.modified ?? 0 }];
// biome-ignore lint/suspicious/noThenProperty: the API names this field.
const transaction = (key, entry, operation) => JSON.stringify({ if: unchanged(key, entry), then: [operation], else: [{ get: key }] });

/** Returns the bytes in the form. Throws if they are not valid in `encoding`. */
function draft(encoding = encodingBox.value) {
  if (encoding === "text") return new TextEncoder().encode(valueBox.value);
  try { return fromBase64(valueBox.value); } catch { throw new Error("the value is not valid base64"); }
}

/** Returns the text of `bytes`, or null if a text field would alter them: it turns each carriage return into a line feed. */
function editableText(bytes) {
  try {
    return bytes.includes(13) ? null : new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch { return null; }
}

function fill(bytes, encoding) {
  const text = encoding === "text" ? editableText(bytes) : null;
  encodingBox.value = encodingBox.dataset.applied = text === null ? "base64" : "text";
  valueBox.value = text ?? toBase64(bytes);
  showNote(byId("edit-remark"), encoding === "text" && text === null && "Shown in base64, because a text field would alter these bytes.");
}

encodingBox.addEventListener("change", () => {
  try {
    fill(draft(encodingBox.dataset.applied), encodingBox.value);
    showNote(byId("edit-error"), "");
  } catch (error) {
    encodingBox.value = encodingBox.dataset.applied;
    showNote(byId("edit-error"), `Cannot convert: ${error.message}.`);
  }
});

/** Notes the time at which `entry` expires, because a write without a time to live would make the key permanent. */
export const withDeadline = (entry) => entry && { ...entry, deadline: entry.expires_in_ms === null ? null : performance.now() + entry.expires_in_ms };

function put(key, base, value) {
  const ttl = base?.deadline ? Math.max(TTL_MS_MIN, Math.round(base.deadline - performance.now())) : undefined;
  const body = transaction(key, base, { put: { key, value_base64: value, ttl_ms: ttl, lease: base?.lease ?? undefined } });
  return request("/v1/kv-txn", { method: "POST", headers: { "content-type": "application/json" }, body, signal: AbortSignal.timeout(REPLY_WITHIN_MS) });
}

function showConflict(base, current) {
  const what = !current ? "the key was deleted or has expired" : base ? `another write has changed the key, which now has version ${current.version}` : "this key already exists";
  showFailure(`Not saved: ${what}.`);
  const [text, remark] = current ? describeValue(current, CONFLICT_CHARS) : [];
  showNote(byId("edit-current"), text);
  showNote(byId("edit-current-remark"), current && (remark || "Its current value:"));
  showNote(overwrite, current ? `Replace version ${current.version}` : "Create it again");
  save.hidden = true;
}

function clearConflict() {
  for (const id of ["edit-error", "edit-current", "edit-current-remark", "edit-overwrite"]) showNote(byId(id), "");
  save.hidden = false;
}

/** Writes the form's value if the key is still as in `base`. */
async function submit(key, base, done) {
  clearConflict();
  let value;
  try { value = toBase64(draft()); } catch (error) { return showNote(byId("edit-error"), `Not saved: ${error.message}.`); }
  save.disabled = true;
  try {
    const { succeeded, results: [result] } = await put(key, base, value), current = withDeadline(result.entry ?? null);
    // An earlier attempt with an unknown outcome may have written the value, so this case is not a conflict.
    if (succeeded || (current && toBase64(bytesOf(current)) === value)) {
      dialog.close();
      return done(key, succeeded ? `Saved as version ${result.version}.` : `The key already has this value, as version ${current.version}.`);
    }
    showConflict(base, current);
    overwrite.onclick = () => submit(key, current, done);
  } catch (error) {
    showFailure(explain(error));
    mayBeSaved ||= !isNotDone(error);
  } finally {
    save.disabled = false;
  }
  if (!dialog.open) dialog.showModal();
}

function open(key, entry, done) {
  // The reply to a pending write belongs to the form as it is.
  if (save.disabled) return dialog.showModal();
  mayBeSaved = false;
  clearConflict();
  showNote(byId("h-edit"), entry ? `Edit version ${entry.version}` : "New key");
  showNote(byId("edit-expiry"), entry?.lease ? `The key stays attached to lease ${entry.lease}.` : entry?.deadline && `The key still expires in ${span(entry.expires_in_ms)}.`);
  Object.assign(keyBox, { value: entry ? printable(key) : key, readOnly: Boolean(entry), oninput: clearConflict });
  fill(entry ? bytesOf(entry) : new Uint8Array(), "text");
  form.onsubmit = (event) => { event.preventDefault(); submit(entry ? key : keyBox.value, entry, done); };
  byId("edit-cancel").onclick = () => dialog.close();
  dialog.showModal();
  (entry ? valueBox : keyBox).focus();
}

/** Each of these opens a dialog, and calls `done(key, result)` when the outcome is known. */
export const createKey = (key, done) => open(key, null, done);
export const editKey = (entry, done) => open(entry.key, entry, done);

export function deleteKey(entry, done) {
  const { key, version } = entry;
  confirmAction({
    title: `Delete ${key}?`,
    text: `This deletes version ${version}, and cannot be undone. If the key changes first, it is not deleted.`,
    label: "Yes, delete",
    dangerous: true,
    build: () => ["/v1/kv-txn", transaction(key, entry, { delete: key })],
    done: ({ succeeded, results: [{ entry: current }] }) => done(key, succeeded ? "Deleted."
      : current ? `Not deleted: another write has changed the key, which now has version ${current.version}.` : "The key was already deleted or has expired."),
  });
}
