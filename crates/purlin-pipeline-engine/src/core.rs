//! Follows each message from its delivery until it is settled. No I/O.
//!
//! The shell reports what has happened, and then takes the work that may begin: [`Core::next_step`],
//! [`Core::next_batch`], [`Core::outputs`] and the records of the windows.
//!
//! - `window`: the positions of a partition; `lanes`: the order of steps; `batcher`: the batches of a sink
//! - `failures`: retries, dead letters and halts
//! - `report`: status and traces, from `history`

mod batcher;
mod failures;
mod history;
mod lanes;
mod report;
mod window;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::BuildHasher as _,
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use foldhash::quality::FixedState;
use purlin_core::{Instant, sabotage};
use slab::Slab;

pub(crate) use self::window::{Record, Window};
use self::{
    batcher::{Batcher, Item, Written},
    failures::{Stop, retry_delay},
    history::{History, Past},
    lanes::Lanes,
};
use crate::{
    Batching, Counts, DeadLetter, Delivery, Failure, MESSAGE_BYTES_MAX, Message, Numbering, Stage,
    ledger::{Ending, Settled},
    pipeline::Options,
    route::{Routed, Value},
};

/// The assignment of replayed dead letters, which has no window.
pub(crate) const REPLAYS: u64 = 0;
/// A lane is stalled when its first message has been in memory for this long.
const STALLED_AFTER: Duration = Duration::from_millis(50);
/// What is kept of a message that is too large.
const EXCERPT_BYTES: usize = 4 << 10;
/// The messages that may always be spilled in a row, before reading stops for lack of another lane.
const SPILLED_IN_A_ROW_MIN: usize = 10_000;

/// Identifies a message in memory.
pub(crate) type Ticket = usize;

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) options: Options,
    pub(crate) windows: BTreeMap<u64, Window>,
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) phase: Phase,
    flights: Slab<Flight>,
    bytes: usize,
    lanes: Lanes,
    running: usize,
    retries: BTreeSet<(Instant, Ticket)>,
    batchers: Vec<Batcher>,
    halts: Vec<Stop>,
    burying: usize,
    /// Whether a message in memory may belong to a revoked assignment.
    has_stale: bool,
    spill_check_at: Instant,
    counts: Counts,
    failures: u64,
    history: History,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Reading,
    /// The messages in memory are finished.
    Draining,
    /// Only the messages whose steps have begun are finished. The others return to the source.
    Closing,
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

/// A delivery with all that is needed to settle it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Arrival {
    pub(crate) message: Message,
    pub(crate) key: Option<Bytes>,
    pub(crate) assignment: u64,
    pub(crate) span: Range<u64>,
    pub(crate) receipt: u64,
    pub(crate) is_repeat: bool,
    pub(crate) truncated_from: Option<usize>,
}

/// How a message is ordered.
#[derive(Debug)]
pub(crate) enum Order {
    Key(Bytes),
    /// With the other messages without a key, if its partition is a log.
    Partition,
    None,
}

#[derive(Debug)]
struct Flight {
    arrival: Arrival,
    lane: Option<u64>,
    holds_lane: bool,
    size: usize,
    read_at: Instant,
    stage: Stage,
    /// The failures of its steps, and those of them that count as tries.
    failures: u32,
    tries: u32,
    failure: Option<Box<Failure>>,
    /// One bit for each sink that it was routed to.
    sinks: u32,
    /// The writes of sinks and dead letters that it waits for.
    writes: u32,
    ending: Ending,
}

/// A batch to write. Report the result to [`Core::written`].
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) sink: usize,
    pub(crate) group: u64,
    pub(crate) values: Vec<Value>,
}

fn hash(name: &[u8]) -> u64 {
    FixedState::default().hash_one(name)
}

impl Core {
    pub(crate) fn new(options: Options, sinks: impl Iterator<Item = Batching>) -> Self {
        Self {
            options,
            windows: BTreeMap::new(),
            outputs: VecDeque::new(),
            phase: Phase::Reading,
            flights: Slab::new(),
            bytes: 0,
            lanes: Lanes::default(),
            running: 0,
            retries: BTreeSet::new(),
            batchers: sinks.map(Batcher::new).collect(),
            halts: Vec::new(),
            burying: 0,
            has_stale: false,
            spill_check_at: Instant::ZERO,
            counts: Counts::default(),
            failures: 0,
            history: History::default(),
        }
    }

    /// Whether the shell may pass on another delivery.
    pub(crate) fn has_demand(&self) -> bool {
        self.phase == Phase::Reading
            && self.may_start()
            && !self.is_full()
            && self.lanes.spilled_in_a_row < self.options.in_flight.max(SPILLED_IN_A_ROW_MIN)
            && !self.windows.values().any(Window::is_full)
    }

    /// Returns how many more messages may be in memory.
    pub(crate) fn space(&self) -> usize {
        self.options.in_flight.saturating_sub(self.flights.len())
    }

    fn is_full(&self) -> bool {
        self.flights.len() >= self.options.in_flight || self.bytes >= self.options.in_flight_bytes
    }

    fn may_start(&self) -> bool {
        self.halts.is_empty() && !self.options.limits.is_paused && self.phase < Phase::Closing
    }

    /// Whether a drain has nothing left to wait for. Messages that wait for a retry return to the source.
    pub(crate) fn is_drained(&self) -> bool {
        let is_writing = |it: &Batcher| it.writing > 0;
        let may_start = self.may_start() && !self.lanes.ready.is_empty();
        self.running + self.burying == 0 && !may_start && !self.batchers.iter().any(is_writing)
    }

    /// Forgets an assignment. Its messages are dropped when their turn comes, and are never acknowledged.
    pub(crate) fn revoke(&mut self, now: Instant, assignment: u64) {
        if self.windows.remove(&assignment).is_some() {
            self.has_stale = true;
            self.release_stale(now);
        }
    }

    fn is_stale(&self, ticket: Ticket) -> bool {
        self.has_stale && !self.is_assigned(self.flights[ticket].arrival.assignment)
    }

    fn is_assigned(&self, assignment: u64) -> bool {
        assignment == REPLAYS || self.windows.contains_key(&assignment)
    }

    /// Takes a delivery. `order` sees the message with its origin.
    pub(crate) fn arrive(
        &mut self,
        now: Instant,
        assignment: u64,
        delivery: Delivery,
        order: impl FnOnce(&Message) -> Order,
    ) {
        let Delivery { mut message, position, span, mut receipt, mut is_repeat, full_size } =
            delivery;
        let mut is_log = false;
        if assignment != REPLAYS {
            let Some(window) = self.windows.get_mut(&assignment) else { return };
            let is_stable = window.numbering != Numbering::Unnumbered;
            message = message.with_origin(window.name.clone(), position, is_stable);
            receipt = window.open(now, &span, receipt);
            is_repeat |= window.is_repeat(position);
            is_log = window.numbering == Numbering::Log;
            self.counts.read += 1;
            self.counts.repeated += u64::from(is_repeat);
        }
        let truncated_from =
            Some(full_size.max(message.size())).filter(|it| *it > MESSAGE_BYTES_MAX);
        if truncated_from.is_some() {
            message = excerpt(&message);
        }
        let (lane, key) = match order(&message) {
            Order::Key(key) => (Some(hash(&key)), Some(key)),
            // The name, so that the messages of a new assignment wait for those of the previous one.
            Order::Partition if is_log => {
                (message.origin().map(|it| !hash(it.partition.as_bytes())), None)
            }
            Order::Partition | Order::None => (None, None),
        };
        key.iter().for_each(|key| self.history.sample(key));
        let arrival =
            Arrival { message, key, assignment, span, receipt, is_repeat, truncated_from };
        match (self.lanes.spills(lane), lane) {
            (true, Some(lane)) => self.outputs.push_back(Output::Spill(lane, arrival)),
            _ => self.admit(now, lane, arrival),
        }
    }

    fn admit(&mut self, now: Instant, lane: Option<u64>, arrival: Arrival) {
        let size = arrival.message.size();
        self.bytes += size;
        let ticket = self.flights.insert(Flight {
            arrival,
            lane,
            holds_lane: true,
            size,
            read_at: now,
            stage: Stage::Waiting,
            failures: 0,
            tries: 0,
            failure: None,
            sinks: 0,
            writes: 0,
            ending: Ending::Done,
        });
        self.lanes.push(lane, ticket);
    }

    /// Takes the first `count` messages of a lane's file. Those that `arrivals` lacks were unreadable.
    pub(crate) fn loaded(&mut self, now: Instant, lane: u64, count: u64, arrivals: Vec<Arrival>) {
        for arrival in arrivals {
            if self.is_assigned(arrival.assignment) {
                self.admit(now, Some(lane), arrival);
            }
        }
        if self.lanes.loaded(lane, count) {
            self.outputs.push_back(Output::Load(lane));
        }
    }

    /// Whether [`Core::next_step`] may return a message.
    pub(crate) fn has_step(&self) -> bool {
        !self.lanes.ready.is_empty()
            && self.running < self.options.limits.at_once
            && self.may_start()
    }

    /// Returns a message whose steps may run. Report the result to [`Core::processed`].
    pub(crate) fn next_step(&mut self, now: Instant) -> Option<(Ticket, Message)> {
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
                return Some((ticket, flight.arrival.message.clone()));
            }
        }
        None
    }

    pub(crate) fn processed(
        &mut self,
        now: Instant,
        ticket: Ticket,
        result: Result<Option<Vec<Routed>>, Failure>,
    ) {
        self.running -= 1;
        if self.is_stale(ticket) {
            return self.remove(now, ticket);
        }
        let flight = &mut self.flights[ticket];
        flight.failure = None;
        let routed = match result {
            Ok(Some(routed)) if !routed.is_empty() => routed,
            Ok(routed) => {
                flight.ending = if routed.is_some() { Ending::Done } else { Ending::Filtered };
                return self.remove(now, ticket);
            }
            Err(failure) => return self.step_failed(now, ticket, failure),
        };
        flight.stage = Stage::Writing;
        let (lane, mut must_wait) = (flight.lane.unwrap_or(flight.arrival.receipt), false);
        for Routed { sink, key, bytes, value } in routed {
            flight.sinks |= 1 << sink;
            flight.writes += 1;
            let batcher = &mut self.batchers[sink];
            let group = key.unwrap_or_else(|| batcher.group_of(lane));
            must_wait |= batcher.push(now, group, Item { ticket, value, bytes, added_at: now });
        }
        if sabotage::is_active("acknowledge-before-sink") {
            self.settle(ticket);
            self.flights[ticket].arrival.assignment = REPLAYS;
        }
        // A lane whose sink is backed up keeps its other messages, so that they can be spilled.
        if !must_wait {
            self.release_lane(ticket);
        }
    }

    /// Returns a batch that may be written.
    pub(crate) fn next_batch(&mut self, now: Instant) -> Option<Write> {
        for sink in 0..self.batchers.len() {
            while let Some(group) = self.batchers[sink].next_group() {
                self.remove_stale_items(now, sink, group);
                let Some(items) = self.batchers[sink].begin(group) else { continue };
                let values = items.clone().map(|item| item.value.clone()).collect();
                // With several sinks, the lane must wait for the slowest.
                let is_waiting =
                    |it: &Ticket| self.flights[*it].holds_lane && self.flights[*it].writes == 1;
                let holders = Vec::from_iter(items.map(|item| item.ticket).filter(is_waiting));
                holders.into_iter().for_each(|ticket| self.release_lane(ticket));
                return Some(Write { sink, group, values });
            }
        }
        None
    }

    fn remove_stale_items(&mut self, now: Instant, sink: usize, group: u64) {
        if !self.has_stale {
            return;
        }
        let is_stale = |ticket: Ticket| {
            let assignment = self.flights[ticket].arrival.assignment;
            assignment != REPLAYS && !self.windows.contains_key(&assignment)
        };
        for ticket in self.batchers[sink].remove_stale(group, is_stale) {
            self.end_write(now, ticket);
        }
    }

    pub(crate) fn written(
        &mut self,
        now: Instant,
        sink: usize,
        group: u64,
        result: Result<(), Failure>,
    ) {
        self.failures += u64::from(result.is_err());
        match self.batchers[sink].end(now, group, result, &self.options) {
            Written::Accepted(tickets) => {
                tickets.into_iter().for_each(|it| self.end_write(now, it))
            }
            Written::Repeated => {}
            Written::Failed(ticket, failure) => {
                self.give_up(now, Stop { ticket, batch: Some((sink, group)), failure });
            }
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
        self.has_stale &= !self.flights.is_empty();
        let Flight { arrival, ending, read_at, failures, sinks, .. } = &flight;
        let names = flight.names();
        if let Some(origin) = arrival.message.origin().filter(|_| is_settled && names != [None; 3])
        {
            let (origin, ending, read_at) = (origin.clone(), *ending, *read_at);
            let (failures, sinks) = (*failures, *sinks);
            self.history.remember(Past {
                names,
                origin,
                ending,
                read_at,
                settled_at: now,
                failures,
                sinks,
            });
        }
        if arrival.assignment == REPLAYS {
            let result = flight.failure.map_or(Ok(()), |failure| Err(*failure));
            self.outputs.push_back(Output::Replayed(flight.arrival.receipt, result));
        }
    }

    /// Returns when [`Core::tick`] must run next.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let spill = self.may_spill().then_some(self.spill_check_at);
        let timers = self.batchers.iter().filter_map(Batcher::deadline);
        timers.chain(self.retries.first().map(|(at, _)| *at)).chain(spill).min()
    }

    /// Fires the timers that are due. Call it before [`Core::next_batch`].
    pub(crate) fn tick(&mut self, now: Instant) {
        while let Some(&(_, ticket)) = self.retries.first().filter(|(at, _)| *at <= now) {
            self.retries.pop_first();
            self.lanes.ready.push_back(ticket);
        }
        // A batch need not wait for more values if none can come.
        let is_stuck = self.is_full() && self.running == 0 && self.lanes.ready.is_empty();
        let is_pressed = is_stuck || self.phase > Phase::Reading;
        self.batchers.iter_mut().for_each(|batcher| batcher.tick(now, is_pressed));
        if self.may_spill() && self.spill_check_at <= now {
            self.spill_check_at = now + STALLED_AFTER;
            self.has_stale = self.has_stale && self.flights.iter().any(|(it, _)| self.is_stale(it));
            self.spill_stalled(now);
        }
    }

    fn may_spill(&self) -> bool {
        let Options { in_flight, in_flight_bytes, spill_bytes, .. } = self.options;
        let is_filling = self.flights.len() > in_flight / 2 || self.bytes > in_flight_bytes / 2;
        spill_bytes > 0 && is_filling && self.may_start()
    }

    fn spill_stalled(&mut self, now: Instant) {
        let is_stalled = |ticket: Ticket| {
            let flight = &self.flights[ticket];
            flight.stage != Stage::Waiting && now.saturating_since(flight.read_at) >= STALLED_AFTER
        };
        // A lane is worth a file only if others could use the memory and the workers that it leaves.
        if self.running >= self.options.limits.at_once {
            return;
        }
        for (lane, tickets) in self.lanes.spill((self.flights.len() / 16).max(1), is_stalled) {
            for ticket in tickets {
                let flight = self.flights.remove(ticket);
                self.bytes -= flight.size;
                self.outputs.push_back(Output::Spill(lane, flight.arrival));
            }
        }
    }
}

impl Flight {
    /// Returns the hashes by which a trace finds the message.
    fn names(&self) -> [Option<u64>; 3] {
        let Arrival { message, key, .. } = &self.arrival;
        let own = message.key().filter(|own| Some(*own) != key.as_ref());
        [
            self.lane.filter(|_| key.is_some()),
            own.map(|it| hash(it)),
            message.id().map(|it| hash(it.as_bytes())),
        ]
    }
}

/// Returns the start of a message, which shares no memory with it.
fn excerpt(message: &Message) -> Message {
    let start = |bytes: &Bytes| Bytes::copy_from_slice(&bytes[..bytes.len().min(EXCERPT_BYTES)]);
    let mut excerpt = Message::new(start(message.payload()));
    if let Some(key) = message.key() {
        excerpt = excerpt.with_key(start(key));
    }
    match message.origin() {
        Some(origin) => {
            excerpt.with_origin(origin.partition.clone(), origin.position, origin.is_stable)
        }
        None => excerpt,
    }
}
