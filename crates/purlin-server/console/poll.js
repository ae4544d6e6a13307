// Reloads a panel at intervals while its page is visible.

import { clock, printable, setText } from "./draw.js";
import { isShown } from "./pages.js";

/**
 * Returns a function that loads and draws now, and then every `intervalMs()`. `note` shows the age of the data,
 * or the error. Only the latest call draws, so a slow reply cannot replace a newer one.
 */
export function poller({ page, note, load, draw, intervalMs = () => 2000 }) {
  let timer = null, latest = 0, loadedAt = null, loadedFor = null;
  async function refresh() {
    const call = ++latest;
    clearTimeout(timer);
    if (!isShown(page) || document.hidden) return;
    try {
      const data = await load();
      if (call !== latest) return;
      [loadedAt, loadedFor] = [Date.now(), location.hash];
      note.className = "quiet";
      setText(note, `updated at ${clock(loadedAt)}`);
      draw(data);
    } catch (error) {
      if (call !== latest) return;
      // The node was compiled without this panel's capability.
      if (error.problem?.code === "no_such_route") {
        note.closest("section").hidden = true;
        return;
      }
      note.className = "bad";
      setText(note, printable(`${loadedFor === location.hash ? `not updated since ${clock(loadedAt)}` : "not loaded"}: ${error.message}`));
    }
    timer = setTimeout(refresh, intervalMs());
  }
  document.addEventListener("visibilitychange", refresh);
  return refresh;
}
