//! Converts replicated data and the status of its sets to JSON.

use purlin_api::{
    state::{
        EntryReport, NamedStateReport, ReplicaContext, ReplicaCounters, ReplicaPeerReport,
        ReplicaSetReport, StateReport,
    },
    text_or_base64,
};
use purlin_core::WallTime;
use purlin_handler::{ClusterHost, origins::WriterNames, page::cursor};
use purlin_replica::{
    DataCapability, Interest, NamedState, ReplicaSet, StampedValue, replica::SetStatus,
    wire::Versions,
};

/// Converts an entry to its JSON form. `key` is the client's key, without any storage prefix.
pub(crate) fn entry(
    key: &[u8],
    written: &StampedValue,
    origins: &WriterNames,
    now: WallTime,
) -> EntryReport {
    let (key, key_base64) = text_or_base64(key);
    let (value, value_base64) = text_or_base64(&written.value);
    EntryReport {
        key,
        key_base64,
        value,
        value_base64,
        hlc: written.at.to_string(),
        origin: origins.name(written.at.node()),
        expires_in_ms: expires_in_ms(written, now),
    }
}

/// Returns a value's remaining time to live at `now`, if it expires.
pub(crate) fn expires_in_ms(written: &StampedValue, now: WallTime) -> Option<u64> {
    written.expires.map(|at| at.as_millis().saturating_sub(now.as_millis()))
}

/// Converts a catalogue row to its JSON form.
pub(crate) fn named(row: &NamedState, origins: &WriterNames) -> NamedStateReport {
    let (name, name_base64) = text_or_base64(&row.name);
    NamedStateReport {
        name,
        name_base64,
        kinds: row.kinds.iter().map(ToString::to_string).collect(),
        entries: row.entries as u64,
        bytes: row.bytes as u64,
        hlc: row.last.map(|at| at.to_string()),
        written_at_ms: row.last.map(|at| at.millis().as_millis()),
        origin: row.last.map(|at| origins.name(at.node())),
        writers: row.writers.iter().map(|&tag| origins.name(tag)).collect(),
    }
}

/// Reports the status of a replica set.
pub(crate) fn set_report(set: &ReplicaSet) -> ReplicaSetReport {
    let status = set.status();
    let SetStatus { name, keys, keeps, wants, lag, context, counters, unsent, unpersisted } =
        status;
    let peers = lag.into_iter().map(|peer| ReplicaPeerReport {
        node: peer.node.name.to_string(),
        id: peer.node.to_string(),
        version: peer.version,
        incompatible: peer.incompatible.map(|theirs| {
            format!(
                "the peer supports {theirs} of the replica protocol, this node {}",
                Versions::OURS
            )
        }),
        keeps: peer.keeps.as_ref().map(prefixes),
        refused: peer.refused,
        unconfirmed_writes: peer.writes,
        caught_up_ms_ago: peer
            .caught_up
            .map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
    });
    ReplicaSetReport {
        name: name.to_owned(),
        durable: set.is_durable(),
        keys: keys as u64,
        keeps: prefixes(&keeps),
        wants: prefixes(&wants),
        context: ReplicaContext {
            lives: context.lives as u64,
            gaps: context.gaps as u64,
            claims: context.claims as u64,
            pruned: context.pruned as u64,
        },
        changes: set.changes(),
        peers: peers.collect(),
        unsent,
        unpersisted,
        counters: ReplicaCounters {
            updates_joined: counters.updates_joined,
            updates_refused: counters.updates_refused,
            future: counters.future,
            too_large: counters.too_large,
            malformed: counters.malformed,
            incompatible: counters.incompatible,
            forged: counters.forged,
            strangers: counters.strangers,
            revenants: counters.revenants,
            mixed: counters.mixed,
            compared: counters.compared,
            differed: counters.differed,
            entries_pulled: counters.entries_pulled,
            pruned: counters.pruned,
        },
    }
}

/// Converts the prefixes of `interest` to strings. An empty prefix matches every key.
fn prefixes(interest: &Interest) -> Vec<String> {
    interest.iter().map(|prefix| cursor(prefix)).collect()
}

/// Reports the status of this node's sets.
#[must_use]
pub fn state_report(node: &ClusterHost) -> StateReport {
    let sets = [
        crdt_set(node),
        ephemeral_set(node),
        #[cfg(feature = "flags")]
        node.service::<purlin_replica::FlagsCapability>().set(),
    ];
    StateReport { sets: sets.into_iter().chain(exported(node)).map(set_report).collect() }
}

pub(crate) fn crdt_set(node: &ClusterHost) -> &ReplicaSet {
    &node.service::<DataCapability>().crdt
}

pub(crate) fn ephemeral_set(node: &ClusterHost) -> &ReplicaSet {
    &node.service::<DataCapability>().ephemeral
}

/// Returns the set of the names that begin with `cells/`, if the node is in a cell.
#[cfg(feature = "cells")]
pub(crate) fn exported(node: &ClusterHost) -> Option<&ReplicaSet> {
    node.service::<purlin_cells::CellsCapability>().cells().crdt().ok()
}

#[cfg(not(feature = "cells"))]
pub(crate) fn exported(_: &ClusterHost) -> Option<&ReplicaSet> {
    None
}
