// The API client: the token, JSON requests, and event streams that reconnect automatically.

const KEY = "purlin-token";
// The root of the API. It has a path prefix if the API is mounted in another service.
const BASE = new URL("..", import.meta.url).href.slice(0, -1);

/** Moves `#token=...` from the address bar into this tab's storage, so that a copied URL does not leak it. */
export function adoptToken() {
  const found = new URLSearchParams(location.hash.slice(1)).get("token");
  if (found) {
    keepToken(found);
    history.replaceState(null, "", location.pathname + location.search);
  }
}
let memory = null; // for browsers that refuse storage
export function token() {
  try { return sessionStorage.getItem(KEY) ?? memory; } catch { return memory; }
}
export function keepToken(text) {
  memory = text;
  try { text ? sessionStorage.setItem(KEY, text) : sessionStorage.removeItem(KEY); } catch { /* kept in memory */ }
}

function headers(more = {}) {
  const secret = token();
  return secret ? { ...more, authorization: `Bearer ${secret}` } : more;
}

/** An error response, with its problem document if it has one. */
export class ApiError extends Error {
  constructor(problem, status) {
    super(problem.detail ?? problem.title ?? `HTTP ${status}`);
    this.problem = problem;
    this.status = status;
  }
}

/** Fetches a raw value as text. */
export async function requestText(path) {
  const response = await fetch(BASE + keepDots(path), { headers: headers(), cache: "no-store" });
  const text = await response.text();
  if (response.ok) return text;
  let problem = {};
  try { problem = JSON.parse(text); } catch { /* not a problem document */ }
  throw new ApiError(problem, response.status);
}

export async function request(path, init = {}) {
  const response = await fetch(BASE + keepDots(path), { ...init, headers: headers(init.headers), cache: "no-store" });
  const text = await response.text();
  let body = {};
  try { body = text ? JSON.parse(text) : {}; } catch { body = { detail: text.slice(0, 200) }; }
  if (!response.ok) throw new ApiError(body, response.status);
  return body;
}

/** Escapes the path segments `.` and `..`, which the browser would remove. */
function keepDots(address) {
  const [path, ...query] = address.split("?");
  const kept = path.split("/").map((name) => (name === "." || name === ".." ? `%FF${name}` : name)).join("/");
  return [kept, ...query].join("?");
}

/** A topic or pattern as path segments: slashes stay, everything else is escaped. */
export const segments = (text) => text.split("/").map(encodeURIComponent).join("/");

const FIRST_WAIT_MS = 300, LONGEST_WAIT_MS = 5000, IDLE_TIMEOUT_MS = 20000;

// All streams of this tab share one connection: over HTTP/1.1 a browser opens at most six to a host, over
// all of its tabs. While the tab is hidden there is none.
const followers = new Set();
let controller = null, wake = null, running = false, again = false, wait = FIRST_WAIT_MS;

/**
 * Follows an event stream until `stop()`; reconnects with growing, jittered waits and resumes after
 * the last event id. `on.event(name, data, id)`, `on.open()`, `on.lost(error, waitMs)`, `on.received()`;
 * `on.missed()` when a stream without ids reconnects, so that events may be missing.
 */
export function follow(path, on) {
  const follower = { path: keepDots(path), on, lastId: null, isOpen: false, wasOpen: false };
  followers.add(follower);
  reopen();
  if (!running) run();
  return {
    stop() { if (followers.delete(follower)) reopen(); },
    retry() { wait = FIRST_WAIT_MS; wake?.(); },
  };
}

/** Reconnects with the current set of streams. */
function reopen() {
  again = true;
  controller?.abort();
  wake?.();
}
document.addEventListener("visibilitychange", reopen);

const pauseFor = (ms) => new Promise((resume) => {
  const timer = ms === null ? null : setTimeout(resume, ms);
  wake = () => { clearTimeout(timer); resume(); };
});

async function run() {
  running = true;
  while (followers.size) {
    if (document.hidden) { await pauseFor(null); continue; }
    // Streams that are started or stopped together cost one connection.
    await new Promise((resume) => setTimeout(resume, 0));
    again = false;
    const opened = [...followers];
    let problem = null;
    try { await connect(opened); } catch (error) { problem = error; }
    for (const follower of opened) follower.isOpen = false;
    if (again) continue;
    const pause = wait * (0.75 + Math.random() / 2);
    for (const follower of opened) if (followers.has(follower)) follower.on.lost?.(problem, pause);
    // Retry client errors (no token, invalid pattern) at the longest interval.
    wait = problem instanceof ApiError && problem.status < 500 ? LONGEST_WAIT_MS : Math.min(wait * 1.8, LONGEST_WAIT_MS);
    await pauseFor(pause);
  }
  running = false;
}

async function connect(opened) {
  const mine = new AbortController();
  controller = mine;
  const open = opened.map(({ path, lastId }) => `open=${encodeURIComponent(lastId ? `${path}#${lastId}` : path)}`).join("&");
  let idleTimer = null;
  const received = () => {
    clearTimeout(idleTimer);
    idleTimer = setTimeout(() => mine.abort(new Error("the node stopped sending")), IDLE_TIMEOUT_MS);
    for (const follower of opened) follower.on.received?.();
  };
  idleTimer = setTimeout(() => mine.abort(new Error("the node does not answer")), IDLE_TIMEOUT_MS);
  try {
    const response = await fetch(`${BASE}/v1/streams?${open}`, { headers: headers({ accept: "text/event-stream" }), cache: "no-store", signal: mine.signal });
    if (!response.ok) {
      let problem = {};
      try { problem = await response.json(); } catch { /* not a problem document */ }
      throw new ApiError(problem, response.status);
    }
    received();
    wait = FIRST_WAIT_MS;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return;
      received();
      rest += value;
      for (let at = rest.indexOf("\n\n"); at >= 0; at = rest.indexOf("\n\n")) {
        dispatch(opened, rest.slice(0, at));
        rest = rest.slice(at + 2);
      }
    }
  } finally {
    clearTimeout(idleTimer);
  }
}

/** Parses an event named `N/NAME` and delivers it to stream N. An event without a number goes to all streams. */
function dispatch(opened, block) {
  let name = "message", data = "", id = null;
  for (const line of block.split("\n")) {
    if (line.startsWith("data: ")) data += line.slice(6);
    else if (line.startsWith("event: ")) name = line.slice(7);
    else if (line.startsWith("id: ")) id = line.slice(4);
  }
  if (!data) return;
  const [, number, own] = name.match(/^(\d+)\/(.*)$/s) ?? [null, null, name];
  for (const follower of number === null ? opened : [opened[number]]) {
    if (followers.has(follower)) deliver(follower, own, JSON.parse(data), id);
  }
}

function deliver(follower, name, data, id) {
  if (name === "refused") {
    follower.on.lost?.(new ApiError(data.problem, data.status), LONGEST_WAIT_MS);
    setTimeout(() => { if (followers.has(follower)) reopen(); }, LONGEST_WAIT_MS);
    return;
  }
  if (!follower.isOpen) {
    follower.isOpen = true;
    follower.on.open?.();
    if (follower.wasOpen && !follower.lastId) follower.on.missed?.();
    follower.wasOpen = true;
  }
  if (id) follower.lastId = id;
  follower.on.event(name, data, id);
  if (name === "end") {
    follower.isOpen = false;
    setTimeout(() => { if (followers.has(follower) && !follower.isOpen) reopen(); }, FIRST_WAIT_MS);
  }
}
