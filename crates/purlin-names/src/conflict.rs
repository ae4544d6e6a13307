//! Merges, notifies and stops a local process that lost its name to another node.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::RwLock;
use purlin_process::{AnyProcess, ExitReason};
use tokio::sync::Semaphore;

use crate::{
    merge::{self, Merge},
    row::Entry,
};

/// How many merges of conflicting names run at once.
const MERGES_MAX: usize = 64;

/// What happens to a process that loses its name to a process on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnConflict {
    /// The process receives [`NameLost`] and is stopped, so that only one copy keeps running.
    #[default]
    Stop,
    /// The process is notified and keeps running.
    Tell,
}

/// Sent as [`Info::Message`](purlin_process::Info::Message) to a process that lost a name conflict.
#[derive(Debug, Clone)]
pub struct NameLost {
    /// The loser's registration.
    pub mine: Arc<Entry>,
    /// The winner's registration.
    pub winner: Arc<Entry>,
}

/// A merge callback. Receives the losing process and both registrations.
pub(crate) type MergeCallback = Arc<dyn Merge<(AnyProcess, NameLost)>>;

/// Holds the merge callback of each scope, and limits how many run at once.
pub(crate) struct ConflictResolver {
    merges: RwLock<BTreeMap<Arc<str>, MergeCallback>>,
    permits: Arc<Semaphore>,
}

impl ConflictResolver {
    pub(crate) fn new() -> Self {
        Self { merges: RwLock::default(), permits: Arc::new(Semaphore::new(MERGES_MAX)) }
    }

    pub(crate) fn set_merge(&self, scope: &Arc<str>, merge: MergeCallback) {
        self.merges.write().insert(Arc::clone(scope), merge);
    }

    /// Spawns a task that runs the scope's merge callback, then notifies the losing `process`.
    pub(crate) fn resolve(&self, process: AnyProcess, lost: NameLost, policy: OnConflict) {
        let merge = self.merges.read().get(&lost.mine.scope).cloned();
        let permits = Arc::clone(&self.permits);
        tokio::spawn(async move {
            if let Some(merge) = merge {
                let _permit = permits.acquire().await;
                merge::run(merge, (process.clone(), lost.clone()), &lost.mine.key).await;
            }
            notify_loser(&process, lost, policy);
        });
    }
}

fn notify_loser(process: &AnyProcess, lost: NameLost, policy: OnConflict) {
    let winner =
        lost.winner.pid().map_or_else(|| "another process".to_owned(), |pid| pid.to_string());
    let reason = ExitReason::stopped(format!("lost the name {:?} to {winner}", lost.mine.key));
    // Fails if the process is exiting or its mailbox is full. The stop below still applies.
    process.send_info(lost).ok();
    match policy {
        OnConflict::Stop => process.stop(reason),
        OnConflict::Tell => {}
    }
}
