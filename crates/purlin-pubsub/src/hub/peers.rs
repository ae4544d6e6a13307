//! Tracks connected peers and exchanges interest with them.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::NodeId;

use crate::{
    hub::{Hub, PeerEntry, Tables},
    interest::{InterestFrame, PeerInterest, SUPPORTS_COUNTS, SUPPORTS_WINDOWS},
    peer::{ExpectedPeers, PeerLink, PeerPort},
    window::ReceiveWindows,
};

/// How often `propagated` rechecks which peers it must wait for.
const PEER_RECHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Hub {
    /// Handles a peer that connected or reconnected, and requests its interest.
    pub(crate) fn peer_up(&self, node: &NodeId, port: Box<dyn PeerPort>) {
        {
            let mut tables = self.tables.write();
            let port = self.member_port(node).unwrap_or(port);
            match tables.peers.get_mut(node) {
                // The peer may have disconnected unnoticed, leaving its old port unusable.
                Some(entry) => {
                    entry.link = Arc::new(entry.link.with_port(port));
                    entry.interest.mark_stale();
                    self.invalidate_all();
                }
                None => {
                    self.peer_entry(&mut tables, node, || port);
                }
            }
        }
        {
            let mut announcer = self.announcer.lock();
            announcer.peer_up(node.clone());
            announcer.resend(node, false);
        }
        self.announce.notify_one();
    }

    /// Handles a replaced connection by requesting the peer's interest again. If the peer had lost
    /// the old connection, it sends no interest changes until this node requests them.
    pub(crate) fn peer_reconnected(&self, node: &NodeId) {
        match self.tables.write().peers.get_mut(node) {
            Some(entry) => entry.interest.mark_stale(),
            // The peer is new, so `peer_up` handles it.
            None => return,
        }
        self.announcer.lock().resend(node, false);
        self.announce.notify_one();
    }

    /// Stops sending to a disconnected peer. Does nothing if the peer has already
    /// reconnected, because its first frames may have arrived before this event. While the overlay
    /// is on, the view decides instead.
    pub(crate) fn peer_down(&self, node: &NodeId) {
        {
            let mut tables = self.tables.write();
            if tables.peers.get(node).is_some_and(|peer| peer.link.port.is_up()) {
                return;
            }
            let port = self.member_port(node).filter(|_| tables.members.is_reachable(node));
            if let Some((port, peer)) = port.zip(tables.peers.get_mut(node)) {
                peer.link = Arc::new(peer.link.with_port(port));
                self.invalidate_all();
            } else if self.mark_down(&mut tables, node) {
                self.invalidate_all();
            }
        }
        self.announcer.lock().peer_down(node);
        self.settled.notify_waiters();
    }

    /// Handles a connection for messages that broke or could not be opened.
    pub(crate) fn on_connection_failed(&self, node: &NodeId) {
        if let Some(peer) = self.tables.read().peers.get(node) {
            peer.link.on_connection_failed();
        }
    }

    /// Recovers from missed peer events. Requests the interest of connected peers again and removes
    /// the others.
    pub(crate) fn resync_peers(&self) {
        let mut disconnected = Vec::new();
        for (node, peer) in &mut self.tables.write().peers {
            if peer.link.port.is_up() {
                peer.interest.mark_stale();
            } else {
                disconnected.push(node.clone());
            }
        }
        disconnected.iter().for_each(|node| self.peer_down(node));
        self.announce.notify_one();
    }

    /// Handles a frame of the interest protocol.
    pub(crate) fn on_interest(
        &self,
        from: &NodeId,
        frame: &[u8],
        port: impl FnOnce() -> Box<dyn PeerPort>,
    ) {
        let now = self.clock.now();
        let bytes = frame;
        let Some(frame) = InterestFrame::decode(bytes) else {
            self.malformed(from, &MalformedInterest { bytes: bytes.len() });
            return;
        };
        match frame {
            InterestFrame::SnapshotRequest => {
                {
                    let mut tables = self.tables.write();
                    let entry = self.peer_entry(&mut tables, from, port);
                    if InterestFrame::supports(bytes, SUPPORTS_WINDOWS) {
                        self.enable_windows(entry);
                    }
                    if InterestFrame::supports(bytes, SUPPORTS_COUNTS) {
                        entry.link.supports_counts();
                    }
                }
                {
                    let mut announcer = self.announcer.lock();
                    announcer.peer_up(from.clone());
                    announcer.resend(from, true);
                }
                self.announce.notify_one();
            }
            InterestFrame::Ack { version: 0 } => self.on_notice(from, bytes),
            InterestFrame::Ack { version } => {
                self.announcer.lock().known(now, from, version);
                self.settled.notify_waiters();
            }
            InterestFrame::Allow { topic, number, bytes } => {
                self.apply_allowance(now, from, &topic, number, bytes);
            }
            frame @ (InterestFrame::Snapshot { .. } | InterestFrame::Delta { .. }) => {
                let mut tables = self.tables.write();
                self.note_unsent(&mut tables, from, &frame);
                let was_relayed = tables.uses_relayed(from);
                let entry = self.peer_entry(&mut tables, from, port);
                let applied = entry.interest.apply(now, frame);
                let link = Arc::clone(&entry.link);
                self.apply_update(&applied, was_relayed != tables.uses_relayed(from));
                drop(tables);
                self.send_report(from);
                if let Some(reply) = applied.reply {
                    // If this send fails, the peer announces again or this node repeats the request.
                    link.send_interest(&reply);
                }
            }
        }
    }

    /// While the overlay is on, returns a port that outlasts the connections to `node`.
    fn member_port(&self, node: &NodeId) -> Option<Box<dyn PeerPort>> {
        self.relay.port.get().filter(|_| self.relay.is_on()).map(|overlay| overlay.port(node))
    }

    /// Records that a peer supports gap frames and allowances.
    pub(super) fn enable_windows(&self, peer: &mut PeerEntry) {
        peer.link.supports_windows();
        peer.receive_windows.get_or_insert_with(|| {
            Arc::new(ReceiveWindows::new(Arc::clone(&self.announce), self.credit_bytes))
        });
    }

    /// Returns the entry of a peer. Adds it if the peer is new or was down.
    pub(super) fn peer_entry<'a>(
        &self,
        tables: &'a mut Tables,
        node: &NodeId,
        port: impl FnOnce() -> Box<dyn PeerPort>,
    ) -> &'a mut PeerEntry {
        tables.peers.entry(node.clone()).or_insert_with(|| {
            // Interest that came through relays applies from now on.
            self.invalidate_all();
            let port = self.member_port(node).unwrap_or_else(port);
            match tables.down.remove(node) {
                Some((since, peer)) => {
                    if self.note_missed_wide(&peer, tables.relayed.get(node), since) {
                        self.note_all_unsent(tables.reports.entry(node.clone()).or_default());
                    }
                    self.resume_peer(peer, port)
                }
                None => self.new_peer(node, port),
            }
        })
    }

    fn new_peer(&self, node: &NodeId, port: Box<dyn PeerPort>) -> PeerEntry {
        let link = PeerLink::new(node.clone(), port, self.generation.load(Ordering::Acquire));
        link.set_numbered(self.relay.is_on());
        PeerEntry {
            link: Arc::new(link),
            up_since: self.clock.now(),
            has_returned: false,
            interest: PeerInterest::new(self.interest_limits()),
            receive_windows: None,
            limited: BTreeMap::new(),
        }
    }

    /// Sends pending announcements, and requests the interest of peers for which it is unknown.
    pub(crate) fn flush_interest(&self) {
        let now = self.clock.now();
        let mut due = Vec::new();
        let mut announcer = self.announcer.lock();
        self.plan_checkpoint(&mut announcer);
        announcer.flush(now, &mut due);
        for send in due {
            if send.to == self.node {
                self.broadcast_interest(&send.frame);
                continue;
            }
            let link = self.tables.read().peers.get(&send.to).map(|peer| Arc::clone(&peer.link));
            if !link.is_some_and(|link| link.send_interest(&send.frame)) {
                announcer.resend(&send.to, false);
            }
        }
        // The tree repairs its own losses.
        let version = announcer.version();
        announcer.known(now, &self.node, version);
        self.versions.lock().note(now, version);
        if self.relay.is_on() {
            // A peer that is still off has its snapshot now. Changes would keep its connection open.
            return announcer.retain_only(&self.node);
        }
        drop(announcer);
        let mut requests = Vec::new();
        for peer in self.tables.write().peers.values_mut() {
            requests.extend(
                peer.interest.snapshot_request(now).map(|frame| (Arc::clone(&peer.link), frame)),
            );
        }
        for (link, frame) in requests {
            // A lost request is repeated later.
            link.send_interest(&frame);
        }
    }

    /// Sets the source of the peers that `propagated` waits for besides connected ones. Call it
    /// once at startup.
    pub(crate) fn set_expected_peers(&self, expected: Box<dyn ExpectedPeers>) {
        assert!(self.expected.set(expected).is_ok(), "the expected peers are set once");
    }

    /// See [`Subscription::propagated`](crate::Subscription::propagated).
    pub(crate) async fn propagated(&self, within: Duration) -> bool {
        self.flush_interest();
        let version = self.announcer.lock().version();
        let known = async {
            loop {
                let mut settled = std::pin::pin!(self.settled.notified());
                settled.as_mut().enable();
                if self.is_propagated(version) {
                    return;
                }
                // Poll, because no event reports the removal of a peer that never connected.
                drop(tokio::time::timeout(PEER_RECHECK_INTERVAL, settled).await);
            }
        };
        tokio::time::timeout(within, known).await.is_ok()
    }

    pub(super) fn is_propagated(&self, version: u64) -> bool {
        let announcer = self.announcer.lock();
        if self.relay.is_on() {
            return self.is_relayed_to_all(&announcer, version);
        }
        let expected = self.expected.get().map(|source| source.peers()).unwrap_or_default();
        announcer.is_acknowledged_by_all(version, &expected)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("interest frame of {bytes} bytes cannot be decoded")]
struct MalformedInterest {
    bytes: usize,
}
