// Remembers the name with which the user signs changes.

const KEY = "purlin-who";

export function rememberAuthor(name) { try { localStorage.setItem(KEY, name); } catch { /* the user types it again */ } }
export function rememberedAuthor() { try { return localStorage.getItem(KEY) ?? ""; } catch { return ""; } }
