//! Collects the values of one sink into batches, and splits a failed batch to find the value at fault.
//!
//! Values wait in groups: by batch key, or else by lane. A group has at most one batch in flight.
//! A lane whose value is repeated without a limit gets a group of its own, so that the others continue.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound::{Included, Unbounded},
};

use purlin_core::Instant;

use super::{Ticket, failures::retry_delay, hash};
use crate::{Batching, Failure, FailureKind, pipeline::Options, route::Value};

#[derive(Debug)]
pub(crate) struct Batcher {
    batching: Batching,
    groups: BTreeMap<u64, Group>,
    ready: VecDeque<u64>,
    timers: BTreeSet<(Instant, u64)>,
    /// Whether a lane may have a group of its own.
    has_isolated: bool,
    pub(crate) writing: usize,
    pub(crate) waiting: usize,
    pub(crate) written: u64,
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) ticket: Ticket,
    pub(crate) lane: u64,
    pub(crate) value: Value,
    pub(crate) bytes: usize,
    pub(crate) added_at: Instant,
}

#[derive(Debug, Default)]
struct Group {
    items: VecDeque<Item>,
    bytes: usize,
    phase: Phase,
    /// The failures of the first batch, and those of them that count as tries.
    failures: u32,
    tries: u32,
    failure: Option<Failure>,
    /// The first items, among which one has failed, and how many of them a batch may take.
    suspects: usize,
    take: usize,
    /// Whether a lane may be waiting for the group to shrink.
    holds_lanes: bool,
    is_isolated: bool,
    /// The number of revocations when stale items were last removed.
    revocations: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Filling(Instant),
    Retrying(Instant),
    Ready,
    /// This many of the first items are being written.
    Writing(usize),
    /// The first item has failed for good, and the core decides what follows.
    Stopped,
}

/// The result of a write.
#[derive(Debug)]
pub(crate) enum Written {
    Accepted(Vec<Ticket>),
    Repeated,
    Failed(Ticket, Failure),
}

impl Batcher {
    pub(crate) fn new(batching: Batching) -> Self {
        let (groups, ready, timers) = Default::default();
        Self {
            batching,
            groups,
            ready,
            timers,
            has_isolated: false,
            writing: 0,
            waiting: 0,
            written: 0,
        }
    }

    /// Adds a value. Returns whether its group has so many that its lane should wait.
    pub(crate) fn push(&mut self, now: Instant, key: Option<u64>, item: Item) -> bool {
        let shared = key.unwrap_or(item.lane % self.batching.at_once as u64);
        let own = self.has_isolated.then(|| hash(&(shared, item.lane)));
        let key = own.filter(|own| self.groups.contains_key(own)).unwrap_or(shared);
        let group = self.groups.entry(key).or_default();
        group.bytes += item.bytes;
        group.items.push_back(item);
        self.waiting += 1;
        let is_backed_up = group.is_backed_up(&self.batching);
        group.holds_lanes |= is_backed_up;
        if matches!(group.phase, Phase::Idle | Phase::Filling(_)) {
            self.schedule(now, key);
        }
        is_backed_up
    }

    /// Returns the tickets of a group that was backed up, and no longer is.
    pub(crate) fn relieve(&mut self, key: u64) -> Vec<Ticket> {
        match self.groups.get_mut(&key) {
            Some(group) if group.holds_lanes && !group.is_backed_up(&self.batching) => {
                group.holds_lanes = false;
                group.items.iter().map(|item| item.ticket).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Decides when a group that is idle or filling gets its next batch.
    fn schedule(&mut self, now: Instant, key: u64) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        let Some(first) = group.items.front() else { return drop(self.groups.remove(&key)) };
        let due = first.added_at + self.batching.within;
        if group.is_full(&self.batching) || group.suspects > 0 || due <= now {
            if let Phase::Filling(due) = std::mem::replace(&mut group.phase, Phase::Ready) {
                self.timers.remove(&(due, key));
            }
            self.ready.push_back(key);
        } else if group.phase == Phase::Idle {
            group.phase = Phase::Filling(due);
            self.timers.insert((due, key));
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Makes the groups ready that are due. If `is_pressed`, those that are filling are due too.
    pub(crate) fn tick(&mut self, now: Instant, is_pressed: bool) {
        let is_pressed =
            is_pressed && self.ready.is_empty() && self.writing < self.batching.at_once;
        let groups = &self.groups;
        let is_due = |(at, key): &(Instant, u64)| {
            *at <= now || groups.get(key).is_some_and(|it| matches!(it.phase, Phase::Filling(_)))
        };
        let end = if is_pressed { Unbounded } else { Included((now, u64::MAX)) };
        let due: Vec<_> = self.timers.extract_if((Unbounded, end), is_due).collect();
        for (_, key) in due {
            self.groups.entry(key).or_default().phase = Phase::Ready;
            self.ready.push_back(key);
        }
    }

    /// Makes all groups ready that wait for a timer.
    pub(crate) fn end_delays(&mut self) {
        if let Some(&(last, _)) = self.timers.last() {
            self.tick(last, false);
        }
    }

    /// Returns the next group that may be written. If `must_be_full`, only one with a full batch.
    pub(crate) fn next_group(&mut self, must_be_full: bool) -> Option<u64> {
        let group = self.groups.get(self.ready.front()?);
        let may_begin = !must_be_full || group.is_some_and(|it| it.is_full(&self.batching));
        if may_begin && self.writing < self.batching.at_once {
            self.ready.pop_front()
        } else {
            None
        }
    }

    /// Removes the items of a group that `is_stale`, and returns their tickets.
    pub(crate) fn remove_stale(
        &mut self,
        key: u64,
        revocations: u64,
        is_stale: impl Fn(Ticket) -> bool,
    ) -> Vec<Ticket> {
        let group = self.groups.get_mut(&key).filter(|group| group.revocations < revocations);
        let Some(group) = group else { return Vec::new() };
        group.revocations = revocations;
        let mut stale = Vec::new();
        group.items.retain(|item| {
            let is_stale = is_stale(item.ticket);
            if is_stale {
                stale.push(item.ticket);
                group.bytes -= item.bytes;
            }
            !is_stale
        });
        if !stale.is_empty() {
            (group.suspects, group.tries) = (0, 0);
        }
        self.waiting -= stale.len();
        stale
    }

    /// Begins the write of a group that [`Batcher::next_group`] has returned.
    pub(crate) fn begin(&mut self, key: u64) -> Option<Vec<Value>> {
        if self.groups.get(&key)?.items.is_empty() {
            self.groups.remove(&key);
            return None;
        }
        let group = self.groups.get_mut(&key)?;
        let most = if group.suspects > 0 { group.take } else { self.batching.size };
        let mut bytes = 0;
        let fits = group.items.iter().take(most).take_while(|item| {
            bytes += item.bytes;
            bytes <= self.batching.bytes
        });
        let count = fits.count().max(1);
        group.phase = Phase::Writing(count);
        self.writing += 1;
        Some(group.items.iter().take(count).map(|item| item.value.clone()).collect())
    }

    pub(crate) fn end(
        &mut self,
        now: Instant,
        key: u64,
        result: Result<(), Failure>,
        options: &Options,
    ) -> Written {
        self.writing -= 1;
        let group = self.groups.get_mut(&key).expect("a group is kept while it is written");
        let Phase::Writing(count) = group.phase else { unreachable!("only a write ends") };
        let Err(failure) = result else {
            self.written += count as u64;
            return Written::Accepted(self.remove_first(now, key, count));
        };
        group.failures = group.failures.saturating_add(1);
        group.tries = group.tries.saturating_add(u32::from(failure.kind() == FailureKind::Failed));
        group.failure = Some(failure.clone());
        let is_final = match failure.kind() {
            FailureKind::Unavailable => false,
            FailureKind::Rejected => true,
            // The whole batch has had its tries, so a part of it gets one.
            FailureKind::Failed => {
                group.tries >= options.tries || (group.suspects > 0 && count > 1)
            }
        };
        if !is_final {
            self.retry(now, key, options);
        } else if count > 1 {
            (group.suspects, group.take) = (group.suspects.max(count), count.div_ceil(2));
            (group.failures, group.tries, group.phase) = (0, 0, Phase::Idle);
            self.schedule(now, key);
        } else {
            group.phase = Phase::Stopped;
            return Written::Failed(group.items[0].ticket, failure);
        }
        Written::Repeated
    }

    /// Repeats the first item of a stopped group alone. Only the items of its lane wait for it.
    pub(crate) fn isolate(&mut self, now: Instant, key: u64, options: &Options) {
        let Some(mut own) = self.groups.remove(&key) else { return };
        let (lane, mut own_key) = (own.items[0].lane, key);
        (own.suspects, own.take) = (1, 1);
        if !std::mem::replace(&mut own.is_isolated, true) {
            let items: VecDeque<_>;
            (own.items, items) = own.items.drain(..).partition(|item| item.lane == lane);
            let bytes = items.iter().map(|item| item.bytes).sum();
            own.bytes -= bytes;
            self.groups.insert(key, Group { items, bytes, holds_lanes: true, ..Group::default() });
            self.schedule(now, key);
            (own_key, self.has_isolated) = (hash(&(key, lane)), true);
        }
        self.groups.insert(own_key, own);
        self.retry(now, own_key, options);
    }

    /// Writes the first batch of a group again, after a delay.
    fn retry(&mut self, now: Instant, key: u64, options: &Options) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        let at = now + retry_delay(options, group.failure.as_ref(), group.failures, key);
        group.phase = Phase::Retrying(at);
        self.timers.insert((at, key));
    }

    /// Gives the first item of a stopped group its tries again.
    pub(crate) fn resume(&mut self, key: u64) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        (group.failures, group.tries, group.phase) = (0, 0, Phase::Ready);
        self.ready.push_back(key);
    }

    pub(crate) fn remove_first(&mut self, now: Instant, key: u64, count: usize) -> Vec<Ticket> {
        let Some(group) = self.groups.get_mut(&key) else { return Vec::new() };
        let removed = group.items.drain(..count).map(|item| {
            group.bytes -= item.bytes;
            item.ticket
        });
        let removed = removed.collect();
        self.waiting -= count;
        group.suspects = group.suspects.saturating_sub(count);
        // After the item at fault, the others are tried together.
        let most = if group.phase == Phase::Stopped { usize::MAX } else { group.take };
        group.take = most.min(group.suspects);
        (group.failures, group.tries, group.failure, group.phase) = (0, 0, None, Phase::Idle);
        self.schedule(now, key);
        removed
    }

    /// Returns the failure of a batch that is being repeated.
    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.groups.values().find_map(|group| group.failure.as_ref())
    }
}

impl Group {
    fn is_full(&self, batching: &Batching) -> bool {
        self.items.len() >= batching.size || self.bytes >= batching.bytes
    }

    /// Whether it has a full batch besides the one that may be in flight.
    fn is_backed_up(&self, batching: &Batching) -> bool {
        self.items.len() / 2 >= batching.size.max(2) || self.bytes / 2 >= batching.bytes
    }
}
