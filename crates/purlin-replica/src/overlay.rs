//! Chooses the neighbours of a replica in a cluster that is not a full mesh.
//!
//! In a full mesh, every connected peer is a neighbour, and this module sends nothing. With the
//! overlay on, a replica has *links* to a few members, and forwards what it receives. A link exists
//! while either end chooses it, so the two ends need not have the same view. A chosen member that
//! does not answer may not run this set, and another member replaces it.
//!
//! A heartbeat on each link carries a hash of the sender's state. Replicas compare their states
//! only if the hashes differ, so idle traffic does not depend on the size of the cluster.
//!
//! In reading order: `message`, `links`, `interests` (which members are chosen), `completeness`
//! (whose state has arrived) and `tallies` (acknowledgements for pruning).
//!
//! [`Overlay`] does no I/O. It passes its inputs on to a [`Sync`].

mod completeness;
mod interests;
mod links;
mod message;
mod tallies;

use std::collections::{BTreeMap, BTreeSet};

use purlin_cluster::Topology;
use purlin_core::{Instant, NodeId, WallTime, hlc::NodeTag};

pub use self::message::Message;
use self::{
    completeness::Completeness,
    interests::Interests,
    links::{Link, Unanswered},
    message::Body,
    tallies::Tallies,
};
use crate::sync::{self, Output, Sync};

/// A member that has not left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's name and incarnation.
    pub id: NodeId,
    /// The member's zone.
    pub zone: Option<String>,
    /// Whether the member is alive or suspect.
    pub is_reachable: bool,
    /// Whether the member policy grants the set to both the member and this node.
    pub is_allowed: bool,
    /// Whether the member is being drained.
    pub is_draining: bool,
    /// Whether the member is expected to run the set.
    pub is_expected: bool,
}

/// An input to the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// An input for the replica. With the overlay on, `Up` and `Down` describe only a connection.
    Replica(sync::Input),
    /// The connection to a peer was closed because it was idle.
    Idle(NodeId),
    /// The cluster's topology and its members, which include this node.
    View(Topology, Vec<Member>),
    /// A message arrived from the overlay of another replica.
    Received(NodeId, Message),
}

/// The effects for the shell to perform.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The messages to send first. Losing one only delays replication.
    pub messages: Vec<(NodeId, Message)>,
    /// The effects of the replica.
    pub outputs: Vec<Output>,
}

/// The links of one replica. Owned by the loop that owns the replica.
#[derive(Debug)]
pub struct Overlay {
    me: NodeId,
    topology: Topology,
    members: Vec<Member>,
    /// The other members that are reachable and allowed, as indexes into `members`.
    eligible: BTreeMap<NodeTag, usize>,
    /// The peers that are neighbours in a full mesh.
    connected: BTreeSet<NodeId>,
    links: BTreeMap<NodeId, Link>,
    unanswered: Unanswered,
    /// Whether the links must be chosen again at the end of this step.
    must_choose: bool,
    interests: Interests,
    completeness: Completeness,
    tallies: Tallies,
}

/// The replica, the time and the effects of one step.
struct Step<'a> {
    sync: &'a mut Sync,
    now: Instant,
    wall: WallTime,
    out: &'a mut Effects,
}

impl Step<'_> {
    fn send(&mut self, to: &NodeId, body: Body) {
        self.out.messages.push((to.clone(), Message(body)));
    }

    fn pass(&mut self, input: sync::Input) {
        self.sync.step(self.now, self.wall, input, &mut self.out.outputs);
    }
}

impl Overlay {
    /// Creates the overlay of a replica on the node `me`. It is off until a view turns it on.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            topology: Topology::Mesh,
            members: Vec::new(),
            eligible: BTreeMap::new(),
            connected: BTreeSet::new(),
            links: BTreeMap::new(),
            unanswered: Unanswered::default(),
            must_choose: false,
            interests: Interests::default(),
            completeness: Completeness::default(),
            tallies: Tallies::default(),
        }
    }

    /// Applies one input to the overlay and to `sync`. Never blocks, never fails.
    pub fn step(
        &mut self,
        sync: &mut Sync,
        now: Instant,
        wall: WallTime,
        input: Input,
        out: &mut Effects,
    ) {
        let earlier_outputs = out.outputs.len();
        let step = &mut Step { sync, now, wall, out };
        match input {
            Input::Replica(sync::Input::Up(node)) => self.handle_up(step, node),
            Input::Replica(sync::Input::Down(node)) => self.handle_down(step, node),
            Input::Replica(sync::Input::Woke) => self.handle_woke(step),
            Input::Replica(input) => step.pass(input),
            Input::Idle(node) => drop(self.connected.take(&node)),
            Input::View(topology, members) => self.handle_view(step, topology, members),
            Input::Received(from, Message(body)) => self.handle_message(step, &from, body),
        }
        self.publish_interest(step);
        let caught_up =
            step.out.outputs[earlier_outputs..].iter().filter_map(|output| match output {
                Output::CaughtUp(node) => Some(node.clone()),
                _ => None,
            });
        for node in caught_up.collect::<Vec<_>>() {
            self.handle_caught_up(step, &node);
        }
        if std::mem::take(&mut self.must_choose) {
            self.choose_links(step);
        }
        step.sync.set_linked(!self.links.is_empty());
    }

    /// When [`sync::Input::Woke`] is due next for the overlay. The replica has its own deadline.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        let others = [self.unanswered.wake_at(), self.completeness.ask_at, self.tallies.wake_at()];
        self.links.values().map(Link::wake_at).chain(others.into_iter().flatten()).min()
    }

    /// Whether the replica has links instead of a full mesh.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.topology != Topology::Mesh
    }

    fn handle_up(&mut self, step: &mut Step<'_>, node: NodeId) {
        self.connected.insert(node.clone());
        match self.is_on() {
            true => self.retry_link(step, &node),
            false => step.pass(sync::Input::Up(node)),
        }
    }

    fn handle_down(&mut self, step: &mut Step<'_>, node: NodeId) {
        self.connected.remove(&node);
        self.completeness.forget(step.now, NodeTag::of(&node));
        self.unconfirm(step, &node);
        step.pass(sync::Input::Down(node));
    }

    fn handle_woke(&mut self, step: &mut Step<'_>) {
        step.pass(sync::Input::Woke);
        self.maintain_links(step);
        self.ask_for_missing(step);
        self.maintain_tallies(step);
    }

    fn handle_view(&mut self, step: &mut Step<'_>, topology: Topology, members: Vec<Member>) {
        if topology == self.topology && members == self.members {
            return;
        }
        let was_on = self.is_on();
        let is_eligible = |it: &Member| it.is_reachable && it.is_allowed && it.id != self.me;
        let eligible = members.iter().enumerate().filter(|(_, member)| is_eligible(member));
        self.eligible = eligible.map(|(at, member)| (NodeTag::of(&member.id), at)).collect();
        (self.topology, self.members, self.must_choose) = (topology, members, true);
        if self.is_on() != was_on {
            self.switch(step);
        }
        self.drop_ineligible_links(step);
        self.interests.retain(NodeTag::of(&self.me), &self.eligible);
        self.completeness.retain(step.now, &self.eligible);
        self.tallies.set_members(&self.members);
    }

    /// Changes the replica's neighbours from the connected peers to the links, or back.
    fn switch(&mut self, step: &mut Step<'_>) {
        let before: BTreeSet<NodeId> = step.sync.neighbours().cloned().collect();
        let after: BTreeSet<NodeId> = match self.is_on() {
            true => self.confirmed_links().cloned().collect(),
            // A mesh connects to the former links too, and then reports them as up or down.
            false => before.union(&self.connected).cloned().collect(),
        };
        for node in &before {
            step.sync.set_settled(step.now, node, false);
        }
        before.difference(&after).for_each(|node| step.pass(sync::Input::Down(node.clone())));
        after.difference(&before).for_each(|node| step.pass(sync::Input::Up(node.clone())));
        self.unanswered = Unanswered::default();
    }

    fn handle_message(&mut self, step: &mut Step<'_>, from: &NodeId, body: Body) {
        if !self.is_eligible(from) {
            return;
        }
        self.must_choose |= self.unanswered.remove(from);
        match body {
            Body::Heartbeat(heartbeat) => self.handle_heartbeat(step, from, heartbeat),
            Body::Unlinked { asks } => self.handle_unlinked(step, from, asks),
            _ if !self.links.contains_key(from) => {}
            Body::Interests(records) => self.handle_interests(step, from, records),
            Body::Wanted { members, for_ms } => self.handle_wanted(step, from, members, for_ms),
            Body::Offered(members) => self.handle_offered(step, from, members),
            Body::Tallies { members, tallies } => self.handle_tallies(step, members, tallies),
        }
    }

    fn is_eligible(&self, node: &NodeId) -> bool {
        self.eligible.contains_key(&NodeTag::of(node))
    }
}
