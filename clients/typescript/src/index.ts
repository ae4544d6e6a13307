export { Client } from "./api.js";
export * from "./models.js";
export { NotDone, OutcomeUnknown, PurlinError, segment } from "./runtime.js";
export type { ClientOptions, Event, Gap, Request, Stream, Value } from "./runtime.js";
