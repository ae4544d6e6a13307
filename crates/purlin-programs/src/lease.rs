//! Leases for singleton programs.
//!
//! The node renews the lease and stops the program if renewal fails. A paused node can do neither,
//! so the guard also receives the lease's remaining time and enforces it with its own clock.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Clock, NodeId};
use purlin_services::lease::{Fencing, HeldLease, RETRY_INTERVAL};
use purlin_supervisor::{WaitReporter, report_lease_waits};
use tokio::sync::OwnedMutexGuard;

use crate::run::{Watchdog, WeakProgram};

/// How long a start waits for the lease. Long enough for a crashed node's lease to expire, and
/// shorter than the start timeout.
const WAIT_MAX: Duration = Duration::from_secs(25);

/// Timeout for releasing a lease.
const RELEASE_WITHIN: Duration = Duration::from_secs(1);

/// Prefix of the lease names.
const LEASE_PREFIX: &str = "program/";

/// A token from this number on is a time in microseconds. A lower one counts leases.
const CLOCK_TOKENS_MIN: u64 = 1 << 48;
/// A token that is further behind the start of its program, in microseconds, counts leases too.
const CLOCK_ERROR_MAX: u64 = 86_400_000_000;
/// A floor is a whole millisecond plus the number of placements, which two sides of a partition may count
/// differently.
const PLACEMENTS_PER_MS: u64 = 1_000;

/// Manages the leases of one node's singleton programs.
///
/// Each start of a singleton requires a new lease, whose fencing token is greater than that of
/// every earlier start on any node.
#[derive(Debug)]
pub struct SingletonLeases {
    fencing: Fencing,
    /// The token of each program's last lease on this node, or 0 once it is released. The inner
    /// lock is held until the program exits.
    last: Mutex<BTreeMap<Arc<str>, Arc<tokio::sync::Mutex<u64>>>>,
    /// Publishes why a program is waiting for its lease.
    reporter: OnceLock<WaitReporter>,
}

/// The lease for one run of a program.
#[derive(Debug)]
pub(crate) struct RunLease {
    lease: Arc<HeldLease>,
    last: OwnedMutexGuard<u64>,
    /// Added to the token of a lease service that cannot raise its tokens.
    offset: u64,
}

impl SingletonLeases {
    /// Creates a manager that acquires leases from `fencing`.
    #[must_use]
    pub fn new(fencing: Fencing) -> Self {
        Self { fencing: fencing.checked(), last: Mutex::default(), reporter: OnceLock::new() }
    }

    /// Sets `reporter` as the channel that reports to all nodes why a program is waiting for its
    /// lease.
    pub(crate) fn set_reporter(&self, reporter: WaitReporter) {
        // Once per node.
        self.reporter.set(reporter).ok();
    }

    fn last_of(&self, name: &Arc<str>) -> Arc<tokio::sync::Mutex<u64>> {
        let mut all = self.last.lock();
        // Drop the entries of programs that are not running and whose last lease was released.
        all.retain(|_, last| {
            Arc::strong_count(last) > 1 || last.try_lock().is_ok_and(|token| *token > 0)
        });
        Arc::clone(all.entry(Arc::clone(name)).or_default())
    }

    /// Waits until the node `holder` has acquired the lease of `name`. Its token exceeds `floor`.
    /// The caller passes a `floor` above the tokens of the program's earlier runs without a lease.
    ///
    /// # Errors
    /// The reason why the lease was not acquired within [`WAIT_MAX`].
    pub(crate) async fn acquire(
        &self,
        name: &Arc<str>,
        holder: &NodeId,
        floor: u64,
        clock: &Arc<dyn Clock>,
    ) -> Result<RunLease, String> {
        let leased = format!("{LEASE_PREFIX}{name}");
        let awaited = Arc::new(Mutex::new("the previous run on this node to exit".to_owned()));
        let (reporter, program, latest) =
            (self.reporter.get().cloned(), Arc::clone(name), Arc::clone(&awaited));
        let fencing = report_lease_waits(self.fencing.clone(), move |missing| {
            if let Some(missing) = missing {
                missing.clone_into(&mut latest.lock());
            }
            if let Some(reporter) = &reporter {
                reporter.set(&program, missing);
            }
        });
        let waiting = async {
            // Wait for the previous run, which may just have been killed.
            let mut last = self.last_of(name).lock_owned().await;
            let mut lease = HeldLease::acquire(&fencing, clock, &leased, holder, *last).await;
            *last = lease.token();
            // The raise must also pass the tokens that other programs got with an offset.
            let counted = Some(lease.token()).filter(|it| *it < CLOCK_TOKENS_MIN).unwrap_or(0);
            let now = clock.wall().as_millis().saturating_mul(1_000);
            let target = floor.max(now).saturating_add(PLACEMENTS_PER_MS + counted);
            if lease.token() < floor && (raise_tokens(&fencing, target).await || !lease.is_held()) {
                lease = HeldLease::acquire(&fencing, clock, &leased, holder, *last).await;
                *last = lease.token();
            }
            let times_from = CLOCK_TOKENS_MIN.max(floor.saturating_sub(CLOCK_ERROR_MAX));
            // An offset would double a time, and a later run without one would get a lower token.
            while (times_from..floor).contains(&lease.token()) {
                "the clock of the lease service to pass the start of the program"
                    .clone_into(&mut awaited.lock());
                tokio::time::sleep(RETRY_INTERVAL).await;
                lease = HeldLease::acquire(&fencing, clock, &leased, holder, *last).await;
                *last = lease.token();
            }
            let offset = match lease.token() < times_from && floor >= CLOCK_TOKENS_MIN {
                true => floor.saturating_add(1).next_multiple_of(PLACEMENTS_PER_MS),
                false => 0,
            };
            RunLease { lease: Arc::new(lease), last, offset }
        };
        tokio::time::timeout(WAIT_MAX, waiting)
            .await
            .map_err(|_late| format!("timed out after {WAIT_MAX:?} waiting for {}", awaited.lock()))
    }
}

/// Retries until the lease service replies. Returns whether it raised its tokens.
async fn raise_tokens(fencing: &Fencing, floor: u64) -> bool {
    loop {
        match fencing.leases.raise_tokens(floor).await {
            Ok(is_raised) => return is_raised,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

impl RunLease {
    /// Returns the fencing token, which is passed in `PURLIN_FENCE`.
    pub(crate) fn token(&self) -> u64 {
        self.offset + self.lease.token()
    }

    /// Returns the program's deadline, which each renewal extends.
    pub(crate) fn watchdog(&self) -> Watchdog {
        Watchdog::Leased(Arc::clone(&self.lease))
    }

    /// Renews the lease until the program exits, then releases it. Stops the program if the lease
    /// is lost.
    pub(crate) async fn hold(self, mut program: WeakProgram, lost: impl FnOnce(&str)) {
        let why = tokio::select! {
            biased;
            () = program.ended() => None,
            why = self.lease.keep() => Some(why.to_string()),
        };
        if let Some(why) = why {
            lost(&why);
            program.end_within(self.lease.grace_period()).await;
        }
        self.release().await;
    }

    /// Releases the lease. The program must not be running.
    pub(crate) async fn release(mut self) {
        // If the release fails, the lease expires, and `last` keeps its token for the next run. Use
        // a timeout because the next run waits for this one, and a service without quorum replies
        // slowly.
        let released = self.lease.release();
        if matches!(tokio::time::timeout(RELEASE_WITHIN, released).await, Ok(Ok(()))) {
            *self.last = 0;
        }
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Turns;
