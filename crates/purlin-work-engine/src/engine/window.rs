//! The sliding window of a rate limit.

use minicbor::{Decode, Encode};

use crate::StartRate;

/// Starts within the same 1/64 of a period share a bucket and count from the latest of them. This
/// bounds memory, never exceeds the rate, and loses at most 1/64 of it.
const BUCKETS: u64 = 64;

/// The recent starts, as pairs of log time and count, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub(super) struct Window(#[n(0)] Vec<(u64, u64)>);

impl Window {
    pub(super) fn record(&mut self, rate: Option<StartRate>, now: u64) {
        let Some(rate) = rate else { return };
        self.0.retain(|(at, _)| at.saturating_add(rate.per_ms) > now);
        let width = (rate.per_ms / BUCKETS).max(1);
        match self.0.last_mut() {
            Some(last) if last.0 / width == now / width => *last = (now, last.1 + 1),
            _ => self.0.push((now, 1)),
        }
    }

    /// Returns when the next job may start, if that is after `now`.
    pub(super) fn blocked_until(&self, rate: Option<StartRate>, now: u64) -> Option<u64> {
        let rate = rate?;
        let mut starts = 0;
        let (at, _) = self.0.iter().rev().find(|(_, count)| {
            starts += count;
            starts >= u64::from(rate.count)
        })?;
        Some(at.saturating_add(rate.per_ms)).filter(|until| *until > now)
    }

    /// Returns when the latest start leaves the window.
    pub(super) fn empty_at(&self, rate: Option<StartRate>) -> Option<u64> {
        Some(self.0.last()?.0.saturating_add(rate?.per_ms))
    }
}
