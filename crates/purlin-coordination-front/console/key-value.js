// Converts and formats values. The API sends `value` if the bytes are UTF-8, and otherwise `value_base64`.

import { count, el, plural } from "./cells.js";

const PREVIEW_CHARS = 100, DUMP_BYTES = 256, DUMP_WIDTH = 8;

export const fromBase64 = (text) => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
export const bytesOf = (entry) => (entry.value === null ? fromBase64(entry.value_base64) : new TextEncoder().encode(entry.value));

/** Builds a short form for a listing. A remark is not in `code`, so no value can look like one. */
export function previewValue(entry) {
  const remark = (text) => el("span", { class: "quiet" }, text), size = () => plural(bytesOf(entry).length, "byte");
  if (entry.value === null) return remark(`${size()}, not text`);
  if (!entry.value) return remark("empty");
  return el("span", {}, el("code", {}, entry.value.slice(0, PREVIEW_CHARS)), entry.value.length > PREVIEW_CHARS && remark(`… ${size()}`));
}

/** Returns the text or a hex dump of a value, and a remark if that is not simply the whole value. */
export function describeValue(entry, charsMax) {
  const bytes = bytesOf(entry), size = plural(bytes.length, "byte");
  if (entry.value === "") return ["", "The value is empty."];
  if (entry.value !== null) return [entry.value.slice(0, charsMax), entry.value.length > charsMax ? `Only the start of these ${size} is shown.` : ""];
  const hex = (number, digits) => number.toString(16).padStart(digits, "0"), lines = [];
  for (let at = 0; at < Math.min(bytes.length, DUMP_BYTES); at += DUMP_WIDTH) {
    lines.push(`${hex(at, 4)}  ${Array.from(bytes.subarray(at, at + DUMP_WIDTH), (byte) => hex(byte, 2)).join(" ")}`);
  }
  return [lines.join("\n"), `Not UTF-8 text: ${bytes.length > DUMP_BYTES ? `the first ${count(DUMP_BYTES)} of ` : ""}${size}, in hexadecimal.`];
}
