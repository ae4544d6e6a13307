//! Connects pubsub to the membership: follows the view, and reaches members on demand.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use futures_util::{FutureExt, future::BoxFuture};
use purlin_cluster::{Cluster, Member, Overlay, State, view::Watch};
use purlin_core::{Clock, NodeId};
use purlin_net::{
    ChannelId, Peer, Transport, Urgency, WeakTransport,
    policy::{Action, Authorizer, BuiltIn},
};

use crate::{
    driver,
    hub::{Hub, relay::OverlayPort},
    peer::{PeerPort, SendFailure},
    plumtree::Members,
    pubsub::PubSub,
    transport::{KEY, SERVICE, TransportPort},
};

/// The shortest time between two views. Applying one costs time in proportion to the members.
const VIEW_INTERVAL_MIN: Duration = Duration::from_millis(50);

impl PubSub {
    /// Follows the membership of `cluster`, so that topics work when its overlay is on. A node does
    /// this itself. Call it after [`PubSub::start`] on the same `transport`, if you assemble a
    /// member from its parts. A second call does nothing.
    ///
    /// Spawns two small tasks, which end when this is shut down or dropped.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn follow(&self, cluster: &Cluster, transport: &Transport) {
        let hub = self.hub();
        let peers = Arc::new(Peers {
            transport: transport.downgrade(),
            authorizer: transport.authorizer().clone(),
            clock: Arc::clone(transport.clock()),
            by_id: ArcSwap::default(),
        });
        if !hub.attach_overlay(Box::new(Arc::clone(&peers))) {
            return;
        }
        let watch = cluster.watch();
        apply(hub, &peers, &watch.overlay());
        tokio::spawn(follow(watch, peers, Arc::downgrade(hub)));
        tokio::spawn(driver::relay(Arc::downgrade(hub)));
    }
}

/// Applies each view. Applies it again every second, because the member policy and the health of
/// the neighbours change without a new view.
async fn follow(mut watch: Watch, peers: Arc<Peers>, hub: Weak<Hub>) {
    let mut missed = watch.missed_members();
    loop {
        let pause = peers.clock.now().until_tick(driver::TICK);
        let has_changed = tokio::time::timeout(pause, watch.changed()).await.is_ok();
        let Some(hub) = hub.upgrade().filter(|hub| !hub.is_shut_down()) else { return };
        apply(&hub, &peers, &watch.overlay());
        if std::mem::replace(&mut missed, watch.missed_members()) < missed {
            hub.on_missed_member();
        }
        drop(hub);
        if has_changed {
            tokio::time::sleep(VIEW_INTERVAL_MIN).await;
        }
    }
}

fn apply(hub: &Hub, peers: &Peers, overlay: &Overlay) {
    let all = peers.transport.peers().into_iter();
    peers.by_id.store(Arc::new(all.map(|peer| (peer.node().clone(), peer)).collect()));
    let may_take_part = peers.may_use_topics(hub.node());
    let is_allowed = |member: &Member| may_take_part && peers.may_use_topics(&member.id);
    let allowed = overlay.view.members.iter().filter(|member| is_allowed(member));
    let left = allowed.clone().filter(|member| member.state == State::Left);
    left.for_each(|member| hub.on_left(&member.id));
    let members = Members::new(allowed.map(|member| (member.id.clone(), member.is_reachable())));
    hub.set_members(overlay.is_on(), members, &|includes| {
        overlay.neighbours_among(|member| is_allowed(member) && includes(&member.id))
    });
}

/// The transport's peers. The transport owns pubsub's service, so this must not keep it open.
#[derive(Debug)]
struct Peers {
    transport: WeakTransport,
    authorizer: Authorizer,
    clock: Arc<dyn Clock>,
    by_id: ArcSwap<BTreeMap<NodeId, Peer>>,
}

impl Peers {
    fn may_use_topics(&self, node: &NodeId) -> bool {
        self.authorizer.allows(&node.name, Action::Use(BuiltIn::Topics))
    }

    /// Checks the policy for each frame, so that a change of it applies at once.
    fn get(&self, node: &NodeId) -> Result<Peer, SendFailure> {
        let peer = self.by_id.load().get(node).cloned();
        peer.filter(|_| self.may_use_topics(node)).ok_or(SendFailure::Unreachable)
    }
}

impl OverlayPort for Arc<Peers> {
    fn port(&self, node: &NodeId) -> Box<dyn PeerPort> {
        Box::new(MemberPort { node: node.clone(), peers: Self::clone(self) })
    }

    fn send(&self, to: &NodeId, is_bulk: bool, frame: &[u8]) -> bool {
        let channel = if is_bulk { ChannelId::BULK } else { ChannelId::CONTROL };
        self.get(to).is_ok_and(|peer| {
            peer.send(channel, SERVICE, KEY, Urgency::Batch, |out| out.put(frame)).is_ok()
        })
    }
}

/// Looks its member up for each frame, because a member that was down returns as a new peer.
#[derive(Debug)]
struct MemberPort {
    node: NodeId,
    peers: Arc<Peers>,
}

impl MemberPort {
    fn port(&self) -> Result<TransportPort, SendFailure> {
        Ok(TransportPort::new(self.peers.get(&self.node)?, &self.peers.clock))
    }
}

impl PeerPort for MemberPort {
    fn send_message(&self, head: &[u8], payload: &[u8]) -> Result<(), SendFailure> {
        self.port()?.send_message(head, payload)
    }

    fn send_message_within<'a>(
        &'a self,
        head: &'a [u8],
        payload: &'a [u8],
        within: Duration,
    ) -> BoxFuture<'a, Result<(), SendFailure>> {
        async move { self.port()?.send_message_within(head, payload, within).await }.boxed()
    }

    fn send_interest(&self, frame: &[u8]) -> Result<(), SendFailure> {
        self.port()?.send_interest(frame)
    }

    fn is_up(&self) -> bool {
        self.port().is_ok_and(|port| port.is_up())
    }
}
