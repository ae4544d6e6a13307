//! Follows each message from its delivery until it is settled. No I/O.
//!
//! The shell reports what has happened, and then takes the work that may begin: [`Core::next_step`],
//! [`Core::next_batch`], [`Core::next_records`] and [`Core::outputs`].
//!
//! - `flight`: a message in memory; `intake`: demand, deliveries, and the lanes that wait on disk
//! - `lanes`: the order of steps; `writes` and `batcher`: the batches of the sinks
//! - `failures`: retries, dead letters and halts
//! - `window`: the positions of a partition; `recording`: when the ledger is written; `drain`: the end
//! - `report`: status and traces, from `history`; `invariants`: what holds between these parts

mod batcher;
mod drain;
mod failures;
mod flight;
mod history;
mod intake;
mod invariants;
mod lanes;
mod recording;
mod report;
mod window;
mod writes;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{BuildHasher as _, Hash},
};

use foldhash::quality::FixedState;
use purlin_core::Instant;
use slab::Slab;

use self::{
    batcher::Batcher, drain::Drain, failures::Stop, flight::Flight, history::History, lanes::Lanes,
    recording::Recording,
};
pub(crate) use self::{
    flight::Arrival,
    intake::Order,
    window::{Record, Window},
    writes::Write,
};
use crate::{
    Batching, Counts, DeadLetter, Failure, MESSAGE_BYTES_MAX, Message, Stage,
    ledger::{Ending, Settled},
    pipeline::Options,
    process::{Processed, Routes},
};

/// The assignment of replayed dead letters, which has no window.
pub(crate) const REPLAYS: u64 = 0;

/// Identifies a message in memory.
pub(crate) type Ticket = usize;

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) options: Options,
    pub(crate) windows: BTreeMap<u64, Window>,
    pub(crate) outputs: VecDeque<Output>,
    /// A clock that runs only while the pipeline has demand. The windows measure silence with it.
    pub(crate) demand_time: Instant,
    flights: Slab<Flight>,
    bytes: usize,
    lanes: Lanes,
    running: usize,
    /// An empty list, which keeps its memory for the next message.
    spare: Routes,
    retries: BTreeSet<(Instant, Ticket)>,
    batchers: Vec<Batcher>,
    halts: Vec<Stop>,
    burying: usize,
    revocations: u64,
    recording: Recording,
    drain: Option<Drain>,
    spill_check_at: Instant,
    next_row_at: Option<Instant>,
    counts: Counts,
    failures: u64,
    history: History,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Store the letter, and then call [`Core::buried`].
    Bury(Ticket, DeadLetter),
    /// Append the message to the file of its lane.
    Spill(u64, Arrival),
    /// Pass the first messages in the file of this lane to [`Core::loaded`].
    Load(u64),
    /// The replay with this receipt has ended.
    Replayed(u64, Result<(), Failure>),
}

fn hash(name: &(impl Hash + ?Sized)) -> u64 {
    FixedState::default().hash_one(name)
}

impl Core {
    pub(crate) fn new(options: Options, sinks: impl Iterator<Item = Batching>) -> Self {
        Self {
            options,
            windows: BTreeMap::new(),
            outputs: VecDeque::new(),
            demand_time: Instant::ZERO,
            flights: Slab::new(),
            bytes: 0,
            lanes: Lanes::default(),
            running: 0,
            spare: Routes::new(),
            retries: BTreeSet::new(),
            batchers: sinks.map(Batcher::new).collect(),
            halts: Vec::new(),
            burying: 0,
            revocations: 0,
            recording: Recording::default(),
            drain: None,
            spill_check_at: Instant::ZERO,
            next_row_at: None,
            counts: Counts::default(),
            failures: 0,
            history: History::default(),
        }
    }

    fn may_start(&self) -> bool {
        self.halts.is_empty() && !self.options.limits.is_paused && !self.is_closing()
    }

    /// Forgets an assignment. Its messages are dropped when their turn comes, and are never acknowledged.
    pub(crate) fn revoke(&mut self, now: Instant, assignment: u64) {
        if self.windows.remove(&assignment).is_some() {
            self.revocations += 1;
            self.release_stale(now);
        }
    }

    fn is_stale(&self, ticket: Ticket) -> bool {
        self.revocations > 0 && !self.is_assigned(self.flights[ticket].arrival.assignment)
    }

    fn is_assigned(&self, assignment: u64) -> bool {
        assignment == REPLAYS || self.windows.contains_key(&assignment)
    }

    /// Whether [`Core::next_step`] may return a message.
    pub(crate) fn has_step(&self) -> bool {
        !self.lanes.ready.is_empty()
            && self.running < self.options.limits.at_once
            && self.may_start()
    }

    /// Returns a message whose steps may run, and an empty list for its routes. Report the result to [`Core::processed`].
    pub(crate) fn next_step(&mut self, now: Instant) -> Option<(Ticket, &Message, &mut Routes)> {
        while self.has_step() {
            let ticket = self.lanes.ready.pop_front()?;
            if self.is_stale(ticket) {
                self.remove(now, ticket);
            } else if let Some(size) = self.flights[ticket].arrival.truncated_from {
                let why = format!("message of {size} bytes exceeds limit {MESSAGE_BYTES_MAX}");
                self.step_failed(now, ticket, Failure::rejected(why).in_step(&"read".into()));
            } else {
                self.running += 1;
                let flight = &mut self.flights[ticket];
                flight.stage = Stage::Processing;
                return Some((ticket, &flight.arrival.message, &mut self.spare));
            }
        }
        None
    }

    pub(crate) fn processed(&mut self, now: Instant, ticket: Ticket, result: Processed<Routes>) {
        self.running -= 1;
        if self.is_stale(ticket) {
            return self.remove(now, ticket);
        }
        let flight = &mut self.flights[ticket];
        flight.failure = None;
        match result {
            Ok(Some(routed)) if !routed.is_empty() => self.route(now, ticket, routed),
            Ok(routed) => {
                flight.ending = if routed.is_some() { Ending::Done } else { Ending::Filtered };
                self.remove(now, ticket);
            }
            Err(failure) => self.step_failed(now, ticket, failure),
        }
    }

    pub(crate) fn buried(&mut self, now: Instant, ticket: Ticket) {
        self.burying -= 1;
        self.end_write(now, ticket);
    }

    fn end_write(&mut self, now: Instant, ticket: Ticket) {
        self.flights[ticket].writes -= 1;
        if self.flights[ticket].writes == 0 {
            self.remove(now, ticket);
        }
    }

    fn release_lane(&mut self, ticket: Ticket) {
        let flight = &mut self.flights[ticket];
        if let (true, Some(lane)) = (std::mem::take(&mut flight.holds_lane), flight.lane)
            && self.lanes.release(lane)
        {
            self.outputs.push_back(Output::Load(lane));
        }
    }

    /// Tells the window of a message that it may be acknowledged. Returns whether there is such a window.
    fn settle(&mut self, ticket: Ticket) -> bool {
        let Flight { arrival, ending, .. } = &self.flights[ticket];
        let Some(window) = self.windows.get_mut(&arrival.assignment) else { return false };
        let (span, ending, is_repeat) = (arrival.span.clone(), *ending, arrival.is_repeat);
        window.settle(arrival.receipt, Settled { span, ending, is_repeat });
        self.counts.add(ending);
        true
    }

    /// Removes a message that is settled or stale.
    fn remove(&mut self, now: Instant, ticket: Ticket) {
        self.release_lane(ticket);
        let is_settled = self.settle(ticket);
        let flight = self.flights.remove(ticket);
        self.bytes -= flight.size;
        if is_settled && let Some(past) = flight.past(now) {
            self.history.remember(past);
        }
        if flight.arrival.assignment == REPLAYS {
            let result = flight.failure.map_or(Ok(()), Err);
            self.outputs.push_back(Output::Replayed(flight.arrival.receipt, result));
        }
    }

    /// Returns when the shell must look for work again, unless something happens before.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let spill = self.may_spill().then_some(self.spill_check_at);
        let timers = [self.work_at(), spill, self.record_deadline(now), self.drain_deadline(now)];
        timers.into_iter().flatten().chain(self.next_row_at).min()
    }

    /// Returns when the next batch is due, or the next try of a step.
    fn work_at(&self) -> Option<Instant> {
        let batches = self.batchers.iter().filter_map(Batcher::deadline);
        batches.chain(self.retries.first().map(|(at, _)| *at)).min()
    }

    /// Fires the timers that are due. Call it before [`Core::next_batch`].
    pub(crate) fn tick(&mut self, now: Instant) {
        purlin_core::invariants::check("pipeline", &|found| self.find_violations(found));
        self.drain.iter_mut().for_each(|drain| drain.tick(now));
        while let Some(&(_, ticket)) = self.retries.first().filter(|(at, _)| *at <= now) {
            self.retries.pop_first();
            self.lanes.ready.push_back(ticket);
        }
        if self.may_spill() && self.spill_check_at <= now {
            self.spill_stalled(now);
        }
        self.allow_next_row(now);
        // A batch need not wait for more values if none can come.
        let is_stuck = self.is_full() && self.running == 0 && self.lanes.ready.is_empty();
        let is_pressed = is_stuck || self.drain.is_some();
        self.batchers.iter_mut().for_each(|batcher| batcher.tick(now, is_pressed));
    }
}
