//! Runs a [`LeaseKeeper`] on its own task, for guards that release their lease when dropped.

use std::{future::Future, sync::Arc, time::Duration};

use purlin_core::{Clock, Instant, SystemClock};
use tokio::{sync::mpsc, task::AbortHandle, time::timeout};

use super::{LeaseKeeper, Renewal, usable_for};

/// The service that granted a lease, to which its [`Keeper`] sends requests.
///
/// This is a group in this cluster, or an external service such as etcd.
pub trait Lessor: Send + Sync + 'static {
    /// Renews the lease for another time to live. Waits up to `within` for the reply. Calls may
    /// overlap.
    fn renew(&self, within: Duration) -> impl Future<Output = Renewal> + Send;

    /// Releases the lease and everything attached to it. Waits up to `within` for the reply. On
    /// failure the lease expires on its own.
    fn give_back(&self, within: Duration) -> impl Future<Output = ()> + Send;
}

/// Renews a lease in the background. Dropping the keeper releases the lease.
///
/// It follows the [schedule](super) of every [`LeaseKeeper`].
#[derive(Debug)]
pub struct Keeper {
    lease: u64,
    inner: Arc<LeaseKeeper>,
    release: Option<mpsc::Sender<()>>,
    task: AbortHandle,
}

impl Keeper {
    /// As [`Keeper::start_by`] with the system clock. A system suspend between `asked` and this
    /// call is not counted.
    #[must_use]
    pub fn start(
        lessor: impl Lessor,
        lease: u64,
        asked: tokio::time::Instant,
        ttl: Duration,
    ) -> Self {
        let clock = Arc::new(SystemClock::new());
        // The lease was requested before this clock started, so subtract the elapsed time.
        let asked_ago = asked.elapsed();
        let until = clock.continuous() + usable_for(ttl).saturating_sub(asked_ago);
        Self::spawn(LeaseKeeper::with_deadline(clock, until, ttl), lessor, lease)
    }

    /// Starts renewing the lease with ID `lease`, which lasts `ttl` after each renewal. `asked` is
    /// the [continuous](Clock::continuous) time of `clock` when the lease was requested. Requires a
    /// tokio runtime.
    #[must_use]
    pub fn start_by(
        clock: Arc<dyn Clock>,
        lessor: impl Lessor,
        lease: u64,
        asked: Instant,
        ttl: Duration,
    ) -> Self {
        Self::spawn(LeaseKeeper::new(clock, asked, ttl), lessor, lease)
    }

    fn spawn(inner: LeaseKeeper, lessor: impl Lessor, lease: u64) -> Self {
        let inner = Arc::new(inner);
        let (release, released) = mpsc::channel(1);
        let task = tokio::spawn(run(Arc::clone(&inner), lessor, released)).abort_handle();
        Self { lease, inner, release: Some(release), task }
    }

    /// Returns the lease ID.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.lease
    }

    /// Returns whether the lease is still held, according to the local clock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.inner.is_held()
    }

    /// Returns the time until the lease is considered lost, unless it is renewed.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.inner.remaining()
    }

    /// Returns when the lease will be considered lost, assuming no renewal and no system suspend.
    #[must_use]
    pub fn until(&self) -> tokio::time::Instant {
        tokio::time::Instant::now() + self.remaining()
    }

    /// Completes when the lease is considered lost. The future may outlive the keeper.
    ///
    /// # Cancel safety
    /// Safe.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.inner.lost()
    }

    /// Stops renewing the lease without releasing it.
    pub fn detach(mut self) {
        self.task.abort();
        self.release = None;
    }

    /// Releases the lease. Waits up to `within` for the reply.
    pub async fn end(mut self, within: Duration) {
        if let Some(release) = self.release.take() {
            // The task holds the receiver, so the channel closes when the task ends.
            if release.send(()).await.is_ok() {
                // On timeout the lease expires on its own.
                timeout(within, release.closed()).await.unwrap_or_default();
            }
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        // Dropping the sender makes the task release the lease. The task ends within one time to
        // live. Without a runtime it cannot send the request, so it is aborted.
        if self.release.take().is_none() {
            return;
        }
        if tokio::runtime::Handle::try_current().is_err() {
            self.task.abort();
        }
    }
}

/// Renews the lease until it is lost or `released` signals, and then releases it.
async fn run(keeper: Arc<LeaseKeeper>, lessor: impl Lessor, mut released: mpsc::Receiver<()>) {
    tokio::select! {
        biased;
        _ = released.recv() => {}
        _ = keeper.keep(|within| lessor.renew(within), || {}) => {}
    }
    // Mark the lease as lost first, whether or not the release succeeds.
    keeper.mark_lost();
    lessor.give_back(keeper.ttl).await;
}
