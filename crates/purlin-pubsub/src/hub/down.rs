//! Keeps the state of peers that are down, so that a peer that returns learns what it missed.
//!
//! A paused or partitioned node returns with its subscriptions open. Its publishers therefore keep
//! its interest, count the direct messages that it misses, and continue its ledger and its marks.

use std::{sync::Arc, time::Duration};

use purlin_core::{Instant, NodeId};

use crate::{
    hub::{Hub, PeerEntry, Tables},
    interest::PeerInterest,
    peer::PeerPort,
    topic::Topic,
};

/// How long, and how many, down peers are kept on a node that follows no membership. Other nodes keep
/// those that the view lists.
const KEPT_FOR: Duration = Duration::from_secs(600);
const DOWN_PEERS_MAX: usize = 1_024;
/// The most wide topics that are recorded. A peer that has missed more gets a gap in every subscription.
const WIDE_TOPICS_MAX: usize = 4_096;
/// How long a peer may have missed messages before it counted as down.
const DETECTED_WITHIN: Duration = Duration::from_secs(30);

impl Hub {
    /// Makes the entry of a peer that was down use `port`. Its last interest applies until the next
    /// snapshot.
    pub(super) fn resume_peer(&self, mut peer: PeerEntry, port: Box<dyn PeerPort>) -> PeerEntry {
        peer.link = Arc::new(peer.link.with_port(port));
        peer.link.resume(self.relay.is_on());
        peer.interest.mark_stale();
        (peer.up_since, peer.has_returned) = (self.clock.now(), true);
        peer
    }

    /// Gives a peer that returns to a full mesh a gap for each recent wide topic that it wants. No tree will
    /// repair those messages. Their number is unknown, so each gap is 1. Returns whether the peer may also have
    /// missed a topic that is no longer recorded.
    pub(super) fn note_missed_wide(
        &self,
        peer: &PeerEntry,
        relayed: Option<&PeerInterest>,
        down_since: Instant,
    ) -> bool {
        if self.relay.is_on() || !peer.link.has_relayed() {
            return false;
        }
        for (topic, at) in &*self.relay.wide_at.lock() {
            if *at + DETECTED_WITHIN >= down_since
                && relayed.unwrap_or(&peer.interest).wants(topic.as_str())
            {
                peer.link.skipped(topic);
            }
        }
        self.relay.dropped_wide_at.lock().is_some_and(|at| at + DETECTED_WITHIN >= down_since)
    }

    /// Records a wide message of `topic`. At the bound, the older half of the topics is forgotten.
    pub(super) fn note_wide(&self, topic: &Topic) {
        let mut wide = self.relay.wide_at.lock();
        wide.insert(topic.clone(), self.clock.now());
        if wide.len() > WIDE_TOPICS_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut *wide));
            all.sort_by_key(|(_, at)| *at);
            wide.extend(all.split_off(WIDE_TOPICS_MAX / 2));
            *self.relay.dropped_wide_at.lock() = all.last().map(|(_, at)| *at);
        }
    }

    /// Drops the down peers that have restarted or expired. Call it every second.
    pub(super) fn expire_down_peers(&self) {
        if self.tables.read().down.is_empty() {
            return;
        }
        let now = self.clock.now();
        let Tables { down, peers, members, .. } = &mut *self.tables.write();
        let before = down.len();
        down.retain(|node, (since, _)| {
            let next = peers.range::<NodeId, _>(node..).next();
            let has_restarted = next.is_some_and(|(next, _)| next.supersedes(node));
            !has_restarted && (members.contains(node) || now - *since < KEPT_FOR)
        });
        if down.len() < before {
            self.invalidate_all();
        }
    }

    /// Returns whether `node` was a peer. If so, the caller must invalidate all routes.
    pub(super) fn mark_down(&self, tables: &mut Tables, node: &NodeId) -> bool {
        let Some(mut peer) = tables.peers.remove(node) else { return false };
        std::mem::take(&mut peer.limited).values().for_each(|limited| limited.window.lift());
        let is_kept = match self.relay.port.get() {
            Some(_) => tables.members.contains(node),
            None => tables.down.len() < DOWN_PEERS_MAX,
        };
        if is_kept {
            tables.down.insert(node.clone(), (self.clock.now(), peer));
        }
        true
    }
}

impl Tables {
    /// The peers that last wanted `topic`, and are not sent it because they are down.
    pub(super) fn interested_but_down(&self, topic: &str) -> impl Iterator<Item = &PeerEntry> {
        // A member can connect before the view lists it as reachable again.
        let early = self.peers.values().filter(move |peer| {
            !self.members.is_reachable(&peer.link.node) && !self.interest(peer).wants(topic)
        });
        self.down.values().map(|(_, peer)| peer).chain(early).filter(move |peer| {
            let relayed = self.relayed.get(&peer.link.node);
            let newer = relayed.filter(|it| it.applied() >= peer.interest.applied());
            newer.unwrap_or(&peer.interest).wants(topic)
        })
    }
}
