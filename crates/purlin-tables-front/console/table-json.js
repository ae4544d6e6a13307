// Splits and formats valid JSON as text. JSON.parse would turn 1.10 into 1.1, and round long numbers.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]|[^\s{}[\]:,"]+/g;
const INDENTS_MAX = 12;
const opens = (token) => token === "{" || token === "[", closes = (token) => token === "}" || token === "]";

/** Returns the text of each element of an array, or of each name and each value of an object in turn. */
export function elements(json) {
  const found = [];
  let depth = 0, start = 0;
  for (const { 0: token, index } of json.matchAll(TOKEN)) {
    if (closes(token)) depth -= 1;
    else if (depth === 1) start = index;
    if (opens(token)) depth += 1;
    else if (depth === 1 && token !== ":" && token !== ",") found.push(json.slice(start, index + token.length));
  }
  return found;
}

/** Maps the names of an object to the text of their values. Anything else has no members. */
export function members(json) {
  const parts = json?.trimStart().startsWith("{") ? elements(json) : [];
  return new Map(parts.flatMap((part, at) => (at % 2 ? [] : [[JSON.parse(part), parts[at + 1]]])));
}

/** Returns the text of the value at a path such as `address.city`, if the row has it. As on the server, a field with the whole name wins. */
export function valueAt(json, path) {
  const fields = members(json), [first, ...rest] = path.split(".");
  return fields.get(path) ?? (rest.length ? valueAt(fields.get(first), rest.join(".")) : undefined);
}

export const compact = (json) => json.match(TOKEN).join("");

export function indent(json) {
  let depth = 0;
  const line = (change) => {
    depth += change;
    return `\n${"  ".repeat(Math.min(depth, INDENTS_MAX))}`;
  };
  return json.match(TOKEN).map((token, at, all) => {
    if (opens(token)) return closes(all[at + 1]) ? token : token + line(1);
    if (closes(token)) return opens(all[at - 1]) ? token : line(-1) + token;
    return token === "," ? token + line(0) : token === ":" ? ": " : token;
  }).join("");
}
