//! Tracks whose state this replica has joined since that member became reachable.
//!
//! A replica asks its links for the members that it lacks. A link offers a member once it has
//! joined that member's state itself. The next comparison with that link then includes the state.
//! A link that cannot offer a member asks its own links. Nothing is sent unless a caller waits.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Instant, NodeId, backoff::Backoff, hlc::NodeTag};

use super::{Overlay, Step, message::Body};
use crate::sync::Sync;

/// How long a replica asks for missing members after a caller has waited for one.
const ASK_FOR: Duration = Duration::from_secs(60);
/// By how much each hop shortens that time. Otherwise replicas would ask each other forever for a
/// member that does not run the set.
const HOP_COST: Duration = Duration::from_secs(2);
/// How long changes of the view are gathered into one request.
const GATHER_FOR: Duration = Duration::from_millis(20);
const RESEND: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));

#[derive(Debug)]
pub(super) struct Completeness {
    joined: BTreeSet<NodeTag>,
    ask_until: Instant,
    pub(super) ask_at: Option<Instant>,
    resend: Backoff,
}

/// The open requests on one link.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The members that the other end lacks.
    wanted: Vec<NodeTag>,
    /// The members that the other end has offered, each with the count of comparisons at that time.
    offered: BTreeMap<NodeTag, u64>,
}

impl Default for Completeness {
    fn default() -> Self {
        Self { joined: BTreeSet::new(), ask_until: Instant::ZERO, ask_at: None, resend: RESEND }
    }
}

impl Completeness {
    pub(super) fn forget(&mut self, now: Instant, member: NodeTag) {
        if self.joined.remove(&member) {
            self.ask_soon(now);
        }
    }

    pub(super) fn retain(&mut self, now: Instant, eligible: &BTreeMap<NodeTag, usize>) {
        self.joined.retain(|member| eligible.contains_key(member));
        self.ask_soon(now);
    }

    pub(super) fn ask_soon(&mut self, now: Instant) {
        if now < self.ask_until {
            let at = now + GATHER_FOR;
            self.ask_at = Some(self.ask_at.map_or(at, |earlier| earlier.min(at)));
            self.resend.reset();
        }
    }

    fn ask_for(&mut self, now: Instant, duration: Duration) {
        self.ask_until = self.ask_until.max(now + duration);
        if self.ask_at.is_none() {
            self.ask_soon(now);
        }
    }
}

impl Overlay {
    /// Returns those of `members` whose state the replica has not joined since they became
    /// reachable, and asks the links for it. That may bring [`Overlay::wake_at`] forward.
    pub fn missing(&mut self, sync: &Sync, now: Instant, mut members: Vec<NodeId>) -> Vec<NodeId> {
        if !self.is_on() {
            members.retain(|node| !sync.has_compared_since(node, 0));
            return members;
        }
        let denied = self.members.iter().filter(|member| !member.is_allowed);
        let denied: BTreeSet<&NodeId> = denied.map(|member| &member.id).collect();
        members.retain(|node| !denied.contains(node) && self.lacks(sync, NodeTag::of(node)));
        if !members.is_empty() {
            self.completeness.ask_for(now, ASK_FOR);
        }
        members
    }

    fn lacks(&self, sync: &Sync, member: NodeTag) -> bool {
        !self.completeness.joined.contains(&member)
            && !self.interests.keeps(member).intersection(sync.interest().0).is_none()
    }

    pub(super) fn ask_for_missing(&mut self, step: &mut Step<'_>) {
        if self.completeness.ask_at.take_if(|at| *at <= step.now).is_none() {
            return;
        }
        let remaining = self.completeness.ask_until.saturating_since(step.now);
        let members = self.eligible.keys().filter(|member| self.lacks(step.sync, **member));
        let members: Vec<NodeTag> = members.copied().collect();
        if members.is_empty() || remaining.is_zero() {
            return;
        }
        self.completeness.ask_at = Some(step.now + self.completeness.resend.advance());
        let for_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
        for node in self.confirmed_links() {
            step.send(node, Body::Wanted { members: members.clone(), for_ms });
        }
    }

    pub(super) fn handle_wanted(
        &mut self,
        step: &mut Step<'_>,
        from: &NodeId,
        members: Vec<NodeTag>,
        for_ms: u32,
    ) {
        let Some(link) = self.links.get_mut(from) else { return };
        link.requests.wanted = members;
        offer(step, from, &mut link.requests, &self.completeness.joined, &self.me);
        if !link.requests.wanted.is_empty() {
            let remaining = Duration::from_millis(for_ms.into()).min(ASK_FOR);
            self.completeness.ask_for(step.now, remaining.saturating_sub(HOP_COST));
        }
    }

    pub(super) fn handle_offered(
        &mut self,
        step: &mut Step<'_>,
        from: &NodeId,
        mut members: Vec<NodeTag>,
    ) {
        members.retain(|it| self.eligible.contains_key(it) && self.lacks(step.sync, *it));
        let Some(link) = self.links.get_mut(from).filter(|_| !members.is_empty()) else { return };
        let offered = &mut link.requests.offered;
        offered.retain(|member, _| self.eligible.contains_key(member));
        for member in members {
            offered.entry(member).or_insert_with(|| step.sync.counters().compared);
        }
        step.sync.fetch_from(step.now, from, &mut step.out.outputs);
    }

    /// Records the members whose state arrived in a comparison with `from`, and offers them.
    pub(super) fn handle_caught_up(&mut self, step: &mut Step<'_>, from: &NodeId) {
        let joined = &mut self.completeness.joined;
        let before = joined.len();
        joined.insert(NodeTag::of(from));
        if let (Some(link), Some(shared)) = (self.links.get_mut(from), step.sync.shared_keys(from))
        {
            link.requests.offered.retain(|member, since| {
                let has_arrived = step.sync.has_compared_since(from, *since);
                let keys = self.interests.keeps(*member).intersection(step.sync.interest().0);
                if has_arrived && keys.is_within(shared) && self.eligible.contains_key(member) {
                    joined.insert(*member);
                }
                !has_arrived
            });
        }
        if joined.len() > before {
            for (node, link) in &mut self.links {
                offer(step, node, &mut link.requests, joined, &self.me);
            }
        }
    }
}

/// Offers `to` the members that it wants and that this replica has.
fn offer(
    step: &mut Step<'_>,
    to: &NodeId,
    requests: &mut Requests,
    joined: &BTreeSet<NodeTag>,
    me: &NodeId,
) {
    let me = NodeTag::of(me);
    let has = |member: &mut NodeTag| *member == me || joined.contains(member);
    let members: Vec<NodeTag> = requests.wanted.extract_if(.., has).collect();
    if !members.is_empty() {
        step.send(to, Body::Offered(members));
    }
}
