// The audit of one pipeline: the verdict, the holes, and what each acknowledgement means.

import { count, dateTime, drawTable, el, patch, plural, small } from "./cells.js";
import { byId, tag } from "./draw.js";
import { connector } from "./pipeline-graph.js";

const VERDICTS = {
  no_hole: ["alive", "No hole.", "Each message that the source has passed is done, filtered or dead."],
  holes: ["down", "Messages are missing.", "The source has passed positions that no sink and no dead letter has."],
  unproven: ["suspect", "Unproven.", "No hole is known, but the ledger cannot exclude one."],
};

function holeItem({ first, last, size, cause, found_at_ms: foundAt }, { notation }) {
  const range = first === null ? (size === null ? "an unknown number" : plural(size, "message")) : `${notation === "byte" ? "bytes " : ""}${first} to ${last}`;
  return el("li", {}, tag("down", range), el("small", { class: "bad" }, cause), small(`found ${dateTime(foundAt)}`));
}

function partitionCells(partition) {
  const { name, numbering, notation, verdict, counts, start, settled_before: end, holes, earlier_holes: earlier } = partition;
  const positions = numbering === "unnumbered" ? "no positions, only counts" : start !== null && `${notation === "byte" ? "bytes" : "positions"} from ${start}, before ${end}`;
  return [
    el("td", { class: "wide" }, el("code", {}, name), positions && small(positions)),
    ...["read", "done", "filtered", "dead", "repeated"].map((result) => el("td", { class: "num", "data-label": result }, count(counts[result]))),
    el("td", { class: "wide" }, holes.length ? el("ul", {}, ...holes.map((hole) => holeItem(hole, partition))) : verdict === "no_hole" ? tag("alive", "none") : tag("suspect", "unproven"),
      earlier && small(`${plural(earlier, "hole")} before this interval`)),
  ];
}

export function drawAudit({ verdict, doubts, replayed, partitions, source, sinks }) {
  const [tone, title, text] = VERDICTS[verdict] ?? VERDICTS.unproven;
  patch(byId("ledger-verdict"), [el("div", { class: "callout", "data-tone": tone }, el("p", {}, el("strong", {}, title), " ", text), ...doubts.map((doubt) => el("p", {}, `Not proven, because ${doubt}.`)),
    replayed > 0 && el("p", {}, `Replayed since the start of the ledger: ${plural(replayed, "dead letter")}.`))]);
  drawTable(byId("ledger-partitions"), partitions, ({ name }) => name, partitionCells);
  const meaning = (label, end) => el("div", {}, el("dt", {}, `Acknowledgement of ${label}`), el("dd", {}, end.acknowledgement, small(connector(end))));
  patch(byId("ledger-acknowledgements"), [meaning("the source", source), ...sinks.map((sink) => meaning(`the sink ${sink.name}`, sink.connector))]);
}
