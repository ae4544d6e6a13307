//! The places at which syntax cannot decide, so that the report asks.

use super::{
    Hit, Rule,
    calls::CLUSTER_LOOKUPS,
    delivery::is_unbounded,
    ownership::{LOCAL_LOOKUPS, is_external_write, unchecked_process},
    require,
};
use crate::facts::{Expr, Kind, has_word};

pub(super) const RULES: &[Rule] = &[
    ("CODE-101", Kind::Call, second_copy),
    ("CODE-101", Kind::Pair, global_name),
    ("CODE-102", Kind::Use, repeated_handler),
    ("CODE-103", Kind::Function, two_systems),
    ("CODE-104", Kind::Call, mnesia),
    ("CODE-105", Kind::Call, unbounded),
    ("CODE-106", Kind::Call, crdt),
    ("CODE-107", Kind::Call, process_of_unknown_node),
];

/// The starts of the names of calls that show that a file works with other nodes.
const OTHER_NODES: &[&str] = &[
    "rpc.",
    "erpc.",
    "Node.connect",
    "Node.list",
    "Node.spawn",
    "erlang.nodes",
    "slave.",
    "peer.start",
    "LocalCluster.",
    "Horde.",
    "global.",
];

fn ask(item: Expr<'_>, applies: bool) -> Option<Hit<'_>> {
    require(applies).and_then(|()| item.likely(""))
}

fn second_copy(call: Expr<'_>) -> Option<Hit<'_>> {
    let is_global =
        || call.child(0).and_then(|it| it.value().child(0)).is_some_and(|it| it.name() == "global");
    let registers = [
        "Horde.DynamicSupervisor.start_child",
        "global.register_name",
        "Swarm.register_name",
        "syn.register",
    ];
    ask(call, call.is_call(&registers) || (call.is_call(&["gen_server.start_link"]) && is_global()))
}

fn global_name(pair: Expr<'_>) -> Option<Hit<'_>> {
    ask(
        pair,
        pair.name() == "name"
            && pair.child(0)?.value().of(Kind::Tuple)?.child(0)?.name() == "global",
    )
}

fn repeated_handler(item: Expr<'_>) -> Option<Hit<'_>> {
    ask(
        item,
        [
            "Oban.Worker",
            "Oban.Pro.Worker",
            "Broadway",
            "Commanded.Event.Handler",
            "rdkafka.consumer.StreamConsumer",
        ]
        .contains(&item.name()),
    )
}

fn two_systems(function: Expr<'_>) -> Option<Hit<'_>> {
    let has = |is_database: bool| {
        function.all().any(|it| {
            is_external_write(it)
                && is_database == (it.name().contains("Repo.") || it.name() == ".execute")
        })
    };
    ask(function, has(false) && has(true))
}

fn mnesia(call: Expr<'_>) -> Option<Hit<'_>> {
    ask(call, call.is_call(&["mnesia.create_table", "mnesia.add_table_copy"]))
}

fn unbounded(call: Expr<'_>) -> Option<Hit<'_>> {
    ask(call, is_unbounded(call))
}

fn crdt(call: Expr<'_>) -> Option<Hit<'_>> {
    ask(
        call,
        call.is_call(&["DeltaCrdt.put", "DeltaCrdt.mutate"])
            || (call.is_call(&[".add"]) && call.child(0)?.is_call(&[".crdt"])),
    )
}

/// The process comes from a lookup that the file does not define, or from a remote call.
fn process_of_unknown_node(call: Expr<'_>) -> Option<Hit<'_>> {
    let sources = unchecked_process(call)?;
    // CODE-013 reports these.
    require(!sources.iter().any(|it| it.is_call(CLUSTER_LOOKUPS)))?;
    let is_unknown = |it: &Expr<'_>| {
        it.is_call(&["rpc.call", "erpc.call"])
            || (it.kind() == Kind::Call
                && has_word(it.short_name(), &["lookup", "whereis", "find", "locate"])
                && it.own_name().is_none()
                && !it.is_call(LOCAL_LOOKUPS)
                && !it.is_call_in(&[
                    "Registry.",
                    "Enum.",
                    "ets.",
                    "maps.",
                    "dict.",
                    "gb_trees.",
                    "proplists.",
                ]))
    };
    require(sources.iter().any(is_unknown))?;
    ask(call, call.facts.root().all().any(|it| it.is_call_in(OTHER_NODES)))
}
