//! Admits deliveries while there is space, and moves the messages of stalled lanes to disk.

use std::time::Duration;

use bytes::Bytes;
use purlin_core::Instant;

use super::{Arrival, Core, Flight, Output, REPLAYS, Ticket, Window, hash, lanes::SPILLING_MAX};
use crate::{Delivery, MESSAGE_BYTES_MAX, Message, Numbering, Stage, pipeline::Options};

/// A lane is stalled when its first message is in its steps this long after it was read, or has waited this
/// long for a sink. The second is longer, because a slow sink delays all lanes alike.
const STALLED_IN_STEPS_AFTER: Duration = Duration::from_millis(20);
const STALLED_AT_SINK_AFTER: Duration = Duration::from_secs(1);
const SPILL_CHECK_EVERY: Duration = Duration::from_millis(10);
/// Reading stops after this many messages in a row were spilled, because it would only copy the source.
const SPILLED_IN_A_ROW_MAX: usize = 10_000;
/// If their lanes do not move for this long, another row is read, because other lanes may follow it.
const NEXT_ROW_AFTER: Duration = Duration::from_secs(1);
/// What is kept of a message that is too large.
const EXCERPT_BYTES: usize = 4 << 10;

/// How a message is ordered.
#[derive(Debug)]
pub(crate) enum Order {
    Key(Bytes),
    /// With the other messages without a key, if its partition is a log.
    Partition,
    None,
}

impl Core {
    /// Whether the shell may pass on deliveries, until the core [is full](Core::is_full).
    pub(crate) fn has_demand(&self, now: Instant) -> bool {
        self.drain.is_none()
            && self.may_start()
            && !self.is_full()
            && !self.recording.is_late(now)
            && self.lanes.spilled_in_a_row < SPILLED_IN_A_ROW_MAX
            && !self.windows.values().any(Window::is_full)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.flights.len() >= self.options.in_flight || self.bytes >= self.options.in_flight_bytes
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
        // A dead letter may come from a log.
        let mut is_log = true;
        if assignment != REPLAYS {
            let Some(window) = self.windows.get_mut(&assignment) else { return };
            let is_stable = window.numbering != Numbering::Unnumbered;
            message = message.with_origin(window.name.clone(), position, is_stable);
            receipt = window.open(self.demand_time, &span, receipt);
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
            Order::Key(key) => (Some(hash(&key[..])), Some(key)),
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
        let flight = Flight::new(now, lane, arrival);
        self.bytes += flight.size;
        self.lanes.push(lane, self.flights.insert(flight));
    }

    /// Returns how many messages a lane may load, so that all lanes with a file leave half of the memory.
    pub(crate) fn load_max(&self) -> usize {
        (self.options.in_flight / (2 * SPILLING_MAX)).max(1)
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

    pub(super) fn allow_next_row(&mut self, now: Instant) {
        let may_have_other_lanes = self.windows.len() > 1 || self.history.has_keys();
        let has_moved = std::mem::take(&mut self.lanes.has_spilled_lane_moved);
        self.next_row_at = match self.next_row_at {
            _ if self.lanes.spilled_in_a_row < SPILLED_IN_A_ROW_MAX || !may_have_other_lanes => {
                None
            }
            Some(at) if !has_moved && at <= now => {
                self.lanes.spilled_in_a_row = 0;
                None
            }
            Some(at) if !has_moved => Some(at),
            _ => Some(now + NEXT_ROW_AFTER),
        };
    }

    pub(super) fn may_spill(&self) -> bool {
        let Options { in_flight, in_flight_bytes, spill_bytes, limits, .. } = self.options;
        let is_filling = self.flights.len() > in_flight / 2 || self.bytes > in_flight_bytes / 2;
        // A lane is worth a file only if others could use the memory and the workers that it leaves.
        spill_bytes > 0 && is_filling && self.may_start() && self.running < limits.at_once
    }

    pub(super) fn spill_stalled(&mut self, now: Instant) {
        self.spill_check_at = now + SPILL_CHECK_EVERY;
        let is_stalled = |ticket: Ticket| {
            let flight = &self.flights[ticket];
            match flight.stage {
                Stage::Waiting => false,
                Stage::Writing => now - flight.routed_at >= STALLED_AT_SINK_AFTER,
                _ => now - flight.read_at >= STALLED_IN_STEPS_AFTER,
            }
        };
        let least = (self.flights.len() / SPILLING_MAX).max(1);
        for (lane, tickets) in self.lanes.spill(least, is_stalled) {
            for ticket in tickets {
                let flight = self.flights.remove(ticket);
                self.bytes -= flight.size;
                self.outputs.push_back(Output::Spill(lane, flight.arrival));
            }
        }
    }
}

/// Returns the start of a message, which shares no memory with it.
fn excerpt(message: &Message) -> Message {
    let start = |bytes: &Bytes| Bytes::copy_from_slice(&bytes[..bytes.len().min(EXCERPT_BYTES)]);
    let mut excerpt = Message::new(start(message.payload()));
    if let Some(key) = message.key() {
        excerpt = excerpt.with_key(start(key));
    }
    if let Some(id) = message.id().filter(|id| id.len() <= EXCERPT_BYTES) {
        excerpt = excerpt.with_id(id);
    }
    match message.origin() {
        Some(origin) => {
            excerpt.with_origin(origin.partition.clone(), origin.position, origin.is_stable)
        }
        None => excerpt,
    }
}
