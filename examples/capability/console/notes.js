// The page of notes. The imported modules belong to the console.

import { request } from "./api.js";
import { drawTable, el } from "./cells.js";
import { byId } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

function draw({ notes }) {
  const rows = Object.entries(notes);
  byId("notes-empty").hidden = rows.length > 0;
  drawTable(byId("notes"), rows, ([title]) => title, ([title, text]) => [title, text].map((it) => el("td", { class: "wide" }, it)));
}

whenShown("notes", poller({ page: "notes", note: byId("notes-age"), load: () => request("/v1/notes"), draw }));
