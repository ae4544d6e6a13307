// @ts-check
// Serves a workflow of three steps to Restate, for `bench/src/peers/restate.rs`.
//
// Its `ready` line is its URL. `bench/src/deployment.rs` describes the line protocol.

import { createServer } from "node:http2";

import { createEndpointHandler, service, workflow } from "@restatedev/restate-sdk";

/**
 * @param {import("@restatedev/restate-sdk").Context} context
 * @param {number} number
 */
async function run(context, number) {
  for (let step = 0; step < 3; step += 1) {
    number = await context.run("add", () => number + 1);
  }
  return number;
}

const services = [
  workflow({ name: "workflow", handlers: { run } }),
  service({ name: "service", handlers: { run } }),
];
const server = createServer(createEndpointHandler({ services }));
server.listen(0, "127.0.0.1", () => {
  const { port } = /** @type {import("node:net").AddressInfo} */ (server.address());
  console.log(`ready http://127.0.0.1:${port}`);
});
process.stdin.on("end", () => process.exit(0)).resume();
