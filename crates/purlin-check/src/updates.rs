//! Checks that no write is lost and that no removed write reappears.
//!
//! A replicated store may drop a write only if a replica that had *seen* it overwrote or removed
//! it. The history therefore records, for each operation, which operations its author had seen. The
//! final state is checked against that alone, without clocks or arrival order.
//!
//! # Source
//! Bieniusa et al. 2012 (observed-remove sets); "lost update" and "resurrected delete" are the
//! two ways in which delta-CRDT libraries have failed in the field.

use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::Did;

/// The index of an operation in its history.
pub type Op = usize;

/// A write or removal of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update<K> {
    /// The key operated on.
    pub key: K,
    /// `true` for a write, `false` for a removal.
    pub wrote: bool,
    /// The earlier operations that its author had seen. Other earlier operations are concurrent
    /// with it.
    pub seen: BTreeSet<Op>,
    /// Whether the operation may legitimately be lost, because its author lost its state before
    /// replicating it.
    pub may_be_missing: bool,
}

/// How a store resolves concurrent writes to one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Concurrent {
    /// All concurrent writes are readable.
    Kept,
    /// Any one of the concurrent writes is readable.
    OneWins,
}

/// A mismatch between the final state and the history.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation<K: std::fmt::Debug> {
    /// A write is not readable, although no operation that had seen it overwrote or removed it.
    #[error(
        "write {op} of {key:?} is lost: no operation that had observed it overwrote or removed it"
    )]
    Lost {
        /// The write.
        op: Op,
        /// Its key.
        key: K,
    },
    /// A write is readable, although an operation that had seen it overwrote or removed it.
    #[error("write {op} of {key:?} reappeared after operation {by} overwrote or removed it")]
    Resurrected {
        /// The write.
        op: Op,
        /// Its key.
        key: K,
        /// The operation that overwrote or removed the write.
        by: Op,
    },
    /// A key shows a value that was never written to it.
    #[error("{key:?} shows write {op}, which is not a write of that key")]
    Invented {
        /// The operation that the key shows as its write.
        op: Op,
        /// The key that was read.
        key: K,
    },
}

/// Checks a store's final state against the history `history`. `readable` lists the visible writes
/// per key.
///
/// # Errors
/// The first [`Violation`].
pub fn check<K: Ord + Clone + std::fmt::Debug>(
    history: &[Update<K>],
    readable: &BTreeMap<K, BTreeSet<Op>>,
    concurrent: Concurrent,
) -> Result<(), Violation<K>> {
    // The operations that overwrote or removed `op`, including those that may have been lost.
    let superseding = |op: Op| {
        history
            .iter()
            .enumerate()
            .filter(move |(_, later)| later.key == history[op].key && later.seen.contains(&op))
    };
    for (key, ops) in readable {
        for &op in ops {
            if history.get(op).is_none_or(|write| !write.wrote || write.key != *key) {
                return Err(Violation::Invented { op, key: key.clone() });
            }
            if let Some((by, _)) = superseding(op).find(|(_, later)| !later.may_be_missing) {
                return Err(Violation::Resurrected { op, key: key.clone(), by });
            }
        }
    }
    let none = BTreeSet::new();
    for (op, write) in history.iter().enumerate() {
        if !write.wrote || write.may_be_missing || superseding(op).next().is_some() {
            continue;
        }
        let read = readable.get(&write.key).unwrap_or(&none);
        let survives = match concurrent {
            Concurrent::Kept => read.contains(&op),
            Concurrent::OneWins => !read.is_empty(),
        };
        if !survives {
            return Err(Violation::Lost { op, key: write.key.clone() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(key: &'static str, wrote: bool, seen: &[Op]) -> Update<&'static str> {
        Update { key, wrote, seen: seen.iter().copied().collect(), may_be_missing: false }
    }

    fn readable(entries: &[(&'static str, &[Op])]) -> BTreeMap<&'static str, BTreeSet<Op>> {
        entries.iter().map(|(key, ops)| (*key, ops.iter().copied().collect())).collect()
    }

    #[test]
    fn an_add_survives_a_remove_that_had_not_seen_it() {
        let history = [update("k", true, &[]), update("k", false, &[])];
        assert_eq!(check(&history, &readable(&[("k", &[0])]), Concurrent::Kept), Ok(()));
    }

    #[test]
    fn a_forged_loss_is_caught() {
        let history = [update("k", true, &[]), update("other", false, &[0])];
        let error = check(&history, &readable(&[]), Concurrent::OneWins).unwrap_err();
        assert_eq!(error, Violation::Lost { op: 0, key: "k" });
    }

    #[test]
    fn a_forged_resurrection_is_caught() {
        let history = [update("k", true, &[]), update("k", false, &[0])];
        let error = check(&history, &readable(&[("k", &[0])]), Concurrent::Kept).unwrap_err();
        assert_eq!(error, Violation::Resurrected { op: 0, key: "k", by: 1 });
    }

    #[test]
    fn one_of_two_concurrent_writes_may_win_only_where_that_is_the_promise() {
        let history = [update("k", true, &[]), update("k", true, &[])];
        let read = readable(&[("k", &[1])]);
        assert_eq!(check(&history, &read, Concurrent::OneWins), Ok(()));
        let error = check(&history, &read, Concurrent::Kept).unwrap_err();
        assert_eq!(error, Violation::Lost { op: 0, key: "k" });
    }

    #[test]
    fn a_write_whose_author_lost_its_state_may_be_missing() {
        let mut history = [update("k", true, &[])];
        history[0].may_be_missing = true;
        assert_eq!(check(&history, &readable(&[]), Concurrent::Kept), Ok(()));
        assert_eq!(check(&history, &readable(&[("k", &[0])]), Concurrent::Kept), Ok(()));
    }

    #[test]
    fn a_value_that_was_never_written_is_caught() {
        let history = [update("k", true, &[]), update("j", true, &[])];
        let error = check(&history, &readable(&[("k", &[0, 1])]), Concurrent::Kept).unwrap_err();
        assert_eq!(error, Violation::Invented { op: 1, key: "k" });
    }
}
