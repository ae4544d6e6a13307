//! Decides whether a near cache entry can still be served. Does no I/O.
//!
//! Other nodes push an invalidation for each write. None arrives during a partition, so a cache
//! that relied on them alone would serve stale data until the heal. An entry is therefore trusted
//! only while it is younger than the lease, or while **every** other writer has answered a poll
//! sent within the last lease. The response to a poll lists all missed invalidations. So no write
//! older than the lease can go unnoticed.
//!
//! # Source
//! Gray and Cheriton 1989 (leases), inverted: the reader polls, so the writer grants nothing and
//! never waits.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Instant, NodeId};

use crate::invalidation::{Catchup, Invalidation, Position};

/// This node's progress in the invalidation logs of the other writers.
#[derive(Debug, Default)]
pub struct Coherence {
    writers: BTreeMap<NodeId, Writer>,
    /// Entries from before this time may have missed an invalidation that is no longer available.
    distrusted_before: Option<Instant>,
}

#[derive(Debug, Default)]
struct Writer {
    applied: Option<Position>,
    responded_at: Option<Instant>,
    /// The writer has stopped writing, and we have all its invalidations.
    is_final: bool,
}

/// A small, copyable summary of the coherence state for the read path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trust {
    /// Entries known before this time are not served.
    pub distrusted_before: Option<Instant>,
    /// The oldest of the writers' last successful poll times. `None` if any writer has never
    /// responded.
    pub all_heard_at: Option<Instant>,
    /// Whether there are no other writers.
    pub is_alone: bool,
}

impl Trust {
    /// Whether, at `now`, an entry known since `known_at` is certain to reflect all writes older
    /// than `lease`.
    #[must_use]
    pub fn covers(&self, known_at: Instant, lease: Duration, now: Instant) -> bool {
        if self.distrusted_before.is_some_and(|before| known_at < before) {
            return false;
        }
        let within = |since: Instant| now < since + lease;
        self.is_alone || within(known_at) || self.all_heard_at.is_some_and(within)
    }
}

impl Coherence {
    /// Sets the possible writers: all members except those that left, were replaced or are known to
    /// have stopped. An unresponsive member remains, because it may be writing on the other side of
    /// a partition.
    ///
    /// If a writer is removed without having finished its log, its last invalidations may be lost,
    /// so all earlier entries are distrusted. A crash therefore invalidates the cache, but a drain
    /// does not.
    pub fn writers(&mut self, ids: impl IntoIterator<Item = NodeId>, now: Instant) {
        let mut before = std::mem::take(&mut self.writers);
        self.writers = ids
            .into_iter()
            .map(|node| {
                let known = before.remove(&node).unwrap_or_default();
                (node, known)
            })
            .collect();
        if before.values().any(|removed| !removed.is_final) {
            self.distrust_before(now);
        }
    }

    fn distrust_before(&mut self, at: Instant) {
        self.distrusted_before = Some(self.distrusted_before.map_or(at, |old| old.max(at)));
    }

    /// Returns each writer to poll, with the last position applied from its log.
    pub fn positions(&self) -> impl Iterator<Item = (&NodeId, Option<Position>)> {
        self.writers.iter().map(|(node, writer)| (node, writer.applied))
    }

    /// Records a pushed invalidation, which the caller must always apply. The position advances
    /// only if it is the next in sequence, because otherwise earlier ones were missed.
    pub fn record_push(&mut self, by: &NodeId, at: Position) {
        if let Some(writer) = self.writers.get_mut(by)
            && let Some(applied) = &mut writer.applied
            && applied.stream == at.stream
            && applied.seq + 1 == at.seq
        {
            *applied = at;
        }
    }

    /// Handles a writer's response to the poll sent at `polled_at`. Returns the invalidations to
    /// apply.
    pub fn record_response(
        &mut self,
        by: &NodeId,
        polled_at: Instant,
        catchup: Catchup,
    ) -> Vec<Invalidation> {
        let Some(writer) = self.writers.get_mut(by) else { return Vec::new() };
        // The response to a later poll has already arrived, so keep the writer's state.
        if writer.responded_at.is_some_and(|responded| responded > polled_at) {
            return catchup.missed.unwrap_or_default();
        }
        writer.responded_at = Some(polled_at);
        writer.is_final = catchup.is_final;
        let is_ahead = writer
            .applied
            .is_some_and(|at| at.stream == catchup.now.stream && at.seq > catchup.now.seq);
        if !is_ahead {
            writer.applied = Some(catchup.now);
        }
        catchup.missed.unwrap_or_else(|| {
            // The writer discarded the missed invalidations, so any entry from before the poll may
            // be stale.
            self.distrust_before(polled_at);
            Vec::new()
        })
    }

    /// Returns the summary that reads use to check entries.
    #[must_use]
    pub fn trust(&self) -> Trust {
        let any_pending = self.writers.values().any(|writer| writer.responded_at.is_none());
        let oldest = self.writers.values().filter_map(|writer| writer.responded_at).min();
        Trust {
            distrusted_before: self.distrusted_before,
            all_heard_at: oldest.filter(|_| !any_pending),
            is_alone: self.writers.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::prelude::*;
    use purlin_core::{Hlc, HlcTimestamp, Incarnation, NodeName, WallTime};

    use super::*;
    use crate::invalidation::{LOG_BYTES_MAX, Log};

    const LEASE: Duration = Duration::from_millis(100);

    fn at(ms: u64) -> Instant {
        Instant::from_start(Duration::from_millis(ms))
    }

    fn node(number: usize, incarnation: u64) -> NodeId {
        NodeId::new(NodeName::parse(&format!("n{number}")).unwrap(), Incarnation(incarnation))
    }

    fn version(ms: u64) -> HlcTimestamp {
        Hlc::new(&node(0, 1)).now(WallTime::from_millis(ms)).unwrap()
    }

    fn write(key: &str, ms: u64) -> Invalidation {
        let key = Some(Bytes::copy_from_slice(key.as_bytes()));
        Invalidation { cache: "c".into(), key, version: version(ms) }
    }

    #[test]
    fn a_reader_catches_up_on_invalidations_after_a_short_partition() {
        let (mut log, mut reader) = (Log::new(1), Coherence::default());
        let writer = node(1, 1);
        reader.writers([writer.clone()], at(0));
        assert!(reader.record_response(&writer, at(1), log.since(None)).is_empty());
        log.record(write("a", 10));
        log.record(write("b", 11));
        let (_, applied) = reader.positions().next().unwrap();
        let missed = reader.record_response(&writer, at(500), log.since(applied));
        assert_eq!(missed, [write("a", 10), write("b", 11)]);
        assert!(reader.trust().covers(at(0), LEASE, at(550)), "old entries are trusted again");
    }

    #[test]
    fn a_truncated_invalidation_log_distrusts_all_older_entries() {
        let (mut log, mut reader) = (Log::new(1), Coherence::default());
        let writer = node(1, 1);
        reader.writers([writer.clone()], at(0));
        reader.record_response(&writer, at(1), log.since(None));
        let long = "k".repeat(1_000);
        for n in 0..2 * LOG_BYTES_MAX as u64 / 1_000 {
            log.record(write(&long, 10 + n));
        }
        let (_, applied) = reader.positions().next().unwrap();
        assert!(reader.record_response(&writer, at(50), log.since(applied)).is_empty());
        assert!(!reader.trust().covers(at(49), LEASE, at(51)));
        assert!(reader.trust().covers(at(50), LEASE, at(51)));
    }

    #[test]
    fn a_new_writer_without_writes_invalidates_no_entry() {
        let mut reader = Coherence::default();
        reader.writers([node(1, 1)], at(0));
        reader.record_response(&node(1, 1), at(1), Log::new(1).since(None));
        reader.writers([node(1, 1), node(2, 1)], at(0));
        assert!(
            !reader.trust().covers(at(0), LEASE, at(150)),
            "the new writer has not responded yet"
        );
        reader.record_response(&node(1, 1), at(140), Log::new(1).since(None));
        reader.record_response(&node(2, 1), at(140), Log::new(1).since(None));
        assert!(reader.trust().covers(at(0), LEASE, at(150)));
    }

    #[test]
    fn entries_survive_the_removal_of_a_writer_only_if_it_finished_its_log() {
        for is_final in [true, false] {
            let mut reader = Coherence::default();
            reader.writers([node(1, 1)], at(0));
            let last = Catchup { is_final, ..Log::new(1).since(None) };
            reader.record_response(&node(1, 1), at(10), last);
            reader.writers([], at(20));
            assert_eq!(reader.trust().covers(at(5), LEASE, at(21)), is_final);
        }
    }

    #[derive(Debug, Clone)]
    enum Event {
        Write { writer: usize, key: u8, push_arrives: bool },
        Load(u8),
        Poll { writer: usize, lasts: u64, arrives: bool },
        Restart(usize),
        Wait(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            4 => (0..3_usize, 0..4_u8, any::<bool>())
                .prop_map(|(writer, key, push_arrives)| Event::Write { writer, key, push_arrives }),
            3 => (0..4_u8).prop_map(Event::Load),
            4 => (0..3_usize, 0..30_u64, any::<bool>())
                .prop_map(|(writer, lasts, arrives)| Event::Poll { writer, lasts, arrives }),
            1 => (0..3_usize).prop_map(Event::Restart),
            3 => (1..80_u64).prop_map(Event::Wait),
        ]
    }

    proptest! {
        /// Despite lost or delayed messages, a trusted entry never misses a write older than the
        /// lease.
        #[test]
        fn no_trusted_entry_misses_a_write_older_than_the_lease(
            events in proptest::collection::vec(event(), 1..120),
        ) {
            let mut now = 1_000;
            let mut incarnations = [1_u64; 3];
            let mut logs: Vec<Log> = (0..3).map(|_| Log::new(1)).collect();
            let mut reader = Coherence::default();
            let ids = |incarnations: &[u64; 3]| (0..3).map(|n| node(n, incarnations[n])).collect::<Vec<_>>();
            reader.writers(ids(&incarnations), at(now));
            // Per key: when our copy was loaded, and when the key was written.
            let mut copies: BTreeMap<u8, u64> = BTreeMap::new();
            let mut written: BTreeMap<u8, BTreeSet<u64>> = BTreeMap::new();
            let key_of = |write: &Invalidation| write.key.as_ref().unwrap()[0];
            for event in events {
                match event {
                    Event::Write { writer, key, push_arrives } => {
                        now += 1;
                        written.entry(key).or_default().insert(now);
                        let position = logs[writer].record(Invalidation {
                            cache: "c".into(),
                            key: Some(Bytes::copy_from_slice(&[key])),
                            version: version(now),
                        });
                        let position = position.unwrap();
                        if push_arrives {
                            reader.record_push(&node(writer, incarnations[writer]), position);
                            copies.remove(&key);
                        }
                    }
                    Event::Load(key) => {
                        now += 1;
                        copies.insert(key, now);
                    }
                    Event::Poll { writer, lasts, arrives } => {
                        let sent_at = now;
                        now += lasts;
                        let id = node(writer, incarnations[writer]);
                        let applied = reader.positions().find(|(n, _)| **n == id).unwrap().1;
                        let result = logs[writer].since(applied);
                        if arrives {
                            for write in reader.record_response(&id, at(sent_at), result) {
                                // Only copies older than the write are stale.
                                let key = key_of(&write);
                                let when = write.version.millis().as_millis();
                                copies.retain(|k, known| *k != key || *known >= when);
                            }
                        }
                    }
                    Event::Restart(writer) => {
                        incarnations[writer] += 1;
                        logs[writer] = Log::new(incarnations[writer]);
                        reader.writers(ids(&incarnations), at(now));
                    }
                    Event::Wait(ms) => now += ms,
                }
                for (key, known) in &copies {
                    let lease_ms = 100;
                    let missed = written.get(key).and_then(|w| w.range(known + 1..).next());
                    if reader.trust().covers(at(*known), LEASE, at(now)) {
                        prop_assert!(
                            missed.is_none_or(|when| now - when <= lease_ms),
                            "copy of {known} at {now} misses the write of {missed:?}"
                        );
                    }
                }
            }
        }
    }
}
