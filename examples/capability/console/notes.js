// The page of notes. The imported modules belong to the console.

import { request } from "./api.js";
import { cell, drawTable } from "./cells.js";
import { byId } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

function draw({ notes }) {
  const rows = Object.entries(notes);
  byId("notes-empty").hidden = rows.length > 0;
  drawTable(byId("notes"), rows, ([title]) => title, ([title, text]) => [cell("Title", title), cell("Text", text)]);
}

whenShown("notes", poller({ page: "notes", note: byId("notes-age"), load: () => request("/v1/notes"), draw }));
