// The dialogs that add, edit and delete a row. Each change is a compare-and-set, so repeating it is safe.

import { confirmAction, explain, isNotDone } from "./actions.js";
import { request, requestText } from "./api.js";
import { count, duration, shorten } from "./cells.js";
import { byId, showNote } from "./draw.js";
import { compact, indent, members, valueAt } from "./table-json.js";

const REPLY_WITHIN_MS = 30000, CONFLICT_CHARS = 2000, KEY_CHARS = 80;
const dialog = byId("row-dialog"), box = byId("row-text"), save = byId("row-save"), overwrite = byId("row-overwrite");
// Whether an earlier attempt of this edit has an unknown outcome.
let mayBeSaved = false;
const showFailure = (text) => showNote(byId("row-error"), mayBeSaved ? `${text} (An earlier attempt may have been saved.)` : text);

export const tablePath = (name) => `/v1/tables/${encodeURIComponent(name)}`;

/** Returns the key of the row `text` as JSON. */
export function keyOf(table, text) {
  const values = table.key.map((field) => valueAt(text, field) ?? "null");
  return values.length === 1 ? values[0] : `[${values}]`;
}

/** Only a row without white space is indented for editing, because saving can then restore its text. */
const isIndented = (row) => !row || compact(row.text) === row.text;

/** Returns the text to store. Throws if it cannot replace `edited`. */
function draft(table, edited) {
  try { JSON.parse(box.value); } catch (error) { throw new Error(`the row is not valid JSON (${error.message})`); }
  // With another key, the write would address another row and leave this one as it is.
  if (edited && keyOf(table, box.value) !== keyOf(table, edited.text)) throw new Error("the key of a row cannot change. Add a new row, and delete this one");
  return isIndented(edited) ? compact(box.value) : box.value;
}

async function readRow(table, key) {
  const absent = (error) => { if (error.problem?.code !== "absent") throw error; };
  const reply = await requestText(`${tablePath(table.name)}/row?${new URLSearchParams({ key_json: key })}`).catch(absent);
  return reply && { text: members(reply).get("row"), revision: JSON.parse(reply).revision };
}

/** Writes `text` if the row is still `base`. Returns the new revision, or else the current row. */
async function put(table, text, base, version) {
  const options = new URLSearchParams({ ...(base ? { if_revision: base.revision } : { if_absent: true }), version });
  try {
    return await request(`${tablePath(table.name)}/row?${options}`, { method: "PUT", headers: { "content-type": "application/json" }, body: text, signal: AbortSignal.timeout(REPLY_WITHIN_MS) });
  } catch (error) {
    if (error.problem?.code !== "version_mismatch") throw error;
    return { current: await readRow(table, keyOf(table, text)).catch(() => { throw error; }) };
  }
}

function showConflict(base, current) {
  showFailure(`Not saved: ${!current ? "the row was deleted or has expired." : base ? "another write has changed the row. It is now:" : "a row with this key exists:"}`);
  showNote(byId("row-current"), current && shorten(indent(current.text), CONFLICT_CHARS));
  showNote(overwrite, current ? "Replace it" : "Add it again");
  save.hidden = true;
  box.focus();
}

function clearConflict() {
  for (const id of ["row-error", "row-current", "row-overwrite"]) showNote(byId(id), "");
  save.hidden = false;
}

async function submit(edit, base) {
  const { table, row, done } = edit;
  clearConflict();
  let text;
  try { text = draft(table, row); } catch (error) { return showFailure(`Not saved: ${error.message}.`); }
  const key = keyOf(table, text);
  save.disabled = true;
  try {
    // The text has the schema of the edited row. With another version, programs would skip its upgrades.
    const { revision, current } = await put(table, text, base, (row ?? table).version);
    // An earlier attempt with an unknown outcome may have written the text, so this case is not a conflict.
    if (revision || (current && compact(current.text) === compact(text))) {
      dialog.close();
      return done(`Row ${shorten(key, KEY_CHARS)} ${revision ? `was saved at revision ${count(revision)}` : "already has this text"}.`);
    }
    showConflict(base, current);
    // The conflict says nothing about a row with another key.
    overwrite.onclick = () => submit(edit, hasKey(table, key) ? current : row);
  } catch (error) {
    showFailure(explain(error));
    mayBeSaved ||= !isNotDone(error);
  } finally {
    save.disabled = false;
  }
  if (!dialog.open) dialog.showModal();
}

function hasKey(table, key) {
  try { return keyOf(table, box.value) === key; } catch { return false; }
}

/** Returns a row that has the fields of the key. */
function template(table) {
  const row = Object.create(null);
  for (const path of table.key) {
    const names = path.split("."), last = names.pop();
    names.reduce((object, name) => (object[name] ||= Object.create(null)), row)[last] = "";
  }
  return JSON.stringify(row, null, 2);
}

/** Edits `row`, or adds a row if it is null. Calls `done(result)` when the row is saved. */
export function editRow(table, row, done) {
  // The reply to a pending write belongs to the form as it is.
  if (save.disabled) return dialog.showModal();
  mayBeSaved = false;
  clearConflict();
  showNote(byId("h-row"), row ? `Edit row ${shorten(keyOf(table, row.text), KEY_CHARS)}` : `New row in ${table.name}`);
  const remarks = [row && row.version !== table.version && `The row keeps its schema version ${row.version}.`, row?.expires_in_ms && `It still expires in ${duration(row.expires_in_ms)}.`];
  showNote(byId("row-remark"), remarks.filter(Boolean).join(" "));
  box.value = !row ? template(table) : isIndented(row) ? indent(row.text) : row.text;
  byId("row-form").onsubmit = (event) => { event.preventDefault(); submit({ table, row, done }, row); };
  byId("row-close").onclick = () => dialog.close();
  dialog.showModal();
  box.setSelectionRange(0, 0);
}

export function deleteRow(table, row, done) {
  const key = keyOf(table, row.text);
  confirmAction({
    title: `Delete row ${shorten(key, KEY_CHARS)} of ${table.name}?`,
    text: "This cannot be undone. If the row changes first, it is not deleted.",
    label: "Yes, delete",
    dangerous: true,
    build: () => ["/v1/tables-txn", `{"operations":[{"table":${JSON.stringify(table.name)},"delete":${key},"if_revision":${row.revision}}]}`],
    done: () => done(`Row ${shorten(key, KEY_CHARS)} was deleted.`),
  });
}
