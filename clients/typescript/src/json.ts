// JSON with exact 64-bit integers. `JSON.parse` would round them, and `JSON.stringify` refuses a bigint.

// A pattern for a whole string would overflow the stack on millions of escapes.
const ESCAPE_QUOTE_OR_NUMBER = /\\.|"|-?\d[\d.eE+-]*/g;

/** Parses JSON. An integer that a `number` cannot hold exactly becomes a `bigint`. */
// biome-ignore lint/suspicious/noExplicitAny: like `JSON.parse`, the caller states the type.
export function parse(text: string): any {
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  const marker = newMarker();
  let isInString = false;
  const marked = text.replace(ESCAPE_QUOTE_OR_NUMBER, (token) => {
    if (token === '"') isInString = !isInString;
    const isLarge = !isInString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
    return isLarge ? `"${marker}${token}"` : token;
  });
  return JSON.parse(marked, (_, value) =>
    typeof value === "string" && value.startsWith(marker) ? BigInt(value.slice(marker.length)) : value,
  );
}

/** Serializes JSON, and writes a `bigint` as a number. Refuses `NaN` and infinities, which would become `null`. */
export function stringify(value: unknown): string {
  const marker = newMarker();
  const marked = JSON.stringify(value, (key, it) => {
    if (typeof it === "number" && !Number.isFinite(it)) throw new TypeError(`"${key}" is ${it}, which JSON cannot hold`);
    return typeof it === "bigint" ? `${marker}${it}` : it;
  });
  return marked.includes(marker) ? marked.replace(new RegExp(`"${marker}(-?\\d+)"`, "g"), "$1") : marked;
}

/** Returns a new random prefix, so that no string of the document is mistaken for an integer. */
function newMarker(): string {
  return `int${Math.random().toString(36).slice(2)}${Math.random().toString(36).slice(2)}:`;
}
