//! What follows a failure: another try, a dead letter or a halt.

use std::time::Duration;

use purlin_core::{Instant, backoff::Backoff};

use super::{Batcher, Core, Output, REPLAYS, Ticket};
use crate::{
    DeadLetter, Failure, FailureKind, OnFailure, Stage,
    ledger::Ending,
    pipeline::{DELAY_MAX, Options},
};

pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// A message that was rejected or has used its tries.
#[derive(Debug)]
pub(super) struct Stop {
    pub(super) ticket: Ticket,
    /// The sink and the group in which it is first, unless a step has failed.
    pub(super) batch: Option<(usize, u64)>,
    pub(super) failure: Failure,
}

/// Returns the delay after `failures` failures. `spread` keeps messages that failed together apart.
pub(super) fn retry_delay(
    options: &Options,
    failure: Option<&Failure>,
    failures: u32,
    spread: u64,
) -> Duration {
    let delay = Backoff::new(options.backoff, options.backoff.max(BACKOFF_MAX)).after(failures);
    let spread = delay.mul_f64((spread % 16) as f64 / 64.0);
    failure
        .and_then(Failure::delay)
        .map_or(delay + spread, |it| it.clamp(Duration::from_millis(1), DELAY_MAX))
}

impl Core {
    pub(super) fn step_failed(&mut self, now: Instant, ticket: Ticket, failure: Failure) {
        self.failures += 1;
        let flight = &mut self.flights[ticket];
        flight.failures = flight.failures.saturating_add(1);
        flight.tries =
            flight.tries.saturating_add(u32::from(failure.kind() == FailureKind::Failed));
        flight.failure = Some(failure.clone());
        match failure.kind() {
            FailureKind::Unavailable => self.retry_step(now, ticket),
            FailureKind::Failed if flight.tries < self.options.tries => {
                self.retry_step(now, ticket)
            }
            FailureKind::Failed | FailureKind::Rejected => {
                self.give_up(now, Stop { ticket, batch: None, failure });
            }
        }
    }

    fn retry_step(&mut self, now: Instant, ticket: Ticket) {
        let flight = &mut self.flights[ticket];
        flight.stage = Stage::Retrying;
        let (failure, spread) = (flight.failure.as_ref(), flight.arrival.receipt);
        self.retries
            .insert((now + retry_delay(&self.options, failure, flight.failures, spread), ticket));
    }

    pub(super) fn give_up(&mut self, now: Instant, stop: Stop) {
        let is_stale = self.is_stale(stop.ticket);
        let flight = &mut self.flights[stop.ticket];
        flight.failure = Some(stop.failure.clone());
        if is_stale || flight.arrival.assignment == REPLAYS {
            self.detach(now, &stop);
            return self.end_write(now, stop.ticket);
        }
        // No retry can make a message smaller, so it must wait for an operator.
        let may_retry = flight.arrival.truncated_from.is_none();
        match (self.options.on_failure, stop.batch) {
            (OnFailure::DeadLetter, _) => self.bury(now, &stop),
            (OnFailure::Retry, None) if may_retry => self.retry_step(now, stop.ticket),
            (OnFailure::Retry, Some((sink, group))) => {
                self.batchers[sink].isolate(now, group, &self.options);
                self.release_lanes(sink, group, &[]);
            }
            (OnFailure::Retry | OnFailure::Halt, _) => {
                flight.stage = Stage::Halted;
                self.halts.push(stop);
            }
        }
    }

    /// Lets the messages behind a stopped one continue. It then waits for one call of `end_write`.
    fn detach(&mut self, now: Instant, stop: &Stop) {
        match stop.batch {
            Some((sink, group)) => {
                let removed = self.batchers[sink].remove_first(now, group, 1);
                self.release_lanes(sink, group, &removed);
            }
            None => {
                self.flights[stop.ticket].writes = 1;
                self.release_lane(stop.ticket);
            }
        }
    }

    fn bury(&mut self, now: Instant, stop: &Stop) {
        self.detach(now, stop);
        self.burying += 1;
        let flight = &mut self.flights[stop.ticket];
        let truncated_from = flight.arrival.truncated_from;
        flight.ending = if truncated_from.is_some() { Ending::TooLarge } else { Ending::Dead };
        flight.stage = Stage::Writing;
        let letter = DeadLetter {
            message: flight.arrival.message.clone(),
            lane: flight.arrival.key.clone(),
            step: stop.failure.step().to_owned(),
            error: stop.failure.to_string(),
            truncated_from,
        };
        self.outputs.push_back(Output::Bury(stop.ticket, letter));
    }

    /// Makes dead letters of the halted messages at `position`, or of all. Returns their number.
    pub(crate) fn skip(
        &mut self,
        now: Instant,
        partition: Option<&str>,
        position: Option<u64>,
    ) -> usize {
        let is_chosen = |stop: &mut Stop| {
            self.flights[stop.ticket].arrival.message.origin().is_some_and(|origin| {
                partition.is_none_or(|it| it == &*origin.partition)
                    && position.is_none_or(|it| it == origin.position)
            })
        };
        let chosen: Vec<_> = self.halts.extract_if(.., is_chosen).collect();
        chosen.iter().for_each(|stop| self.bury(now, stop));
        chosen.len()
    }

    /// Gives the halted messages their tries again, and returns their number. Ends the delays of the others.
    pub(crate) fn retry_halted(&mut self) -> usize {
        self.lanes.ready.extend(std::mem::take(&mut self.retries).into_iter().map(|it| it.1));
        self.batchers.iter_mut().for_each(Batcher::end_delays);
        let halts = std::mem::take(&mut self.halts);
        for Stop { ticket, batch, .. } in &halts {
            let flight = &mut self.flights[*ticket];
            flight.failure = None;
            match *batch {
                Some((sink, group)) => {
                    flight.stage = Stage::Writing;
                    self.batchers[sink].resume(group);
                }
                None => {
                    (flight.stage, flight.tries) = (Stage::Waiting, 0);
                    self.lanes.ready.push_back(*ticket);
                }
            }
        }
        halts.len()
    }

    /// Drops the stale messages that would hold their lanes, or the pipeline, for a long time.
    pub(super) fn release_stale(&mut self, now: Instant) {
        let (stale, halts): (Vec<_>, _) = std::mem::take(&mut self.halts)
            .into_iter()
            .partition(|stop| self.is_stale(stop.ticket));
        self.halts = halts;
        stale.into_iter().for_each(|stop| self.give_up(now, stop));
        let (stale, retries): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.retries).into_iter().partition(|it| self.is_stale(it.1));
        self.retries = retries.into_iter().collect();
        stale.into_iter().for_each(|(_, ticket)| self.remove(now, ticket));
    }
}
