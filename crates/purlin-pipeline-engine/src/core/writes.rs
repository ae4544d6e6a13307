//! Passes the results of steps to the batchers, and the results of writes back to their messages.

use purlin_core::{Instant, sabotage};

use super::{
    Core, REPLAYS, Stop, Ticket,
    batcher::{Item, Written},
};
use crate::{
    Failure, Stage,
    process::Routes,
    route::{Routed, Value},
};

/// A batch to write. Report the result to [`Core::written`].
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) sink: usize,
    pub(crate) group: u64,
    pub(crate) values: Vec<Value>,
}

impl Core {
    pub(super) fn route(&mut self, now: Instant, ticket: Ticket, mut routed: Routes) {
        let flight = &mut self.flights[ticket];
        (flight.stage, flight.routed_at) = (Stage::Writing, now);
        let lane = flight.lane.unwrap_or(flight.arrival.receipt);
        for Routed { sink, key, bytes, value } in routed.drain(..) {
            let item = Item { ticket, lane, value, bytes, added_at: now };
            flight.backed_up |= u32::from(self.batchers[sink].push(now, key, item)) << sink;
            flight.sinks |= 1 << sink;
            flight.writes += 1;
        }
        self.spare = routed;
        // A lane whose sink is backed up keeps its other messages, so that they can be spilled.
        if flight.backed_up == 0 {
            self.release_lane(ticket);
        }
        if sabotage::is_active("acknowledge-before-sink") {
            self.settle(ticket);
            self.flights[ticket].arrival.assignment = REPLAYS;
        }
    }

    /// Returns a batch that may be written. If `must_be_full`, only a full one.
    pub(crate) fn next_batch(&mut self, now: Instant, must_be_full: bool) -> Option<Write> {
        for sink in 0..self.batchers.len() {
            while let Some(group) = self.batchers[sink].next_group(must_be_full) {
                let is_stale = |ticket: Ticket| {
                    let assignment = self.flights[ticket].arrival.assignment;
                    assignment != REPLAYS && !self.windows.contains_key(&assignment)
                };
                let stale = self.batchers[sink].remove_stale(group, self.revocations, is_stale);
                self.end_writes(now, sink, group, &stale);
                if let Some(values) = self.batchers[sink].begin(group) {
                    return Some(Write { sink, group, values });
                }
            }
        }
        None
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
            Written::Accepted(tickets) => self.end_writes(now, sink, group, &tickets),
            Written::Repeated => {}
            Written::Failed(ticket, failure) => {
                self.give_up(now, Stop { ticket, batch: Some((sink, group)), failure });
            }
        }
    }

    fn end_writes(&mut self, now: Instant, sink: usize, group: u64, removed: &[Ticket]) {
        self.release_lanes(sink, group, removed);
        removed.iter().for_each(|ticket| self.end_write(now, *ticket));
    }

    /// Lets the lanes continue that waited for a group, after it has lost the items of `removed`.
    pub(super) fn release_lanes(&mut self, sink: usize, group: u64, removed: &[Ticket]) {
        for ticket in removed.iter().copied().chain(self.batchers[sink].relieve(group)) {
            let flight = &mut self.flights[ticket];
            flight.backed_up &= !(1 << sink);
            if flight.backed_up == 0 {
                self.release_lane(ticket);
            }
        }
    }
}
