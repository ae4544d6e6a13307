//! The results of outgoing calls, counted per peer and method.
//!
//! Each shard of the call table has its own rows, so counting takes no extra lock.

use std::time::Duration;

use purlin_core::{Clock, Fnv1a, Instant, NodeName};

use super::error::CallError;

/// The most rows of one shard. Further pairs of peer and method are not counted.
const ROWS_MAX: usize = 2_048;
/// A full shard removes the rows that were not used for this long.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// A row times one call per interval, so that a busy caller rarely reads the clock.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// How this node's calls to one method of one peer have ended.
///
/// The counts are cumulative. They can restart after ten minutes without a call.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerCalls {
    /// The node that was called.
    pub peer: NodeName,
    /// The method's identifier, or the message kind of a process call.
    pub method: u64,
    /// The method's name; `None` for raw calls and process calls.
    pub method_name: Option<&'static str>,
    /// Calls that were sent and have ended, except cancelled calls.
    pub calls: u64,
    /// Calls that received a reply.
    pub successes: u64,
    /// Calls whose handler or process crashed, or ended without a reply.
    pub failures: u64,
    /// Calls that the peer refused because of a limit or a guard.
    pub overloaded: u64,
    /// Calls that the handler refused with [`Rejection::here`](super::Rejection::here).
    pub rejected: u64,
    /// Calls that reached their deadline.
    pub timeouts: u64,
    /// The successful calls whose latency was sampled.
    pub timed: u64,
    /// The total latency of the `timed` calls.
    pub latency: Duration,
}

/// Selects the counter of [`PeerCalls`] for a call that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallEnd {
    /// See [`PeerCalls::successes`].
    Success,
    /// See [`PeerCalls::failures`].
    Failure,
    /// See [`PeerCalls::overloaded`].
    Overloaded,
    /// See [`PeerCalls::rejected`].
    Rejected,
    /// See [`PeerCalls::timeouts`].
    Timeout,
    /// An error that is not the callee's fault.
    Other,
}

impl CallEnd {
    pub(crate) fn of(error: &CallError) -> Self {
        match error {
            CallError::Panicked(_) | CallError::Abandoned(_) => Self::Failure,
            CallError::Overloaded(_) => Self::Overloaded,
            CallError::Rejected { elsewhere: true, .. } => Self::Rejected,
            CallError::Deadline => Self::Timeout,
            _ => Self::Other,
        }
    }
}

/// A method's identifier, and its name if the caller knows it.
pub type MethodLabel = (u64, Option<&'static str>);

/// Links a pending call to its row.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RowRef {
    key: u64,
    /// When the call began, if its latency is sampled.
    started: Option<Instant>,
}

#[derive(Debug)]
struct Row {
    key: u64,
    next_sample: Instant,
    counts: PeerCalls,
}

/// The rows of one shard, sorted by key.
#[derive(Debug, Default)]
pub(crate) struct Rows {
    rows: Vec<Row>,
    next_eviction: Instant,
}

impl Rows {
    /// Finds or creates the row of a call that begins at `now`.
    pub(crate) fn begin(&mut self, now: Instant, peer: &NodeName, method: MethodLabel) -> RowRef {
        let key = Fnv1a::hash(peer.as_str().as_bytes()).rotate_left(32) ^ method.0;
        match self.find(key) {
            Some(row) if now < row.next_sample => return RowRef { key, started: None },
            Some(row) => row.next_sample = now + SAMPLE_INTERVAL,
            None => self.insert(now, key, peer, method),
        }
        RowRef { key, started: Some(now) }
    }

    /// Counts the end of a call. Reads the clock only for a sampled call.
    pub(crate) fn end(&mut self, call: RowRef, end: CallEnd, clock: &dyn Clock) {
        let Some(Row { counts, .. }) = self.find(call.key) else { return };
        counts.calls += 1;
        match end {
            CallEnd::Success => counts.successes += 1,
            CallEnd::Failure => counts.failures += 1,
            CallEnd::Overloaded => counts.overloaded += 1,
            CallEnd::Rejected => counts.rejected += 1,
            CallEnd::Timeout => counts.timeouts += 1,
            CallEnd::Other => {}
        }
        if let (CallEnd::Success, Some(started)) = (end, call.started) {
            counts.timed += 1;
            counts.latency += clock.now() - started;
        }
    }

    /// Adds the rows to `totals`, which stays sorted by peer and method.
    pub(crate) fn add_to(&self, totals: &mut Vec<PeerCalls>) {
        for Row { counts, .. } in &self.rows {
            let key = (&counts.peer, counts.method);
            match totals.binary_search_by(|total| (&total.peer, total.method).cmp(&key)) {
                Ok(at) => totals[at].add(counts),
                Err(at) => totals.insert(at, counts.clone()),
            }
        }
    }

    fn find(&mut self, key: u64) -> Option<&mut Row> {
        let at = self.rows.binary_search_by_key(&key, |row| row.key).ok()?;
        Some(&mut self.rows[at])
    }

    #[cold]
    fn insert(&mut self, now: Instant, key: u64, peer: &NodeName, method: MethodLabel) {
        if self.rows.len() == ROWS_MAX && now >= self.next_eviction {
            self.rows.retain(|row| now - row.next_sample < IDLE_MAX);
            self.next_eviction = now + IDLE_MAX;
        }
        if self.rows.len() < ROWS_MAX {
            let row = Row { key, next_sample: now, counts: PeerCalls::new(peer.clone(), method) };
            self.rows.insert(self.rows.partition_point(|row| row.key < key), row);
        }
    }
}

impl PeerCalls {
    fn new(peer: NodeName, (method, method_name): MethodLabel) -> Self {
        Self {
            peer,
            method,
            method_name,
            calls: 0,
            successes: 0,
            failures: 0,
            overloaded: 0,
            rejected: 0,
            timeouts: 0,
            timed: 0,
            latency: Duration::ZERO,
        }
    }

    fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.successes += other.successes;
        self.failures += other.failures;
        self.overloaded += other.overloaded;
        self.rejected += other.rejected;
        self.timeouts += other.timeouts;
        self.timed += other.timed;
        self.latency += other.latency;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_shard_accepts_new_rows_only_after_old_rows_became_idle() {
        let (mut rows, peer) = (Rows::default(), NodeName::parse("n1").unwrap());
        for method in 0..=ROWS_MAX as u64 {
            rows.begin(Instant::ZERO, &peer, (method, None));
        }
        assert_eq!(rows.rows.len(), ROWS_MAX);
        for method in [0, u64::MAX] {
            rows.begin(Instant::ZERO + IDLE_MAX, &peer, (method, None));
        }
        assert_eq!(rows.rows.len(), 2);
    }
}
