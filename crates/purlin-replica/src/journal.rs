//! The journal records of a durable replica, and their replay.
//!
//! Every change is appended to the log as a record, and replaying the records in order rebuilds the
//! state. To bound the log, compaction periodically appends a snapshot: first the causal context,
//! then the entries, part by part while writes continue. Earlier records are then discarded.
//!
//! After a failed append, the log accepts no changes until a new snapshot is written. Otherwise the
//! causal context of a later record could cover writes that were in the failed record.

use purlin_core::hlc::NodeTag;
use purlin_core::postcard;
use serde::{Deserialize, Serialize};

use crate::{
    context::{CausalHistory, ScopedContexts},
    digest::Leaf,
    interest::Interest,
    store::{Entries, Joined, Store, Update, cell_weight},
    sync::KnownIncarnations,
    wire::Piece,
};

/// Size settings for the journal of a durable replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalConfig {
    /// The size of one log file. Default 4 MiB. A small set, such as a few flags, uses no more disk
    /// space than this.
    pub segment_bytes: u64,
    /// The number of bytes of changes that triggers a compaction. If the last snapshot was larger,
    /// its size is the threshold instead, which keeps the amortised cost of a change constant.
    /// Default 8 MiB.
    pub compact_after_bytes: usize,
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self { segment_bytes: 4 << 20, compact_after_bytes: 8 << 20 }
    }
}

/// One record of a durable replica.
///
/// Encoded as a version byte followed by postcard. Existing variants never change, and new ones are
/// appended under a new version. A release reads every version from [`OLDEST`] to [`VERSION`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A local or received delta.
    Update(#[serde(with = "crate::pack")] Update),
    /// A piece of another replica's state.
    Piece {
        /// The piece.
        piece: Piece,
        /// The keys that both replicas keep. The piece applies only to these keys.
        keys: Interest,
        /// The other replica's causal contexts.
        theirs: ScopedContexts,
    },
    /// Another replica's causal contexts, merged after all pieces of its state have arrived.
    Absorb(ScopedContexts, Option<NodeTag>),
    /// The exact causal context at this position in the log.
    Known(CausalHistory),
    /// A snapshot part: all entries in a range of leaves at this position in the log.
    Part(Part),
    /// More keys are kept from here on.
    Widened(Interest),
    /// Only these keys are kept from here on.
    Narrowed(Interest),
    /// The known incarnations at this position in the log.
    Lives(KnownIncarnations),
    /// An ended incarnation was pruned: its writes are causally stable and none is still stored.
    Pruned(NodeTag),
    /// Starts a snapshot with the exact causal context at this position in the log. The context
    /// applies only once the snapshot is complete. Earlier appends may have failed, and a dot that
    /// is in the context but not in the store counts as removed.
    Rewriting(CausalHistory),
}

/// How many kinds of records this release knows.
const KINDS: u8 = 10;

/// A snapshot part: all of a replica's entries in a range of leaves.
///
/// Replay *overwrites* these leaves instead of joining them. A join consults the causal context,
/// and the log may hold a [`Record::Absorb`] whose pieces were discarded. A join after that record
/// would treat live entries as observed and deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The first leaf.
    pub from: Leaf,
    /// The first leaf after the range, or `None` if the range extends to the end.
    pub to: Option<Leaf>,
    /// All entries in the range.
    #[serde(with = "crate::pack::entries")]
    pub entries: Entries,
}

/// The format this release writes.
pub const VERSION: u8 = 3;
/// The oldest format this release reads.
pub const OLDEST: u8 = 2;

/// Why a record cannot be read. The replica does not start, because it would lose acknowledged
/// writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record has a format version that this release does not support.
    #[error("record of version {0}; this release reads versions {OLDEST} to {VERSION}")]
    Version(u8),
    /// The record has a kind that this release does not know.
    #[error("record of unknown kind {kind} in version {VERSION}, which has kinds 0 to {last}")]
    Kind {
        /// The record's kind.
        kind: u8,
        /// The last kind that this release knows.
        last: u8,
    },
    /// The record passed its checksum but cannot be decoded.
    #[error("undecodable record: {0}")]
    Undecodable(String),
}

impl Record {
    /// The record as bytes.
    ///
    /// # Panics
    /// Never: every record can be written.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![VERSION])
            .expect("maps, numbers and bytes can always be written")
    }

    /// The record that [`Record::encode`] wrote.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        match bytes.split_first() {
            Some((OLDEST..=VERSION, [kind, ..])) if *kind >= KINDS => {
                Err(RecordError::Kind { kind: *kind, last: KINDS - 1 })
            }
            Some((OLDEST..=VERSION, rest)) => postcard::from_bytes(rest)
                .map_err(|error| RecordError::Undecodable(error.to_string())),
            Some((&version, _)) => Err(RecordError::Version(version)),
            None => Err(RecordError::Undecodable("the record is empty".to_owned())),
        }
    }
}

impl Store {
    /// Replays `record`.
    pub(crate) fn replay(&mut self, record: &Record) {
        match record {
            Record::Update(update) => drop(self.join(update)),
            Record::Piece { piece, keys, theirs } => {
                let (from, to) = piece.range();
                let joined = &mut Joined::new(false);
                self.join_piece(keys, &from, to.as_ref(), &piece.entries, theirs, joined);
            }
            Record::Absorb(theirs, author) => self.absorb(theirs, *author),
            Record::Known(known) => self.set_history(known.clone()),
            Record::Part(part) => self.restore(part.from, part.to, &part.entries),
            Record::Widened(keys) => {
                self.history_mut().widen(keys.clone());
            }
            Record::Narrowed(keys) => drop(self.narrow(keys)),
            Record::Pruned(incarnation) => {
                self.history_mut().prune(*incarnation);
            }
            // These records do not change the store. `Sync::recover` handles them.
            Record::Lives(_) | Record::Rewriting(_) => {}
        }
    }

    /// Returns a snapshot part of about `bytes` bytes, starting at the leaf `from`. The next part
    /// begins where this one ends.
    #[must_use]
    pub fn part(&self, from: Leaf, bytes: usize) -> Part {
        let (start, _) = from.range();
        let mut entries = Entries::default();
        let mut held = 0;
        let mut last = None;
        for (slot, cell) in self.range(&start, None) {
            let leaf = Leaf::of(slot);
            // Whole leaves, so that the next part begins at a leaf.
            if held > bytes && last != Some(leaf) {
                return Part { from, to: Some(leaf), entries };
            }
            held += cell_weight(slot, cell);
            last = Some(leaf);
            entries.set(slot.clone(), cell.clone());
        }
        Part { from, to: None, entries }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::{Hlc, Incarnation, NodeId, NodeName, WallTime};

    use super::*;
    use crate::{
        cell::{Cell, StampedValue},
        slot::Slot,
    };

    #[derive(Debug, Clone)]
    enum Action {
        Put(u8),
        Remove(u8),
        /// The other replica writes a key.
        Theirs(u8),
        /// Fetches the other replica's whole state, in pieces.
        Pull,
        /// Starts a snapshot or writes its next part.
        Compact,
        /// Discards a fraction of the obsolete records, given in 255ths.
        Forget(u8),
    }

    fn actions() -> impl Strategy<Value = Vec<Action>> {
        let act = prop_oneof![
            4 => (0..20_u8).prop_map(Action::Put),
            2 => (0..20_u8).prop_map(Action::Remove),
            3 => (0..20_u8).prop_map(Action::Theirs),
            1 => Just(Action::Pull),
            4 => Just(Action::Compact),
            2 => any::<u8>().prop_map(Action::Forget),
        ];
        prop::collection::vec(act, 0..80)
    }

    struct World {
        here: Store,
        there: Store,
        clock: Hlc,
        log: Vec<Record>,
        forgotten: usize,
        /// The log index at which the latest complete snapshot starts.
        complete: usize,
        writing: Option<(usize, Leaf)>,
    }

    fn slot(n: u8) -> Slot {
        Slot::new(format!("key:{n}")).unwrap()
    }

    impl World {
        fn new() -> Self {
            let node = |name: &str| NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1));
            let (here, there) = (node("here"), node("there"));
            Self {
                here: Store::new(NodeTag::of(&here)),
                there: Store::new(NodeTag::of(&there)),
                clock: Hlc::new(&here),
                log: Vec::new(),
                forgotten: 0,
                complete: 0,
                writing: None,
            }
        }

        fn written(&self) -> StampedValue {
            let at = self.clock.now(WallTime::from_millis(1)).unwrap();
            StampedValue { at, expires: None, value: vec![7].into() }
        }

        fn act(&mut self, act: &Action) {
            match act {
                Action::Put(n) => {
                    let written = self.written();
                    let update = self.here.put(slot(*n), written).unwrap();
                    self.log.push(Record::Update(update));
                }
                Action::Remove(n) => {
                    self.log.extend(self.here.remove(&slot(*n)).map(Record::Update))
                }
                Action::Theirs(n) => {
                    let written = self.written();
                    let update = self.there.put(slot(*n), written).unwrap();
                    // Writes to even keys are delivered immediately. The rest wait for a pull.
                    if n % 2 == 0 {
                        self.here.join(&update);
                        self.log.push(Record::Update(update));
                    }
                }
                Action::Pull => {
                    let theirs = self.there.history().contexts().clone();
                    let all = Interest::all();
                    for (slot, cell) in self.there.iter() {
                        let (leaf, from) = (Leaf::of(slot), Some(slot.clone()));
                        let entries = Entries::one(slot.clone(), cell.clone());
                        let piece = Piece { leaf, from, to: None, entries };
                        let (start, end) = piece.range();
                        let (end, joined) = (end.as_ref(), &mut Joined::new(false));
                        self.here.join_piece(&all, &start, end, &piece.entries, &theirs, joined);
                        let (keys, theirs) = (all.clone(), theirs.clone());
                        self.log.push(Record::Piece { piece, keys, theirs });
                    }
                    self.here.absorb(&theirs, None);
                    self.log.push(Record::Absorb(theirs, None));
                }
                Action::Compact => {
                    let (from, leaf) = match self.writing.take() {
                        Some(writing) => writing,
                        None => {
                            let from = self.log.len();
                            self.log.push(Record::Known(self.here.history().clone()));
                            (from, Leaf(0))
                        }
                    };
                    let part = self.here.part(leaf, 40);
                    let next = part.to;
                    self.log.push(Record::Part(part));
                    match next {
                        Some(leaf) => self.writing = Some((from, leaf)),
                        None => self.complete = from,
                    }
                }
                // Segment boundaries are arbitrary, so some records before the snapshot may remain.
                Action::Forget(some) => {
                    let may = self.complete.saturating_sub(self.forgotten);
                    self.forgotten += may * usize::from(*some) / 255;
                }
            }
        }
    }

    #[test]
    fn an_unsupported_record_is_refused_with_its_version() {
        let bytes = Record::Pruned(NodeTag(1)).encode();
        let with = |at: usize, value: u8| {
            let mut bytes = bytes.clone();
            bytes[at] = value;
            Record::decode(&bytes).unwrap_err().to_string()
        };
        assert_eq!(with(0, 9), "record of version 9; this release reads versions 2 to 3");
        assert_eq!(with(1, 10), "record of unknown kind 10 in version 3, which has kinds 0 to 9");
        assert!(Record::decode(&[]).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

        #[test]
        fn replaying_a_compacted_log_restores_the_state(actions in actions()) {
            let mut world = World::new();
            actions.iter().for_each(|act| world.act(act));
            let mut again = Store::new(NodeTag(0));
            for record in &world.log[world.forgotten..] {
                let record = Record::decode(&record.encode()).unwrap();
                again.replay(&record);
            }
            let entries = |store: &Store| -> Vec<(Slot, Cell)> {
                store.iter().map(|(slot, cell)| (slot.clone(), cell.clone())).collect()
            };
            prop_assert_eq!(entries(&again), entries(&world.here));
            prop_assert_eq!(again.history(), world.here.history());
            let all = Interest::all();
            prop_assert_eq!(again.digests(&all).root(), world.here.digests(&all).root());
        }
    }
}
