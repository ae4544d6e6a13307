//! Rebalancing: plans the moves after hosts join, and limits their rate.

use std::time::Duration;

use purlin_core::Instant;

use super::{Core, Gate, MOVES_MAX, Output};
use crate::{
    placement::{self, PlacedChild},
    record::PlacementState,
};

/// Rebalancing.
impl Core {
    /// Whether rebalancing is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns the number of queued and in-progress moves.
    #[must_use]
    pub fn pending_moves(&self) -> usize {
        self.moves.len() + self.moves_in_progress
    }

    /// Computes up to `limit` moves that would balance the load and satisfy placement constraints.
    #[must_use]
    pub fn plan(&self, limit: usize) -> Vec<placement::Move> {
        let mut moves = Vec::new();
        for (kind, placer) in &self.placers {
            let placed = self.children.iter().filter_map(|(id, child)| {
                let (spec, placement) = (self.child(id)?.0, self.child(id)?.1?);
                let PlacementState::Running(_) = placement.state else { return None };
                let is_ours = spec.kind == *kind && child.spec.is_some();
                is_ours.then(|| PlacedChild {
                    id,
                    wish: &spec.options.wish,
                    node: &placement.node,
                    stays: spec.options.stays,
                })
            });
            let left = limit.saturating_sub(moves.len());
            moves.extend(placer.moves(placed, self.config.slack_percent, left));
        }
        // Failover handles the children of lost nodes.
        moves.retain(|it| self.is_present(&it.from) && !self.is_slow(&it.to));
        moves
    }

    /// Pauses or resumes rebalancing.
    pub fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Records that a requested move has finished, and requests further moves.
    pub fn move_done(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.moves_in_progress = self.moves_in_progress.saturating_sub(1);
        self.make_moves(now, out);
    }

    /// Starts rebalancing now. Returns the number of pending moves.
    pub fn rebalance(&mut self, now: Instant, out: &mut Vec<Output>) -> usize {
        self.moves = self.plan(MOVES_MAX).into();
        self.rebalance_at = None;
        self.make_moves(now, out);
        self.moves.len() + self.moves_in_progress
    }

    /// Whether rebalancing may start now. Otherwise it is deferred.
    pub(super) fn may_rebalance(&self) -> bool {
        !self.paused && self.has_all_records && self.gate == Gate::Open
    }

    pub(super) fn can_move(&self) -> bool {
        !self.paused
            && self.gate == Gate::Open
            && self.moves_in_progress < self.config.moves_at_once.max(1)
    }

    /// Requests as many moves as the rate and concurrency limits allow.
    pub(super) fn make_moves(&mut self, now: Instant, out: &mut Vec<Output>) {
        let pause = Duration::from_secs(1) / self.config.moves_per_second.max(1);
        // Do not catch up on missed moves in one burst.
        if self.next_move_at + pause * 8 < now {
            self.next_move_at = now;
        }
        while self.can_move() && self.next_move_at <= now {
            let Some(next) = self.moves.pop_front() else { return };
            let is_current = self.node_of(&next.id) == Some(&next.from) && !self.is_slow(&next.to);
            if is_current && self.is_present(&next.from) && self.is_present(&next.to) {
                self.next_move_at = self.next_move_at + pause;
                self.moves_in_progress += 1;
                out.push(Output::RequestMove(next));
            }
        }
    }
}
