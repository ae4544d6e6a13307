//! The sliding window of a rate limit.

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::StartRate;

/// Starts within the same 1/64 of a period share a bucket and count from the latest of them. This
/// bounds memory, never exceeds the rate, and loses at most 1/64 of it.
const BUCKETS: u64 = 64;

/// The recent starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Window {
    /// Pairs of log time and count, oldest first. Only these are stored.
    buckets: Vec<(u64, u64)>,
    /// The sum of the counts, so that a check below the limit reads no bucket.
    starts: u64,
}

impl<C> Encode<C> for Window {
    fn encode<W: encode::Write>(
        &self,
        into: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        self.buckets.encode(into, context)
    }
}

impl<'b, C> Decode<'b, C> for Window {
    fn decode(from: &mut Decoder<'b>, context: &mut C) -> Result<Self, decode::Error> {
        let buckets: Vec<(u64, u64)> = from.decode_with(context)?;
        let starts = buckets.iter().try_fold(0_u64, |sum, (_, count)| sum.checked_add(*count));
        Ok(Self {
            buckets,
            starts: starts.ok_or_else(|| decode::Error::message("too many starts"))?,
        })
    }
}

impl Window {
    pub(super) fn record(&mut self, rate: Option<StartRate>, now: u64) {
        let Some(rate) = rate else { return };
        while self.buckets.first().is_some_and(|(at, _)| at.saturating_add(rate.per_ms) <= now) {
            self.starts -= self.buckets.remove(0).1;
        }
        self.starts += 1;
        let width = (rate.per_ms / BUCKETS).max(1);
        match self.buckets.last_mut() {
            Some(last) if last.0 / width == now / width => *last = (now, last.1 + 1),
            _ => self.buckets.push((now, 1)),
        }
    }

    /// Returns when the next job may start, if that is after `now`.
    pub(super) fn blocked_until(&self, rate: Option<StartRate>, now: u64) -> Option<u64> {
        let rate = rate.filter(|rate| self.starts >= u64::from(rate.count))?;
        let mut starts = 0;
        let (at, _) = self.buckets.iter().rev().find(|(_, count)| {
            starts += count;
            starts >= u64::from(rate.count)
        })?;
        Some(at.saturating_add(rate.per_ms)).filter(|until| *until > now)
    }

    /// Returns when the latest start leaves the window.
    pub(super) fn empty_at(&self, rate: Option<StartRate>) -> Option<u64> {
        Some(self.buckets.last()?.0.saturating_add(rate?.per_ms))
    }
}
