//! Puts idle children to sleep sooner under memory pressure.

use std::{ops::Bound, sync::Arc, time::Duration};

use purlin_core::Instant;

use super::{Core, Output, Stage};

/// Divisor of the idle timeout under memory pressure.
const IDLE_DIVISOR: u32 = 16;
/// Maximum children examined per step, because a step blocks other work.
const BATCH_SIZE: usize = 1_000;
/// Delay between batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Delay between full scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The cursor and next due time of the scan for idle children.
#[derive(Debug)]
pub(super) struct IdleScan {
    after: Option<Arc<str>>,
    pub(super) at: Instant,
}

impl Core {
    /// Sets whether this node is short of memory. While it is, children sleep after a sixteenth of
    /// their idle timeout.
    pub fn set_short_of_memory(&mut self, now: Instant, is_short: bool) {
        if is_short != self.idle_scan.is_some() {
            self.idle_scan = is_short.then_some(IdleScan { after: None, at: now });
        }
    }

    /// Returns the effective idle timeout of the child `id`.
    pub(super) fn sleeps_after(&self, id: &str) -> Option<Duration> {
        let idle_for = self.idle_for(id)?;
        Some(if self.idle_scan.is_some() { idle_for / IDLE_DIVISOR } else { idle_for })
    }

    /// Probes the next batch of local children that have an idle timeout, if the scan is due.
    pub(super) fn scan_idle(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(idle_scan) = self.idle_scan.take_if(|idle_scan| idle_scan.at <= now) else {
            return;
        };
        let from = idle_scan.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut last = None;
        for (nth, id) in self.children.ids_from(from).take(BATCH_SIZE).enumerate() {
            last = (nth + 1 == BATCH_SIZE).then(|| Arc::clone(id));
            let local = self.children[id].local.as_deref();
            if let Some(Stage::Running(process)) = local.map(|local| &local.stage)
                && self.idle_for(id).is_some()
            {
                out.push(Output::Probe(Arc::clone(id), *process));
            }
        }
        let pause = if last.is_some() { BATCH_INTERVAL } else { SCAN_INTERVAL };
        self.idle_scan = Some(IdleScan { after: last, at: now + pause });
    }
}
