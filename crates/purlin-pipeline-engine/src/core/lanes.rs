//! Orders the messages of each lane, and chooses the lanes whose messages wait on disk.

use std::collections::{HashMap, VecDeque, hash_map::Entry};

use foldhash::fast::FixedState;

use super::Ticket;

/// The lanes that may have a file at once.
pub(super) const SPILLING_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// The lanes that have a message. No behaviour depends on their order.
    lanes: HashMap<u64, Lane, FixedState>,
    /// The messages that may start.
    pub(crate) ready: VecDeque<Ticket>,
    spilling: usize,
    pub(crate) spilled: u64,
    /// The messages that were spilled since one went to another lane.
    pub(crate) spilled_in_a_row: usize,
    /// Whether a lane with messages on disk has ended a turn, since the core last looked.
    pub(crate) has_spilled_lane_moved: bool,
}

#[derive(Debug, Default)]
struct Lane {
    /// The message whose turn it is. `None` while the next ones are loaded.
    head: Option<Ticket>,
    waiting: VecDeque<Ticket>,
    /// The messages on disk, which follow those in `waiting`.
    spilled: u64,
}

impl Lanes {
    /// Whether a new message of `lane` must go to disk. Counts it if so.
    pub(crate) fn spills(&mut self, lane: Option<u64>) -> bool {
        if self.spilling == 0 {
            return false;
        }
        let lane = lane.and_then(|lane| self.lanes.get_mut(&lane)).filter(|it| it.spilled > 0);
        let Some(lane) = lane else {
            self.spilled_in_a_row = 0;
            return false;
        };
        lane.spilled += 1;
        self.spilled += 1;
        self.spilled_in_a_row += 1;
        true
    }

    pub(crate) fn push(&mut self, lane: Option<u64>, ticket: Ticket) {
        if let Some(lane) = lane {
            let lane = self.lanes.entry(lane).or_default();
            if lane.head.is_some() {
                return lane.waiting.push_back(ticket);
            }
            lane.head = Some(ticket);
        }
        self.ready.push_back(ticket);
    }

    /// Ends the turn of a lane's message. Returns whether the next one must be loaded.
    pub(crate) fn release(&mut self, lane: u64) -> bool {
        let Entry::Occupied(mut entry) = self.lanes.entry(lane) else { return false };
        let lane = entry.get_mut();
        self.has_spilled_lane_moved |= lane.spilled > 0;
        lane.head = lane.waiting.pop_front();
        self.ready.extend(lane.head);
        match (lane.head, lane.spilled) {
            (None, 0) => drop(entry.remove()),
            (None, _) => return true,
            (Some(_), _) => {}
        }
        false
    }

    /// Counts `count` messages of `lane` as no longer on disk, after those that remain were pushed. Returns
    /// whether more must be loaded.
    pub(crate) fn loaded(&mut self, key: u64, count: u64) -> bool {
        let Some(lane) = self.lanes.get_mut(&key).filter(|it| it.spilled > 0) else { return false };
        lane.spilled -= count;
        self.spilled -= count;
        if lane.spilled == 0 {
            self.spilling -= 1;
            self.spilled_in_a_row = 0;
        }
        lane.head.is_none() && self.release(key)
    }

    /// Takes the waiting messages of the lanes that have at least `least`, and whose head `is_stalled`.
    pub(crate) fn spill(
        &mut self,
        least: usize,
        is_stalled: impl Fn(Ticket) -> bool,
    ) -> Vec<(u64, VecDeque<Ticket>)> {
        let is_chosen = |lane: &Lane| {
            lane.spilled == 0 && lane.waiting.len() >= least && lane.head.is_some_and(&is_stalled)
        };
        let mut chosen: Vec<_> =
            self.lanes.iter_mut().filter(|(_, lane)| is_chosen(lane)).collect();
        chosen.sort_by_key(|(key, _)| **key);
        chosen.truncate(SPILLING_MAX - self.spilling);
        self.spilling += chosen.len();
        let take = |(key, lane): (&u64, &mut Lane)| {
            lane.spilled = lane.waiting.len() as u64;
            self.spilled += lane.spilled;
            (*key, std::mem::take(&mut lane.waiting))
        };
        chosen.into_iter().map(take).collect()
    }
}
