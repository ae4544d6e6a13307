//! Gives a gap for the messages of a publisher that has ended while this node could not reach it.
//!
//! A publisher reports what a node has missed when that node connects again. After a restart it has forgotten that,
//! so the subscriber's node must assume a loss. The crash of a connected publisher is no gap: it is noticed at once.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::{Instant, NodeId};

use crate::hub::Hub;

/// This node counts as paused if two of its ticks are this far apart.
const PAUSED_AFTER: Duration = Duration::from_secs(3);
/// How long a node that has resumed needs to notice the connections that ended during its pause.
const NOTICED_WITHIN: Duration = Duration::from_secs(3);

/// The publishers that may have run without a connection to this node.
#[derive(Debug, Default)]
pub(super) struct Unreachable {
    publishers: BTreeSet<NodeId>,
    ticked_at: Option<Instant>,
    resumed_at: Option<Instant>,
}

impl Unreachable {
    fn is_paused(&self, now: Instant) -> bool {
        self.ticked_at.is_some_and(|at| now.saturating_since(at) >= PAUSED_AFTER)
    }

    fn has_just_resumed(&self, now: Instant) -> bool {
        self.is_paused(now)
            || self.resumed_at.is_some_and(|at| now.saturating_since(at) < NOTICED_WITHIN)
    }
}

impl Hub {
    /// Notes that `node` does not reply. `is_timeout` is set if its process may still run.
    pub(crate) fn on_link_lost(&self, node: &NodeId, is_timeout: bool) {
        // With the overlay, most members never connect again.
        if self.relay.is_on() || !self.tables.read().members.has_name_of(node) {
            return;
        }
        let mut unreachable = self.unreachable.lock();
        if is_timeout || unreachable.has_just_resumed(self.clock.now()) {
            unreachable.publishers.insert(node.clone());
        }
    }

    /// Notes that `node` is connected, and so reports the gaps itself.
    pub(crate) fn on_link_works(&self, node: &NodeId) {
        self.unreachable.lock().publishers.remove(node);
    }

    /// Gives each subscription a gap of 1 if the view no longer lists an unreachable publisher. Call it every second.
    pub(super) fn report_ended_publishers(&self) {
        let (now, members) = (self.clock.now(), Arc::clone(&self.tables.read().members));
        let mut unreachable = self.unreachable.lock();
        if unreachable.is_paused(now) {
            unreachable.resumed_at = Some(now);
        }
        unreachable.ticked_at = Some(now);
        let before = unreachable.publishers.len();
        unreachable.publishers.retain(|node| members.contains(node));
        if unreachable.publishers.len() < before {
            drop(unreachable);
            for inbox in self.inboxes() {
                inbox.skip(1);
                self.totals.lost.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}
