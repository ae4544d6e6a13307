//! The ledgers, dead letters and leases of one pipeline, in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_core::WallTime;
use tokio_util::sync::CancellationToken;

use super::Faults;
use crate::{
    BoxFuture, Counts, DeadLetter, Failure, Hole, Ledger,
    runner::{Change, Store},
};

/// What a cluster stores for one pipeline. Clones share it. Its clock counts its writes.
#[derive(Clone, Default)]
pub struct TestStore(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    faults: Faults,
}

#[derive(Default)]
struct State {
    ledgers: BTreeMap<String, Ledger>,
    letters: Vec<DeadLetter>,
    /// The identities of `letters`.
    buried: BTreeSet<String>,
    leases: BTreeMap<String, Arc<tokio::sync::Mutex<()>>>,
    /// Ends the current leases.
    expiry: CancellationToken,
    writers: u64,
    writes: u64,
}

impl TestStore {
    /// Returns the faults of its reads and writes.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.0.faults
    }

    /// Returns the ledger of each partition.
    #[must_use]
    pub fn partitions(&self) -> BTreeMap<String, Ledger> {
        self.0.state.lock().ledgers.clone()
    }

    /// Returns the counts of all partitions together.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let mut sum = Counts::default();
        self.0.state.lock().ledgers.values().for_each(|ledger| sum += ledger.counts);
        sum
    }

    /// Returns the holes of all partitions.
    #[must_use]
    pub fn holes(&self) -> Vec<Hole> {
        self.0.state.lock().ledgers.values().flat_map(|ledger| ledger.holes.clone()).collect()
    }

    /// Returns the dead letters, oldest first. One with an identity is kept once.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        self.0.state.lock().letters.clone()
    }

    /// Ends all leases, as if their holders had lost the majority.
    pub fn expire_leases(&self) {
        std::mem::take(&mut self.0.state.lock().expiry).cancel();
    }

    /// Makes the next reader of the log `partition` start at `position`.
    ///
    /// # Panics
    /// If the partition was never read.
    pub fn rewind(&self, partition: &str, position: u64) {
        let mut state = self.0.state.lock();
        let now = state.tick();
        state.ledgers.get_mut(partition).expect("the partition must exist").rewind(position, now);
    }

    /// Returns a number that is far from those of all other runs.
    pub(super) fn next_writer(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.writers += 1;
        state.writers << 32
    }
}

impl State {
    fn tick(&mut self) -> WallTime {
        self.writes += 1;
        WallTime::from_millis(self.writes)
    }
}

impl Store for TestStore {
    fn update<'a>(
        &'a self,
        partitions: &'a [Arc<str>],
        change: Change<'a>,
    ) -> BoxFuture<'a, Result<Vec<Ledger>, Failure>> {
        Box::pin(self.0.faults.apply(move || {
            let mut state = self.0.state.lock();
            let now = state.tick();
            let changed = partitions.iter().enumerate().map(|(at, name)| {
                let ledger = state.ledgers.entry(name.to_string()).or_default();
                change(at, ledger, now);
                ledger.clone()
            });
            changed.collect()
        }))
    }

    fn ledgers(&self) -> BoxFuture<'_, Result<Vec<(String, Ledger)>, Failure>> {
        Box::pin(self.0.faults.apply(|| self.partitions().into_iter().collect()))
    }

    fn bury<'a>(&'a self, letters: &'a [DeadLetter]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.0.faults.apply(move || {
            let mut state = self.0.state.lock();
            for letter in letters {
                if letter.message.identity().is_none_or(|identity| state.buried.insert(identity)) {
                    state.letters.push(letter.clone());
                }
            }
        }))
    }

    fn lease<'a>(&'a self, part: &'a str) -> BoxFuture<'a, BoxFuture<'static, ()>> {
        let lease = Arc::clone(self.0.state.lock().leases.entry(part.to_owned()).or_default());
        Box::pin(lease.lock_owned().map(|held| -> BoxFuture<'static, ()> {
            let expiry = self.0.state.lock().expiry.clone();
            Box::pin(expiry.cancelled_owned().map(|()| drop(held)))
        }))
    }
}

impl fmt::Debug for TestStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.0.state.lock();
        write!(f, "{} dead letters, and the ledgers {:?}", state.letters.len(), state.ledgers)
    }
}
