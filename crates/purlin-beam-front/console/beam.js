// The BEAM page: the Erlang and Elixir nodes of this node.

import { request } from "./api.js";
import { drawTexts } from "./cells.js";
import { byId, setText } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

function draw({ name, relay, nodes }) {
  byId("beam-empty").hidden = nodes.length > 0;
  byId("beam-nodes").hidden = nodes.length === 0;
  setText(byId("beam-self"), name ? `This node is ${name}${relay ? ", the relay of topics and groups" : ""}.` : "");
  drawTexts(byId("beam-nodes"), nodes, (node) => node.name,
    (node) => [node.name, node.connected ? "connected" : "unreachable", node.release ?? "–", node.error ?? ""],
    1, (node) => !node.connected);
}

whenShown("beam", poller({ page: "beam", note: byId("beam-note"), load: () => request("/v1/beam/nodes"), draw }));
