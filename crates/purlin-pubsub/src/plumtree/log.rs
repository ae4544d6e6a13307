//! The repair buffer of one origin: its recent entries, and a summary of all earlier ones.

use std::{collections::VecDeque, time::Duration};

use purlin_core::Instant;

use super::frame::{Body, Entry, Losses};

/// The time that one loss in the summary covers, until it is among the oldest.
const LOSS_SPAN: Duration = Duration::from_secs(1);

/// The most losses in the summary. Above it, the two oldest are merged.
const LOSSES_MAX: usize = 32;

/// Covers every number from 1 to its head, without holes.
#[derive(Debug, Default)]
pub(super) struct Log {
    summary: VecDeque<Stored>,
    /// The time that the last loss in the summary covers.
    last_span: Duration,
    entries: VecDeque<Stored>,
    /// The size of `entries`.
    bytes: usize,
}

#[derive(Debug)]
struct Stored {
    entry: Entry,
    stored_at: Instant,
}

impl Log {
    /// The number of the newest entry, or zero.
    pub(super) fn head(&self) -> u64 {
        self.entries.back().or_else(|| self.summary.back()).map_or(0, |stored| stored.entry.last)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, now: Instant, entry: Entry) {
        assert_eq!(entry.first, self.head() + 1, "entries are stored in order");
        if matches!(entry.body, Body::Checkpoint(_)) {
            self.shrink_to(0);
        }
        self.bytes += entry.bytes();
        self.entries.push_back(Stored { entry, stored_at: now });
    }

    /// The entries that extend beyond `seq`, with their current ages.
    pub(super) fn after(&self, now: Instant, seq: u64) -> impl Iterator<Item = Entry> {
        let parts = [&self.summary, &self.entries].into_iter();
        parts
            .flat_map(move |part| part.range(part.partition_point(|it| it.entry.last <= seq)..))
            .map(move |stored| Entry { age: stored.age(now), ..stored.entry.clone() })
    }

    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes {
            self.evict();
        }
    }

    pub(super) fn expire(&mut self, now: Instant, keep_for: Duration) {
        while self.entries.front().is_some_and(|oldest| oldest.age(now) >= keep_for) {
            self.evict();
        }
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to_fit();
        }
    }

    /// Moves the oldest entry into the summary.
    fn evict(&mut self) {
        let evicted = self.entries.pop_front().expect("the caller saw an entry or its bytes");
        self.bytes -= evicted.entry.bytes();
        if let Some(last) = self.summary.back_mut() {
            let step = last.age(evicted.stored_at).saturating_sub(evicted.entry.age);
            self.last_span = self.last_span.saturating_add(step);
            if self.last_span < LOSS_SPAN {
                return last.extend(&evicted);
            }
        }
        let body = Body::Lost(Losses::default());
        let mut loss = Stored { entry: Entry { body, ..evicted.entry }, ..evicted };
        loss.extend(&evicted);
        self.summary.push_back(loss);
        self.last_span = Duration::ZERO;
        if self.summary.len() > LOSSES_MAX
            && let Some(second) = self.summary.remove(1)
        {
            self.summary[0].extend(&second);
        }
    }
}

impl Stored {
    fn age(&self, now: Instant) -> Duration {
        self.entry.age.saturating_add(now - self.stored_at)
    }

    /// Makes this loss also cover `next`.
    fn extend(&mut self, next: &Self) {
        if let Body::Lost(losses) = &mut self.entry.body {
            losses.absorb(&next.entry.body);
        }
        (self.entry.last, self.entry.age) = (next.entry.last, next.entry.age);
        self.stored_at = next.stored_at;
    }
}
