//! Stops writes and waits for their replication when the node leaves.

use std::{
    sync::{Arc, OnceLock, Weak, atomic::Ordering},
    time::Duration,
};

use purlin_cluster::{Cluster, drain::Intake};
use purlin_core::Instant;
use purlin_store::AppendError;

use super::{Inner, ReplicaSet, error::StateError};
use crate::sync::Delivery;

/// How a draining node handles writes that arrive after it has finished its accepted work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LateWrites {
    /// Late writes are refused with [`StateError::Leaving`].
    Refused,
    /// Late writes are accepted but may never be replicated. Use this for the node's own
    /// bookkeeping. Code that writes on behalf of a user must call [`ReplicaSet::check_open`]
    /// first.
    Taken,
}

impl ReplicaSet {
    /// Makes a drain of this node wait until its neighbours have all local writes. The wait begins
    /// after all accepted requests are answered, because they may write. `late` decides how later
    /// writes are handled.
    pub fn leave_with(&self, cluster: &Cluster, late: LateWrites) {
        let inner = Arc::downgrade(&self.inner);
        cluster.add_intake(Arc::new(ReplicaIntake { inner, late, since: OnceLock::new() }));
    }

    /// Prepares this node to leave without a drain. Applies `late` to further writes, and waits up
    /// to `within` for the neighbours to receive the earlier ones. Returns the number of neighbours
    /// that may still lack writes.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting only.
    pub async fn leave(&self, late: LateWrites, within: Duration) -> usize {
        self.inner.leave(late);
        let until = self.inner.clock.now() + within;
        loop {
            let behind = self.inner.neighbours_behind(true);
            if behind == 0 || self.inner.clock.now() >= until {
                return behind;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns a function that checks whether a neighbour has the writes made so far.
    pub(crate) fn watch_delivery(&self) -> impl Fn() -> Delivery + use<> {
        let (inner, upto) = (Arc::clone(&self.inner), self.inner.sync.lock().last_written());
        move || {
            let (mut sync, mut out) = (inner.sync.lock(), Vec::new());
            let delivery = sync.delivery(inner.clock.now(), upto, &mut out);
            inner.apply_outputs(&sync, out);
            delivery
        }
    }

    /// Checks that writes on behalf of users are still accepted.
    ///
    /// # Errors
    /// [`StateError::Leaving`] when this node is leaving or has left.
    pub fn check_open(&self) -> Result<(), StateError> {
        match self.inner.shutdown.is_leaving.load(Ordering::Relaxed) {
            true => Err(StateError::Leaving),
            false => Ok(()),
        }
    }

    /// Closes the set, which stays readable but no longer changes. On success, all local writes are
    /// on disk and nothing more is written to it.
    ///
    /// # Errors
    /// As [`ReplicaSet::persisted`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting only.
    pub async fn close(&self) -> Result<(), AppendError> {
        {
            let _no_writer = self.inner.sync.lock();
            let shutdown = &self.inner.shutdown;
            for ends in [&shutdown.is_leaving, &shutdown.refuses, &shutdown.is_closed] {
                ends.store(true, Ordering::Relaxed);
            }
        }
        self.inner.closed.send_replace(true);
        self.persisted().await
    }
}

impl Inner {
    fn leave(&self, late: LateWrites) {
        // The lock ensures that each write is either awaited by the drain or refused.
        let sync = self.sync.lock();
        self.shutdown.is_leaving.store(true, Ordering::Relaxed);
        // With no neighbours, no replica can miss a write. The final writes of stopping processes
        // still reach the disk.
        let has_neighbours = sync.has_neighbours() || self.overlay.lock().unconfirmed_links() > 0;
        if late == LateWrites::Refused && has_neighbours {
            self.shutdown.refuses.store(true, Ordering::Relaxed);
        }
    }

    fn neighbours_behind(&self, waits_for_handshake: bool) -> usize {
        let mut out = Vec::new();
        let mut sync = self.sync.lock();
        let behind = sync.neighbours_behind(self.clock.now(), waits_for_handshake, &mut out);
        self.apply_outputs(&sync, out);
        behind + if waits_for_handshake { self.overlay.lock().unconfirmed_links() } else { 0 }
    }
}

/// How long a drain waits for neighbours that have not answered the greeting and may not run this
/// set. Matches how long it waits for members to confirm an announcement.
const GREETED_WITHIN: Duration = Duration::from_secs(2);

/// The drain hook that waits for the set's writes to replicate.
struct ReplicaIntake {
    inner: Weak<Inner>,
    late: LateWrites,
    /// When the drain began waiting for this set.
    since: OnceLock<Instant>,
}

impl Intake for ReplicaIntake {
    fn name(&self) -> &str {
        self.inner.upgrade().map_or("replicated data", |inner| inner.config.name)
    }

    fn refuse_new(&self) {
        if let Some(inner) = self.inner.upgrade() {
            inner.leave(self.late);
        }
    }

    fn in_flight(&self) -> usize {
        let Some(inner) = self.inner.upgrade() else { return 0 };
        let now = inner.clock.now();
        let waited = now.saturating_since(*self.since.get_or_init(|| now));
        inner.neighbours_behind(waited < GREETED_WITHIN)
    }

    fn closes_last(&self) -> bool {
        true
    }

    fn left_behind(&self) -> Option<String> {
        let behind = self.inner.upgrade()?.neighbours_behind(true);
        (behind > 0).then(|| format!("members that may lack writes made here: {behind}"))
    }
}
