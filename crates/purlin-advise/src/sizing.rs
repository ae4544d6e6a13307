//! Capacity thresholds, and the arithmetic that derives facts from the answers.

use crate::{
    facts::Facts,
    value::{Unit, Value},
};

/// Each rate is about half of a figure in `docs/benchmarks.md`, which leaves headroom. The other
/// limits are those of `docs/operations/sizing.md`. Tests compare them with both pages.
pub(crate) const THRESHOLDS: &[(&str, u64, Unit)] = &[
    ("raft-writes-max", 15_000, Unit::PerSecond),
    ("tables-writes-max", 1_500, Unit::PerSecond),
    ("etcd-writes-max", 3_000, Unit::PerSecond),
    ("crdt-writes-max", 60_000, Unit::PerSecond),
    ("presence-writes-max", 25_000, Unit::PerSecond),
    ("remote-calls-max", 200_000, Unit::PerSecond),
    ("raft-write-time", 600, Unit::Micros),
    ("raft-size-max", 256 << 20, Unit::Bytes),
    ("raft-entries-max", 1_000_000, Unit::Count),
    ("crdt-entries-max", 2_000_000, Unit::Count),
    ("locks-max", 100_000, Unit::Count),
    // These two are rules of thumb. Every voter stores every row, and a new one must receive them all.
    ("tables-size-max", 50_000_000_000, Unit::Bytes),
    ("tables-memory-min", 512 << 20, Unit::Bytes),
    ("mesh-nodes-max", MESH_NODES_MAX, Unit::Count),
    ("cluster-nodes-max", CLUSTER_NODES_MAX, Unit::Count),
];

/// The usual limit of a full mesh. It is a rule of thumb and was not measured.
const MESH_NODES_MAX: u64 = 50;
/// The size for which the overlay is designed. Every node stores every member.
const CLUSTER_NODES_MAX: u64 = 1_000;

// The memory of one entry, without its key and value.
pub(crate) const VALUE_BYTES: u64 = 280;
pub(crate) const CHILD_BYTES: u64 = 3_000;
const PRESENCE_BYTES: u64 = 1_500;

const QUOTED_VOTERS: [&str; 9] =
    ["\"n1\"", "\"n2\"", "\"n3\"", "\"n4\"", "\"n5\"", "\"n6\"", "\"n7\"", "\"n8\"", "\"n9\""];

pub(crate) fn thresholds() -> Facts {
    Facts(
        THRESHOLDS.iter().map(|&(name, limit, unit)| (name, Value::Number(limit, unit))).collect(),
    )
}

/// Adds the numbers of voters and nodes.
pub(crate) fn derive_service(facts: &mut Facts) {
    let number = |name| facts.number(name).unwrap_or(1).max(1);
    let failures = match facts.get("survive") {
        Some(Value::Words(words)) if words == &["none"] => 0,
        Some(Value::Words(words)) if words == &["two-nodes"] => 2,
        _ => 1,
    };
    let voters_needed = 2 * failures + 1;
    let load_nodes = number("load").div_ceil(number("capacity"));
    let domains = number(if facts.satisfy("survive = region") { "regions" } else { "zones" });
    // With an even spread, the other domains must hold `load_nodes` when the largest one fails.
    let spares = if domains > 1 { load_nodes.div_ceil(domains - 1) } else { failures };
    let serving = (load_nodes + spares).max(number("regions"));

    // Three voters protect against the loss of a disk, so use them wherever three nodes exist.
    let usual_voters = if facts.number("nodes").unwrap_or(serving) >= 3 { 3 } else { 1 };
    let voters = facts.number("voters").unwrap_or_else(|| voters_needed.max(usual_voters));
    let with_third_site = serving + u64::from(facts.satisfy("uses = third-site"));
    let needed = if facts.satisfy("uses = raft") { with_third_site.max(voters) } else { serving };
    let nodes = facts.number("nodes").unwrap_or(needed);
    let counts = [
        ("load-nodes", load_nodes),
        ("nodes-needed", needed),
        ("node-count", nodes),
        ("node-pairs", nodes.saturating_mul(nodes.saturating_sub(1)) / 2),
        ("clusters", nodes.div_ceil(CLUSTER_NODES_MAX)),
        ("voters-needed", voters_needed),
        ("voter-count", voters),
        ("odd-voters", voters.saturating_sub(1) | 1),
        ("majority", voters / 2 + 1),
    ];
    facts.0.extend(counts.map(|(name, count)| (name, Value::count(count))));
    if let Some(micros) = facts.number("round-trip") {
        facts.set("two-round-trips", Value::Number(micros.saturating_mul(2), Unit::Micros));
    }
    let names = QUOTED_VOTERS.into_iter().zip(0..voters).map(|(name, _)| name);
    facts.set("voter-names", Value::Words(names.collect()));
}

/// Adds the totals that each store would have with this data set, because the limits are shared.
pub(crate) fn derive_data(facts: &mut Facts, others: &[&Facts]) {
    let placed = |store| others.iter().copied().filter(move |it| it.satisfy(store));
    // Linearizable data is judged as a whole: if it needs a database, Raft would add nothing.
    let linearizable = "consistency = linearizable, store != database|tables";
    for (total, store, answer, unit) in [
        ("raft-writes", linearizable, "writes", Unit::PerSecond),
        ("raft-entries", linearizable, "entries", Unit::Count),
        ("raft-size", linearizable, "size", Unit::Bytes),
        ("crdt-writes", "store = crdt", "writes", Unit::PerSecond),
        ("crdt-entries", "store = crdt", "entries", Unit::Count),
    ] {
        let sum: u64 = placed(store).filter_map(|it| it.number(answer)).sum();
        facts.set(total, Value::Number(sum + facts.number(answer).unwrap_or(0), unit));
    }
    let nodes = facts.number("node-count").unwrap_or(1).clamp(1, CLUSTER_NODES_MAX);
    let in_memory = placed("store = local|raft|crdt|presence|supervisor|near|partitioned");
    let used: u64 = in_memory.map(|it| bytes_per_node(it, nodes)).sum();
    let share = partitioned_share(facts, nodes);
    let sizes = [
        ("memory-needed", used + bytes_per_node(facts, nodes)),
        ("partitioned-share", share),
        ("memory-if-partitioned", used + share),
    ];
    facts.0.extend(sizes.map(|(name, bytes)| (name, Value::Number(bytes, Unit::Bytes))));
}

fn bytes_per_node(data: &Facts, nodes: u64) -> u64 {
    let [size, entries] = ["size", "entries"].map(|name| data.number(name).unwrap_or(0));
    if data.satisfy("store = partitioned") {
        partitioned_share(data, nodes)
    } else if data.satisfy("kind = processes") {
        // An upper bound: the figure covers the process and its record, which is on every node.
        size.div_ceil(nodes) + entries * CHILD_BYTES
    } else if data.satisfy("kind = presence") {
        size + entries * PRESENCE_BYTES
    } else {
        size + entries * VALUE_BYTES
    }
}

/// Returns one node's share of a partitioned cache with two replicas.
fn partitioned_share(data: &Facts, nodes: u64) -> u64 {
    (2 * data.number("size").unwrap_or(0)).div_ceil(nodes.max(2))
}
