//! Creates, renews and ends links. A link is *confirmed* while heartbeats arrive on it, and only
//! then is its other end a neighbour of the replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Instant, NodeId, backoff::Backoff};

use super::{
    Overlay, Step,
    completeness::Requests,
    message::{Body, Heartbeat},
};
use crate::sync;

/// The interval between heartbeats. Shorter than the default time after which the transport closes
/// an idle connection.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(15);
/// How long a link stays confirmed without a heartbeat. Two may be lost.
const CONFIRMED_FOR: Duration = Duration::from_secs(50);
/// The interval between heartbeats on an unconfirmed link, and between two retries of members that
/// did not answer.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// How long a member has to answer before another replaces it. Includes the wait for a dial.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The longest interval between two retries of one member. A member that starts the set later
/// announces itself, and a restored connection causes a retry at once.
const RETRY_EVERY_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Debug)]
pub(super) struct Link {
    /// Whether this replica chooses the link.
    is_ours: bool,
    /// Whether the other replica chooses the link.
    is_theirs: bool,
    is_confirmed: bool,
    send_at: Instant,
    /// When the link stops being confirmed or, if it is unconfirmed, ends.
    expires_at: Instant,
    /// Both fingerprints at the last heartbeat, and the count of comparisons when they were new.
    fingerprints: Option<([u64; 2], u64)>,
    pub(super) requests: Requests,
}

impl Link {
    fn new(now: Instant) -> Self {
        Self {
            is_ours: false,
            is_theirs: false,
            is_confirmed: false,
            send_at: now,
            expires_at: now + ANSWER_WITHIN,
            fingerprints: None,
            requests: Requests::default(),
        }
    }

    pub(super) fn wake_at(&self) -> Instant {
        self.send_at.min(self.expires_at)
    }
}

/// The members that were chosen and did not answer. They are not chosen again until they do.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    members: BTreeMap<NodeId, (Instant, Backoff)>,
    /// When the next member is asked again.
    retry_at: Option<Instant>,
}

impl Unanswered {
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn remove(&mut self, node: &NodeId) -> bool {
        self.members.remove(node).is_some()
    }

    fn insert(&mut self, now: Instant, node: NodeId) {
        let mut backoff = Backoff::new(ASK_EVERY, RETRY_EVERY_MAX);
        let at = now + backoff.advance();
        self.members.insert(node, (at, backoff));
        self.retry_at = Some(self.retry_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns the member to ask again now, if one is due.
    fn next_retry(&mut self, now: Instant) -> Option<NodeId> {
        self.retry_at.filter(|at| *at <= now)?;
        let first = self.members.iter_mut().min_by_key(|(_, (at, _))| *at);
        let due = first.filter(|(_, (at, _))| *at <= now).map(|(node, (at, backoff))| {
            *at = now + backoff.advance();
            node.clone()
        });
        self.retry_at = self.members.values().map(|(at, _)| (*at).max(now + ASK_EVERY)).min();
        due
    }
}

impl Overlay {
    /// Returns the number of members with which a link is still being made.
    #[must_use]
    pub fn unconfirmed_links(&self) -> usize {
        self.links.values().filter(|link| !link.is_confirmed && self.is_on()).count()
    }

    pub(super) fn confirmed_links(&self) -> impl Iterator<Item = &NodeId> {
        self.links.iter().filter(|(_, link)| link.is_confirmed).map(|(node, _)| node)
    }

    pub(super) fn choose_links(&mut self, step: &mut Step<'_>) {
        let chosen = match self.is_on() {
            true => self.choose(step.sync, |node| !self.unanswered.members.contains_key(node)),
            false => BTreeSet::new(),
        };
        for node in &chosen {
            self.links.entry(node.clone()).or_insert_with(|| Link::new(step.now));
        }
        for node in self.linked(|_| true) {
            let Some(link) = self.links.get_mut(&node) else { continue };
            let is_ours = chosen.contains(&node);
            let was_ours = std::mem::replace(&mut link.is_ours, is_ours);
            if !is_ours && !link.is_theirs {
                self.end_link(step, &node);
            } else if is_ours != was_ours {
                self.send_heartbeat(step, &node);
            }
        }
    }

    pub(super) fn drop_ineligible_links(&mut self, step: &mut Step<'_>) {
        for node in self.linked(|_| true) {
            if !self.is_eligible(&node) {
                self.remove_link(step, &node);
            }
        }
        let mut members = std::mem::take(&mut self.unanswered.members);
        members.retain(|node, _| self.is_eligible(node));
        self.unanswered.members = members;
    }

    /// Expires links, and sends the heartbeats and the retry that are due.
    pub(super) fn maintain_links(&mut self, step: &mut Step<'_>) {
        let now = step.now;
        for node in self.linked(|link| link.expires_at <= now && !link.is_confirmed) {
            self.end_link(step, &node);
            if self.is_on() {
                self.unanswered.insert(now, node);
                self.must_choose = true;
            }
        }
        for node in self.linked(|link| link.expires_at <= now) {
            self.unconfirm(step, &node);
        }
        for node in self.linked(|link| link.send_at <= now) {
            self.send_heartbeat(step, &node);
        }
        if let Some(node) = self.unanswered.next_retry(now) {
            step.send(&node, Body::Unlinked { asks: true });
        }
    }

    /// Asks `node` again at once, because its connection was restored.
    pub(super) fn retry_link(&mut self, step: &mut Step<'_>, node: &NodeId) {
        if self.unanswered.members.contains_key(node) {
            step.send(node, Body::Unlinked { asks: true });
        } else if self.links.get(node).is_some_and(|link| !link.is_confirmed) {
            self.send_heartbeat(step, node);
        }
    }

    /// Stops replication on a confirmed link until its other end answers again.
    pub(super) fn unconfirm(&mut self, step: &mut Step<'_>, node: &NodeId) {
        let Some(link) = self.links.get_mut(node).filter(|link| link.is_confirmed) else { return };
        *link = Link { is_ours: link.is_ours, is_theirs: link.is_theirs, ..Link::new(step.now) };
        if self.is_on() {
            step.pass(sync::Input::Down(node.clone()));
        }
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        from: &NodeId,
        heartbeat: Heartbeat,
    ) {
        let link = self.links.entry(from.clone()).or_insert_with(|| Link::new(step.now));
        link.is_theirs = heartbeat.is_chosen;
        if !link.is_ours && !link.is_theirs {
            self.end_link(step, from);
            return;
        }
        link.expires_at = step.now + CONFIRMED_FOR;
        let is_new = !std::mem::replace(&mut link.is_confirmed, true);
        if is_new || heartbeat.asks {
            self.send_heartbeat(step, from);
        }
        if is_new {
            self.completeness.ask_soon(step.now);
        }
        if heartbeat.interests != self.interests.digest {
            self.send_interests(step, from);
        }
        match (self.is_on(), is_new) {
            (true, true) => step.pass(sync::Input::Up(from.clone())),
            (true, false) => self.compare_fingerprints(step, from, heartbeat.state),
            (false, _) => {}
        }
    }

    /// Decides whether the replica needs periodic comparisons with `from`. States can differ
    /// permanently, as with different interests, so one comparison settles each pair of states.
    fn compare_fingerprints(&mut self, step: &mut Step<'_>, from: &NodeId, theirs: u64) {
        let Some(link) = self.links.get_mut(from) else { return };
        let both = [step.sync.fingerprint(from), theirs];
        let known = link.fingerprints.filter(|(earlier, _)| *earlier == both);
        let since = known.map_or_else(|| step.sync.counters().compared, |(_, since)| since);
        link.fingerprints = Some((both, since));
        let is_settled = both[0] == theirs || step.sync.has_compared_since(from, since);
        step.sync.set_settled(step.now, from, is_settled);
    }

    pub(super) fn handle_unlinked(&mut self, step: &mut Step<'_>, from: &NodeId, asks: bool) {
        if let Some(link) = self.links.get_mut(from).filter(|link| link.is_ours) {
            link.is_theirs = false;
            self.unconfirm(step, from);
            return;
        }
        self.remove_link(step, from);
        if asks {
            step.send(from, Body::Unlinked { asks: false });
        }
    }

    fn send_heartbeat(&mut self, step: &mut Step<'_>, to: &NodeId) {
        let Some(link) = self.links.get_mut(to) else { return };
        link.send_at = step.now + if link.is_confirmed { HEARTBEAT_EVERY } else { ASK_EVERY };
        let heartbeat = Heartbeat {
            is_chosen: link.is_ours,
            asks: !link.is_confirmed,
            state: step.sync.fingerprint(to),
            interests: self.interests.digest,
        };
        step.send(to, Body::Heartbeat(heartbeat));
    }

    fn end_link(&mut self, step: &mut Step<'_>, node: &NodeId) {
        self.remove_link(step, node);
        step.send(node, Body::Unlinked { asks: false });
    }

    fn remove_link(&mut self, step: &mut Step<'_>, node: &NodeId) {
        self.unconfirm(step, node);
        self.links.remove(node);
    }

    fn linked(&self, matches: impl Fn(&Link) -> bool) -> Vec<NodeId> {
        self.links.iter().filter(|(_, link)| matches(link)).map(|(node, _)| node.clone()).collect()
    }
}
