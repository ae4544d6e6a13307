//! The process that holds a name. It stores numbers, and merges them into the winner when it loses
//! a name conflict.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{
    core::{Clock, NodeId},
    dist::{Lost, RowKey, directory::Why},
    process::AnyProcess,
};

use crate::{ms, secs};

pub(super) type Numbers = Arc<Mutex<BTreeSet<u32>>>;

/// A registered process that stores a set of numbers.
pub(super) struct Holder {
    numbers: Numbers,
    is_sealed: bool,
}

#[purlin::server(kind = "sim.Holder")]
impl Holder {
    #[init]
    fn open(numbers: Numbers) -> Self {
        Self { numbers, is_sealed: false }
    }

    /// Returns the numbers and rejects further additions. Called after losing the name.
    #[call]
    fn seal(&mut self) -> Vec<u32> {
        self.is_sealed = true;
        self.numbers.lock().iter().copied().collect()
    }

    /// Adds `numbers` unless sealed. Returns whether they were added.
    #[call]
    pub(super) fn absorb(&mut self, numbers: Vec<u32>) -> bool {
        if !self.is_sealed {
            self.numbers.lock().extend(numbers);
        }
        !self.is_sealed
    }
}

/// The record of a successful registration.
pub(super) struct Registration {
    pub(super) key: String,
    pub(super) on: NodeId,
    pub(super) at: RowKey,
    pub(super) process: AnyProcess,
    pub(super) numbers: Numbers,
    pub(super) from: Duration,
    pub(super) until: Option<Duration>,
    /// The scenario explicitly unregistered the name.
    pub(super) is_unregistered: bool,
    /// The scenario asked the process to stop.
    pub(super) is_ending: bool,
    /// The reason for the removal, as reported by the owner node.
    pub(super) ended: Option<Why>,
    pub(super) merged: Option<Merged>,
}

impl Registration {
    pub(super) fn is_held(&self) -> bool {
        self.ended.is_none() && !self.is_unregistered && self.process.is_alive()
    }

    /// Whether this registration lost a conflict and the scenario did not also stop its process.
    pub(super) fn is_beaten(&self) -> bool {
        self.ended == Some(Why::Conflict) && !self.is_ending
    }
}

/// The outcome of merging a conflict loser's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Merged {
    pub(super) how: How,
    /// The merge started after all faults were healed.
    pub(super) in_calm: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum How {
    UnderWay,
    /// The holder of the name accepted the state.
    Brought,
    /// The loser exited before its state was read.
    TooLate,
    /// The name had no other holder for one second, starting at this time.
    ToNobody(Duration),
    /// The merge was cancelled after this duration, normally by the merge timeout.
    CutShort(Duration),
}

/// Records merge outcomes. Uses a weak reference, because the node owns the conflict hook and the
/// hook must not keep the node alive.
#[derive(Clone)]
pub(super) struct Notes {
    made: Weak<Mutex<Vec<Registration>>>,
    is_calm: Arc<AtomicBool>,
    clock: Arc<dyn Clock>,
}

impl Notes {
    pub(super) fn new(
        made: &Arc<Mutex<Vec<Registration>>>,
        is_calm: &Arc<AtomicBool>,
        clock: &Arc<dyn Clock>,
    ) -> Self {
        let (made, is_calm) = (Arc::downgrade(made), Arc::clone(is_calm));
        Self { made, is_calm, clock: Arc::clone(clock) }
    }

    fn now(&self) -> Duration {
        self.clock.now().since_start()
    }

    fn note(&self, at: &RowKey, merged: Merged) {
        if let Some(made) = self.made.upgrade()
            && let Some(it) = made.lock().iter_mut().find(|it| it.at == *at)
        {
            it.merged = Some(merged);
        }
    }
}

/// A merge in progress. Dropping it before it finishes records a cancellation.
struct Merging {
    notes: Notes,
    at: RowKey,
    began: Duration,
    in_calm: bool,
    how: Option<How>,
}

impl Merging {
    fn begin(notes: Notes, at: RowKey) -> Self {
        let in_calm = notes.is_calm.load(Ordering::Relaxed);
        notes.note(&at, Merged { how: How::UnderWay, in_calm });
        Self { began: notes.now(), notes, at, in_calm, how: None }
    }
}

impl Drop for Merging {
    fn drop(&mut self) {
        let how =
            self.how.unwrap_or_else(|| How::CutShort(self.notes.now().saturating_sub(self.began)));
        self.notes.note(&self.at, Merged { how, in_calm: self.in_calm });
    }
}

/// Sends the loser's state to the current holder of the name. Retries if that holder also loses the
/// name.
pub(super) async fn merge(lost: Lost, notes: Notes) {
    let mut merging = Merging::begin(notes, lost.mine.at.clone());
    merging.how = Some(bring(lost, &merging).await);
}

async fn bring(lost: Lost, merging: &Merging) -> How {
    let loser = lost.process.downcast::<Holder>().expect("nothing else has names here");
    let Ok(numbers) = HolderHandle::from(loser).seal().await else { return How::TooLate };
    let mut missing_since = None;
    loop {
        match lost.registry.address::<Holder>(&lost.mine.key) {
            Ok(Some(winner)) if winner.pid() != lost.process.pid() => {
                missing_since = None;
                let winner = HolderHandle::from(winner).within(secs(1));
                if let Ok(true) = winner.absorb(numbers.clone()).await {
                    return How::Brought;
                }
            }
            _ => {
                let now = merging.notes.now();
                let since = *missing_since.get_or_insert(now);
                if now - since > secs(1) {
                    return How::ToNobody(since);
                }
            }
        }
        tokio::time::sleep(ms(50)).await;
    }
}
