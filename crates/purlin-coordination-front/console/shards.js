// The shards page: each sharded store, and its shards with their leaders and moves.

import { request } from "./api.js";
import { drawTexts } from "./cells.js";
import { byId, setText } from "./draw.js";
import { whenShown } from "./pages.js";
import { poller } from "./poll.js";

const SHARDS_SHOWN = 256;
const count = (n) => (n === null ? "–" : n.toLocaleString("en"));

function state({ state, next_count, copied_keys, failure }) {
  if (next_count !== null) return `resharding to ${next_count}, ${count(copied_keys)} keys copied`;
  return failure ? `${state}; the re-shard failed: ${failure}` : state;
}

function draw({ stores }) {
  const keys = ({ shards }) => (shards.some((shard) => shard.keys === null) ? null : shards.reduce((sum, shard) => sum + shard.keys, 0));
  byId("shard-list-panel").hidden = stores.length === 0;
  byId("stores-empty").hidden = stores.length > 0;
  drawTexts(byId("stores"), stores, (store) => `${store.name} ${store.kind}`,
    (store) => [store.name, store.kind, state(store), count(store.shards.length), count(store.replicas), count(keys(store))],
    2, (store) => store.state === "unavailable");

  // Shards that need attention come first, so that the limit does not hide them.
  const urgency = (shard) => (shard.leader === null ? 2 : shard.moving_to ? 1 : 0);
  const shards = stores.flatMap((store) => store.shards.map((shard) => ({ ...shard, store }))).sort((a, b) => urgency(b) - urgency(a));
  setText(byId("shard-list-note"), shards.length > SHARDS_SHOWN ? `${SHARDS_SHOWN} of ${count(shards.length)}` : "");
  drawTexts(byId("shard-list"), shards.slice(0, SHARDS_SHOWN), (shard) => shard.group,
    ({ store, shard, leader, voters, moving_to, pinned, keys }) => [
      `${store.name} ${store.kind} ${shard}`, leader ?? "no leader", voters.join(", "),
      moving_to ? `moving to ${moving_to.join(", ")}` : pinned ? "pinned" : "–", count(keys),
    ], 1, (shard) => shard.leader === null);
}

whenShown("shards", poller({ page: "shards", note: byId("stores-note"), load: () => request("/v1/shards"), draw }));
