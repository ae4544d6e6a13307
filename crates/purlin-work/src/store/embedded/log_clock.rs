//! The time of leases and rates, which omits the outages of the disk.
//!
//! No lease can be renewed during an outage. If that time counted, the first write afterwards would
//! expire the lease, and the results of the running jobs would be refused.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant};
use purlin_work_engine::Now;

use crate::backoff::millis;

/// A slower write counts as an outage.
const WRITE_TIME_MAX: Duration = Duration::from_millis(250);

pub(super) struct LogClock {
    clock: Arc<dyn Clock>,
    opened_at: Instant,
    /// The log time at `opened_at`.
    base_ms: u64,
    outages: Mutex<Outages>,
}

#[derive(Default)]
struct Outages {
    total: Duration,
    /// When the latest write ended, if it failed.
    failed_at: Option<Instant>,
}

impl LogClock {
    pub(super) fn new(clock: Arc<dyn Clock>, base_ms: u64) -> Self {
        Self { opened_at: clock.now(), clock, base_ms, outages: Mutex::default() }
    }

    pub(super) fn now(&self) -> Now {
        let open = self.clock.now().saturating_since(self.opened_at);
        let writable = open.saturating_sub(self.outages.lock().total);
        Now {
            wall_ms: self.clock.wall().as_millis(),
            log_ms: self.base_ms.saturating_add(millis(writable)),
        }
    }

    /// Omits the time since a failed write. Until this call the clock runs, so that timers still
    /// become due and cause the write that ends the outage.
    pub(super) fn start_write(&self) -> Instant {
        let (now, mut outages) = (self.clock.now(), self.outages.lock());
        if let Some(failed_at) = outages.failed_at.take() {
            outages.total += now.saturating_since(failed_at);
        }
        now
    }

    pub(super) fn end_write(&self, started_at: Instant, is_stored: bool) {
        let (now, mut outages) = (self.clock.now(), self.outages.lock());
        let took = now.saturating_since(started_at);
        if !is_stored || took > WRITE_TIME_MAX {
            outages.total += took;
        }
        outages.failed_at = (!is_stored).then_some(now);
    }
}
