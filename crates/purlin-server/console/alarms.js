// Shows the alarms of /v1/alarms at the top of the overview.

import { byId, h, reconcile, setText } from "./draw.js";

const LEVELS = { error: "Error", warning: "Warning" };

export function showAlarms({ alarms }) {
  reconcile(byId("alarms"), alarms, (alarm) => `${alarm.code}/${alarm.node ?? ""}/${alarm.text.replace(/\d+/g, "")}`,
    () => h("li", { class: "callout" }, h("strong"), " ", h("span")),
    (row, alarm) => {
      row.dataset.severity = alarm.severity;
      setText(row.children[0], `${LEVELS[alarm.severity] ?? alarm.severity}${alarm.node ? ` on ${alarm.node}` : ""}`);
      setText(row.children[1], alarm.text);
    });
}
