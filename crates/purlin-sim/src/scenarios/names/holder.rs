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
    names::{NameConflict, RowKey, directory::ChangeReason},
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
    pub(super) ended: Option<ChangeReason>,
    pub(super) merged: Option<MergeRecord>,
}

impl Registration {
    pub(super) fn is_held(&self) -> bool {
        self.ended.is_none() && !self.is_unregistered && self.process.is_alive()
    }

    /// Whether this registration lost a conflict and the scenario did not also stop its process.
    pub(super) fn lost_conflict(&self) -> bool {
        self.ended == Some(ChangeReason::Conflict) && !self.is_ending
    }
}

/// The outcome of merging a conflict loser's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MergeRecord {
    pub(super) outcome: MergeOutcome,
    /// The merge started after all faults were healed.
    pub(super) after_heal: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeOutcome {
    InProgress,
    /// The holder of the name accepted the state.
    Delivered,
    /// The loser exited before its state was read.
    LoserExited,
    /// The name had no other holder for one second, starting at this time.
    NoHolder(Duration),
    /// The merge was cancelled after this duration, normally by the merge timeout.
    Cancelled(Duration),
}

/// Records merge outcomes. Uses a weak reference, because the node owns the conflict hook and the
/// hook must not keep the node alive.
#[derive(Clone)]
pub(super) struct MergeRecorder {
    registrations: Weak<Mutex<Vec<Registration>>>,
    is_healed: Arc<AtomicBool>,
    clock: Arc<dyn Clock>,
}

impl MergeRecorder {
    pub(super) fn new(
        registrations: &Arc<Mutex<Vec<Registration>>>,
        is_healed: &Arc<AtomicBool>,
        clock: &Arc<dyn Clock>,
    ) -> Self {
        let (registrations, is_healed) = (Arc::downgrade(registrations), Arc::clone(is_healed));
        Self { registrations, is_healed, clock: Arc::clone(clock) }
    }

    fn now(&self) -> Duration {
        self.clock.now().since_start()
    }

    fn record(&self, at: &RowKey, merged: MergeRecord) {
        if let Some(registrations) = self.registrations.upgrade()
            && let Some(it) = registrations.lock().iter_mut().find(|it| it.at == *at)
        {
            it.merged = Some(merged);
        }
    }
}

/// A merge in progress. Dropping it before it finishes records a cancellation.
struct MergeGuard {
    recorder: MergeRecorder,
    at: RowKey,
    began: Duration,
    after_heal: bool,
    outcome: Option<MergeOutcome>,
}

impl MergeGuard {
    fn begin(recorder: MergeRecorder, at: RowKey) -> Self {
        let after_heal = recorder.is_healed.load(Ordering::Relaxed);
        recorder.record(&at, MergeRecord { outcome: MergeOutcome::InProgress, after_heal });
        Self { began: recorder.now(), recorder, at, after_heal, outcome: None }
    }
}

impl Drop for MergeGuard {
    fn drop(&mut self) {
        let outcome = self.outcome.unwrap_or_else(|| {
            MergeOutcome::Cancelled(self.recorder.now().saturating_sub(self.began))
        });
        self.recorder.record(&self.at, MergeRecord { outcome, after_heal: self.after_heal });
    }
}

/// Sends the loser's state to the current holder of the name. Retries if that holder also loses the
/// name.
pub(super) async fn merge(lost: NameConflict, recorder: MergeRecorder) {
    let mut merging = MergeGuard::begin(recorder, lost.mine.at.clone());
    merging.outcome = Some(send_to_winner(lost, &merging).await);
}

async fn send_to_winner(lost: NameConflict, merging: &MergeGuard) -> MergeOutcome {
    let loser = lost.process.downcast::<Holder>().expect("only holders are registered");
    let Ok(numbers) = HolderHandle::from(loser).seal().await else {
        return MergeOutcome::LoserExited;
    };
    let mut missing_since = None;
    loop {
        match lost.registry.address::<Holder>(&lost.mine.key) {
            Ok(Some(winner)) if winner.pid() != lost.process.pid() => {
                missing_since = None;
                let winner = HolderHandle::from(winner).within(secs(1));
                if let Ok(true) = winner.absorb(numbers.clone()).await {
                    return MergeOutcome::Delivered;
                }
            }
            _ => {
                let now = merging.recorder.now();
                let since = *missing_since.get_or_insert(now);
                if now - since > secs(1) {
                    return MergeOutcome::NoHolder(since);
                }
            }
        }
        tokio::time::sleep(ms(50)).await;
    }
}
