//! Connects a set to the transport and the membership.

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use purlin_cluster::{
    State,
    view::{Member, Watch},
};
use purlin_core::NodeId;
use purlin_net::{
    ChannelId, Holds, Incoming, PartitionKey, PeerEvent, Service, Urgency, policy::Action,
};
use tokio::sync::broadcast;

use super::Inner;
use crate::{
    overlay,
    sync::{Input, Membership},
    wire::Message,
};

/// How often a set checks for new peers and a changed member policy, which raise no event while the
/// peer is not connected.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The transport service that receives messages from other replicas.
pub(super) struct ReplicaService(pub(super) Weak<Inner>);

impl Service for ReplicaService {
    fn on_frame(&self, frame: Incoming<'_>) {
        let Some(inner) = self.0.upgrade() else { return };
        let from = frame.peer().node().clone();
        let input = match overlay::Message::decode(frame.payload()) {
            Some(decoded) => decoded.map(|it| overlay::Input::Received(from.clone(), it)),
            None => Message::decode(frame.payload())
                .map(|message| overlay::Input::Replica(Input::Heard(from.clone(), message))),
        };
        match input {
            Ok(input) => inner.step_overlay(input),
            Err(error) => {
                tracing::warn!(set = inner.config.name, %from, %error, "dropped a malformed message");
                inner.step(Input::Malformed(from, error));
            }
        }
    }
}

impl Inner {
    /// Whether the member policy grants this set to both `node` and this node. The transport
    /// reconnects a peer when that changes.
    fn is_shared_with(&self, node: &NodeId) -> bool {
        let (authorizer, action) = (self.transport.authorizer(), Action::Send(self.config.service));
        [node, self.transport.node()].iter().all(|node| authorizer.allows(&node.name, action))
    }

    pub(super) fn send(&self, to: &NodeId, bytes: &[u8]) {
        let peer = self.transport.peer(to).filter(|_| self.is_shared_with(to));
        let sent = peer.is_some_and(|peer| {
            let put = |payload: &mut purlin_net::PayloadBuf<'_>| payload.put(bytes);
            let service = self.config.service;
            peer.send(ChannelId::STREAM, service, PartitionKey::ZERO, Urgency::Batch, put).is_ok()
        });
        if !sent {
            self.unsent.fetch_add(1, Ordering::Relaxed);
        }
    }
}

pub(super) async fn follow_peers(inner: Weak<Inner>, mut events: broadcast::Receiver<PeerEvent>) {
    let add_connected_peers = |inner: &Inner| {
        for peer in inner.transport.peers() {
            if peer.is_up() && inner.is_shared_with(peer.node()) {
                inner.step(Input::Up(peer.node().clone()));
            }
        }
    };
    if let Some(inner) = inner.upgrade() {
        add_connected_peers(&inner);
    }
    loop {
        let event = events.recv().await;
        let Some(inner) = inner.upgrade() else { return };
        match event {
            Ok(PeerEvent::Up { peer }) if inner.is_shared_with(peer.node()) => {
                inner.step(Input::Up(peer.node().clone()))
            }
            Ok(PeerEvent::Down { peer, .. }) => inner.step(Input::Down(peer)),
            Ok(PeerEvent::Idle { peer }) => inner.step_overlay(overlay::Input::Idle(peer)),
            Ok(_) => continue,
            // An extra Up is harmless: it costs a comparison.
            Err(broadcast::error::RecvError::Lagged(_)) => add_connected_peers(&inner),
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

/// Keeps a set that follows no cluster connected to the peers that are dialled only on demand.
pub(super) async fn hold_peers(inner: Weak<Inner>) {
    let (mut holds, mut held) = (Holds::default(), Vec::new());
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Some(inner) = inner.upgrade().filter(|it| !it.follows.load(Ordering::Relaxed)) else {
            return;
        };
        let peers = inner.transport.peers().into_iter().filter(|peer| {
            let is_needed = !peer.is_up() || held.binary_search(peer.node()).is_ok();
            is_needed && inner.is_shared_with(peer.node())
        });
        held = peers.map(|peer| peer.node().clone()).collect();
        held.sort_unstable();
        holds.set(&inner.transport, &held);
    }
}

pub(super) async fn follow_members(
    inner: Weak<Inner>,
    mut members: Watch,
    is_expected: fn(&Member) -> bool,
) {
    loop {
        let Some(inner) = inner.upgrade() else { return };
        let current = members.overlay();
        inner.step(Input::Members(Membership::of(&current.view)));
        let listed = current.view.members.iter().filter(|member| member.state != State::Left);
        let listed = listed.map(|member| overlay::Member {
            id: member.id.clone(),
            zone: member.meta.zone.clone(),
            is_reachable: member.is_reachable(),
            is_allowed: inner.is_shared_with(&member.id),
            is_draining: member.meta.draining,
            is_expected: is_expected(member),
        });
        inner.step_overlay(overlay::Input::View(current.topology, listed.collect()));
        let policy = inner.transport.authorizer().clone();
        drop(inner);
        let applied = policy.policy();
        if applied.is_none() {
            members.changed().await;
            continue;
        }
        while tokio::time::timeout(CHECK_EVERY, members.changed()).await.is_err()
            && policy.policy() == applied
        {}
    }
}
