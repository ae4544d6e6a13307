//! Merges the commands of a node into batches, and repeats a batch that failed. Performs no I/O.
//!
//! One batch is in flight at a time, so the store receives the commands in order.

use std::{collections::VecDeque, time::Duration};

use purlin_core::{Instant, Outcome};
use purlin_work_engine::{Command, cbor};

use crate::{Backoff, WorkError, store::StoreError};

const BATCH_COMMANDS_MAX: usize = 4096;
const BATCH_BYTES: usize = 512 * 1024;
/// Leaves the rest of the store's limit for the runner's registration and claim.
const COMMAND_BYTES_MAX: usize = 2 << 20;
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// The estimated memory of a queued command beyond its encoded size.
const OVERHEAD_BYTES: usize = 256;
const RETRY: Backoff = Backoff::exponential(Duration::from_millis(10), Duration::from_millis(200));

/// `C` identifies the caller of a command.
pub(crate) struct Batcher<C> {
    timeout: Duration,
    queued: VecDeque<(Command, Request<C>)>,
    in_flight: Vec<Request<C>>,
    queued_bytes: usize,
    /// No later than the earliest deadline.
    expire_at: Option<Instant>,
    retry_at: Option<Instant>,
    /// The number of consecutive failed batches, and the latest error.
    failures: Option<(u32, StoreError)>,
}

struct Request<C> {
    caller: Option<C>,
    bytes: usize,
    deadline: Option<Instant>,
    may_be_stored: bool,
}

impl<C> Batcher<C> {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            queued: VecDeque::new(),
            in_flight: Vec::new(),
            queued_bytes: 0,
            expire_at: None,
            retry_at: None,
            failures: None,
        }
    }

    /// Queues a command, or returns its caller with the reason for rejecting it.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        command: Command,
        caller: Option<C>,
    ) -> Option<(C, WorkError)> {
        let bytes = encoded_len(&command);
        if bytes > COMMAND_BYTES_MAX {
            let text = format!(
                "request of {bytes} bytes exceeds limit {COMMAND_BYTES_MAX}: send fewer or smaller jobs"
            );
            return caller.zip(Some(WorkError::Invalid(text)));
        }
        // Dropping one of these could let a result overtake the journal entry before it. The node's
        // slots bound their number.
        let must_be_stored = matches!(
            command,
            Command::Record { .. }
                | Command::StartChild { .. }
                | Command::Log { .. }
                | Command::Finish { .. }
                | Command::Leave { .. }
        );
        if !must_be_stored
            && self.queued_bytes + self.queued.len() * OVERHEAD_BYTES > QUEUED_BYTES_MAX
        {
            return caller.zip(Some(WorkError::Overloaded));
        }
        let deadline = (!must_be_stored).then(|| now + self.timeout);
        self.expire_at = self.expire_at.or(deadline);
        self.queued_bytes += bytes;
        self.queued.push_back((command, Request { caller, bytes, deadline, may_be_stored: false }));
        None
    }

    /// Appends the next batch to `batch`. Follow it with [`Self::stored`] or [`Self::failed`].
    pub(crate) fn take(&mut self, batch: &mut Vec<Command>) {
        batch.reserve(self.queued.len().min(BATCH_COMMANDS_MAX));
        let mut bytes = 0;
        while self.in_flight.len() < BATCH_COMMANDS_MAX
            && let Some((command, request)) = self
                .queued
                .pop_front_if(|(_, next)| bytes == 0 || bytes + next.bytes <= BATCH_BYTES)
        {
            bytes += request.bytes;
            batch.push(command);
            self.in_flight.push(request);
        }
        self.queued_bytes -= bytes;
        if self.queued.is_empty() {
            self.queued.shrink_to(BATCH_COMMANDS_MAX);
        }
    }

    /// Returns the caller of each command of the batch, unless it has timed out.
    pub(crate) fn stored(&mut self) -> Vec<Option<C>> {
        self.failures = None;
        self.in_flight.drain(..).map(|request| request.caller).collect()
    }

    /// Returns the commands of a failed batch to the front of the queue.
    pub(crate) fn failed(
        &mut self,
        now: Instant,
        commands: Vec<Command>,
        error: StoreError,
        random: u64,
    ) {
        let permanent = !matches!(error, StoreError::Unavailable(_) | StoreError::Unknown(_));
        for (command, mut request) in commands.into_iter().zip(self.in_flight.drain(..)).rev() {
            request.may_be_stored |= error.outcome() == Outcome::Unknown;
            request.deadline = request.deadline.map(|at| if permanent { now } else { at });
            self.queued_bytes += request.bytes;
            self.queued.push_front((command, request));
        }
        let count = self.failures.take().map_or(1, |(count, _)| count.saturating_add(1));
        self.failures = Some((count, error));
        self.retry_at = Some(now + RETRY.delay(count, random));
        self.expire_at = Some(now);
    }

    /// Handles the timers. Returns the callers whose time has run out, each with its error.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(C, WorkError)> {
        self.retry_at.take_if(|at| *at <= now);
        let mut expired = Vec::new();
        if self.expire_at.take_if(|at| *at <= now).is_none() {
            return expired;
        }
        let cause = self.failures.as_ref().map_or(WorkError::TimedOut, |(_, error)| match error {
            StoreError::Unknown(text) => StoreError::Unavailable(text.clone()).into(),
            error => error.clone().into(),
        });
        let mut has_expired = |request: &mut Request<C>, in_flight: bool| {
            if request.deadline.is_none_or(|deadline| deadline > now) {
                self.expire_at = self.expire_at.or(request.deadline);
                return false;
            }
            let error = if in_flight || request.may_be_stored {
                StoreError::Unknown(format!("{cause}; the request may have been stored")).into()
            } else {
                cause.clone()
            };
            expired.extend(request.caller.take().zip(Some(error)));
            true
        };
        for request in &mut self.in_flight {
            has_expired(request, true);
        }
        self.queued.retain_mut(|(_, request)| !has_expired(request, false));
        self.queued_bytes = self.queued.iter().map(|(_, request)| request.bytes).sum();
        // Each pass reads the whole queue, so deadlines that are close together share one.
        self.expire_at = self.expire_at.map(|at| at.max(now + self.timeout / 100));
        expired
    }

    /// Returns whether the pause after a failed batch has ended.
    pub(crate) fn may_send(&self) -> bool {
        self.retry_at.is_none()
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.expire_at.into_iter().chain(self.retry_at).min()
    }
}

pub(crate) fn encoded_len(value: &impl minicbor::Encode<()>) -> usize {
    let mut len = 0;
    cbor::encode_with(value, |bytes| len += bytes.len());
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::ZERO;
    const TIMEOUT: Duration = Duration::from_secs(10);
    const RECORD: Command = Command::Record { id: 1, token: 1, entries: Vec::new() };

    fn take(batcher: &mut Batcher<u8>) -> Vec<Command> {
        let mut batch = Vec::new();
        batcher.take(&mut batch);
        batch
    }

    fn after_failure(command: Command, error: StoreError) -> Batcher<u8> {
        let mut batcher = Batcher::new(TIMEOUT);
        batcher.push(START, command, Some(1));
        let batch = take(&mut batcher);
        batcher.push(START, Command::Tick, Some(2));
        batcher.failed(START, batch, error, 0);
        batcher
    }

    fn outcomes(batcher: &mut Batcher<u8>, now: Instant) -> Vec<(u8, Outcome)> {
        batcher.expire(now).into_iter().map(|(caller, error)| (caller, error.outcome())).collect()
    }

    #[test]
    fn a_failed_batch_is_repeated_before_later_commands() {
        let mut batcher = after_failure(RECORD, StoreError::Unknown("lost".into()));
        assert_eq!(take(&mut batcher), [RECORD, Command::Tick]);
        assert_eq!(batcher.stored(), [Some(1), Some(2)]);
    }

    #[test]
    fn a_timeout_is_unknown_only_for_commands_that_may_have_been_stored() {
        let mut batcher = after_failure(Command::Tick, StoreError::Unknown("lost".into()));
        let batch = take(&mut batcher);
        batcher.failed(START, batch, StoreError::Unavailable("no leader".into()), 0);
        let expected = [(1, Outcome::Unknown), (2, Outcome::NotDone)];
        assert_eq!(outcomes(&mut batcher, START + TIMEOUT), expected);
        assert_eq!(take(&mut batcher), []);
    }

    #[test]
    fn the_caller_of_a_batch_that_hangs_times_out() {
        let mut batcher = Batcher::new(TIMEOUT);
        batcher.push(START, Command::Tick, Some(1));
        take(&mut batcher);
        assert_eq!(batcher.wake_at(), Some(START + TIMEOUT));
        assert_eq!(outcomes(&mut batcher, START + TIMEOUT), [(1, Outcome::Unknown)]);
    }

    #[test]
    fn a_permanent_failure_is_reported_at_once() {
        let mut batcher = after_failure(Command::Tick, StoreError::Closed);
        assert_eq!(batcher.expire(START), [(1, StoreError::Closed.into())]);
    }

    #[test]
    fn a_journal_entry_never_times_out() {
        let mut batcher = after_failure(RECORD, StoreError::Unavailable("full".into()));
        batcher.expire(START + 100 * TIMEOUT);
        assert_eq!(take(&mut batcher), [RECORD]);
    }

    #[test]
    fn a_full_queue_accepts_only_the_writes_of_running_jobs() {
        let mut batcher = Batcher::new(TIMEOUT);
        let large = || Command::RemoveCron { name: "x".repeat(1 << 20) };
        let rejected = (0..100).find_map(|caller| batcher.push(START, large(), Some(caller)));
        assert_eq!(rejected, Some((64, WorkError::Overloaded)));
        assert_eq!(batcher.push(START, RECORD, Some(0)), None);
    }
}
