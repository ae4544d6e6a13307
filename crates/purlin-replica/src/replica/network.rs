//! Connects a set to the transport and the membership.

use std::sync::{Weak, atomic::Ordering};

use purlin_cluster::view::Watch;
use purlin_core::NodeId;
use purlin_net::{ChannelId, Incoming, PartitionKey, PeerEvent, Service, Urgency, policy::Action};
use tokio::sync::broadcast;

use super::Inner;
use crate::{
    sync::{Input, Membership},
    wire::Message,
};

/// The transport service that receives messages from other replicas.
pub(super) struct ReplicaService(pub(super) Weak<Inner>);

impl Service for ReplicaService {
    fn on_frame(&self, frame: Incoming<'_>) {
        let Some(inner) = self.0.upgrade() else { return };
        let from = frame.peer().node().clone();
        match Message::decode(frame.payload()) {
            Ok(message) => inner.step(Input::Heard(from, message)),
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

    pub(super) fn send(&self, to: &NodeId, message: &Message) {
        let bytes = message.encode();
        let sent = self.transport.peer(to).is_some_and(|peer| {
            let put = |payload: &mut purlin_net::PayloadBuf<'_>| payload.put(&bytes);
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
            Ok(_) => continue,
            // An extra Up is harmless: it costs a comparison.
            Err(broadcast::error::RecvError::Lagged(_)) => add_connected_peers(&inner),
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

pub(super) async fn follow_members(inner: Weak<Inner>, mut members: Watch) {
    let mut view = members.view();
    loop {
        let Some(inner) = inner.upgrade() else { return };
        inner.step(Input::Members(Membership::of(&view)));
        drop(inner);
        view = members.changed().await;
    }
}
