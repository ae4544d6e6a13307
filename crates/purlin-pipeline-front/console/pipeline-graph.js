// Draws the source, the steps and the sinks of a pipeline, with the rates between two reports.

import { count, el, plural, shorten, small, sum } from "./cells.js";
import { bytes, rate } from "./draw.js";

const TEXT_CHARS = 500;
/** An average over a longer pause between two reports would not be the current rate. */
const SAMPLE_AGE_MAX_MS = 15000;
let samples = new Map();

export const fault = (text) => text && el("small", { class: "bad" }, shorten(text, TEXT_CHARS));
export const connector = ({ kind, target }) => `${kind} ${target}`;
export const lagText = ({ lag_unit: unit }, lag) => (lag === null ? "–" : unit === "bytes" ? bytes(lag) : count(lag));
export const perSecond = (value) => (value === undefined ? "–" : `${rate(value)}/s`);

/** Adds `rates` to each pipeline. They are missing until two reports come from the same nodes. */
export function withRates(pipelines) {
  const earlier = samples, now = performance.now();
  samples = new Map();
  return pipelines.map((pipeline) => {
    const totals = { ...pipeline.counts, ...Object.fromEntries(pipeline.sinks.map(({ name, written }) => [`sink ${name}`, written])) };
    const nodes = String(pipeline.nodes.map(({ node }) => node)), before = earlier.get(pipeline.name);
    samples.set(pipeline.name, { now, nodes, totals });
    const isComparable = before?.nodes === nodes && now - before.now < SAMPLE_AGE_MAX_MS && totals.read >= before.totals.read;
    const rateOf = ([name, total]) => [name, (Math.max(total - (before.totals[name] ?? total), 0) * 1000) / (now - before.now)];
    return { ...pipeline, rates: isComparable ? Object.fromEntries(Object.entries(totals).map(rateOf)) : {} };
  });
}

const box = (tone, title, ...lines) => el("div", { class: "graph-box", "data-tone": tone }, small(title), ...lines);
const edge = (value) => el("div", { class: "graph-edge", "data-tone": value > 0 ? "active" : "left" }, perSecond(value));
const branch = (value, end) => el("div", { class: "graph-branch" }, edge(value), end);
const code = (text) => el("code", {}, shorten(text, TEXT_CHARS));

export function graph(pipeline) {
  const { source, steps, sinks, nodes, ledger, rates, state, dead_letters: letters } = pipeline;
  const healthy = nodes.length ? "alive" : "left", isSilent = nodes.some(({ partitions }) => partitions.some(({ silent }) => silent));
  const sourceTone = isSilent ? "down" : state === "connecting" ? "suspect" : healthy;
  const stepsTone = state === "halted" ? "down" : state === "paused" ? "suspect" : healthy;
  const sink = ({ name, connector: target, written, waiting, error }) => branch(rates[`sink ${name}`],
    box(error ? "down" : healthy, `Sink ${name}`, code(connector(target)), small(`${count(written)} written since the start · ${count(waiting)} waiting`), fault(error)));
  return [
    box(sourceTone, "Source", code(connector(source)), small(pipeline.lag === null ? "lag not reported" : `lag ${lagText(pipeline, pipeline.lag)}`), isSilent && fault("A partition is silent.")),
    edge(rates.read),
    box(stepsTone, "Steps", steps.length ? el("ol", { class: "graph-steps" }, ...steps.map((step) => el("li", {}, code(step)))) : el("span", {}, nodes.length ? "none" : "not known while it is stopped"),
      small(`${count(sum(nodes, (node) => node.in_flight))} in flight · ${ledger ? count(ledger.filtered) : "–"} filtered · ${plural(sum(nodes, (node) => node.failures), "failed attempt")}`)),
    el("div", { class: "graph-branches" }, ...sinks.map(sink), letters > 0 && branch(rates.dead, box("suspect", "Dead letters", el("span", {}, `${count(letters)} stored`)))),
  ];
}
