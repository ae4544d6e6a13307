//! Read access to the membership: snapshots, change notifications and events.
//!
//! Readers far outnumber changes, so a view is immutable and read without a lock. Each change makes
//! a new one with the next [`Epoch`]. To observe every change, follow the events instead.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use arc_swap::ArcSwap;
use futures_util::Stream;
use parking_lot::Mutex;
use purlin_core::{
    Epoch, Instant, NodeId, NodeName, WallTime,
    event_log::{EventLog, Reader},
    watch,
};

use crate::{
    overlay::{Overlay, Topology},
    swim::{DownReason, Event, MemberSnapshot, Meta, State},
    timeline::{TimelineEntry, TimelineEvent},
};

/// How many events are retained for late or slow readers.
pub const EVENTS_MAX: usize = 4_096;

/// A member as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's name and incarnation.
    pub id: NodeId,
    /// The member's state in this node's view.
    pub state: State,
    /// Why the member is down; `None` in other states.
    pub why: Option<DownReason>,
    /// The member's metadata.
    pub meta: Arc<Meta>,
    /// The smoothed round trip of direct probes; absent for this node, and until measured.
    pub rtt: Option<Duration>,
    /// The members whose probes of this member failed. Empty while it is alive.
    pub suspected_by: Vec<NodeName>,
}

impl Member {
    /// The member's name.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.id.name
    }

    /// The address of the member's transport.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.meta.cluster_addr
    }

    /// Whether the member may receive requests: it is alive or suspect.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspect)
    }

    /// Whether the member may receive new placements: it is alive and not being drained.
    #[must_use]
    pub fn is_placeable(&self) -> bool {
        self.state == State::Alive && !self.meta.draining
    }
}

/// The membership at one moment. Immutable; holding on to an old one is harmless but stale.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// Counts the changes of this node's view; not comparable with another node's.
    pub epoch: Epoch,
    /// The node whose view this is.
    pub me: NodeId,
    /// All known members, this node included, sorted by name. Members that left or are down stay
    /// for a while, see [`crate::swim::ConfigBuilder`].
    pub members: Vec<Member>,
}

impl View {
    /// The member called `name`, in any state.
    #[must_use]
    pub fn get(&self, name: &NodeName) -> Option<&Member> {
        self.members.binary_search_by(|m| m.id.name.cmp(name)).ok().map(|at| &self.members[at])
    }

    /// Members that are alive, this node included.
    pub fn alive(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|m| m.state == State::Alive)
    }

    /// Alive members that match `selector`, including this node if it matches.
    pub fn select<'a>(&'a self, selector: &'a Selector) -> impl Iterator<Item = &'a Member> {
        self.alive().filter(|m| selector.matches(m))
    }

    /// All suspicions, as pairs of (suspecting member, suspected member).
    pub fn suspicions(&self) -> impl Iterator<Item = (&NodeName, &NodeName)> {
        self.members.iter().flat_map(|m| m.suspected_by.iter().map(|by| (by, &m.id.name)))
    }
}

/// A filter that matches the members that meet all its conditions.
///
/// ```
/// # mod purlin { pub use purlin_cluster as cluster; }
/// use purlin::cluster::view::Selector;
/// let web_in_a = Selector::all().role("web").zone("a").placeable();
/// # drop(web_in_a);
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selector {
    zone: Option<String>,
    region: Option<String>,
    roles: Vec<String>,
    labels: BTreeMap<String, String>,
    placeable: bool,
    excluded: Option<NodeName>,
}

impl Selector {
    /// Matches all members.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Only members of this zone.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Only members of this region.
    #[must_use]
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.region = Some(region.into());
        self
    }

    /// Only members with this role. May be given several times: all are needed.
    #[must_use]
    pub fn role(mut self, role: impl Into<String>) -> Self {
        self.roles.push(role.into());
        self
    }

    /// Only members whose label `key` is `value`.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Only members that are not being drained.
    #[must_use]
    pub fn placeable(mut self) -> Self {
        self.placeable = true;
        self
    }

    /// Excludes the member named `me`.
    #[must_use]
    pub fn except(mut self, me: NodeName) -> Self {
        self.excluded = Some(me);
        self
    }

    /// Whether `member` meets all conditions. Its state is ignored, except by
    /// [`placeable`](Self::placeable).
    #[must_use]
    pub fn matches(&self, member: &Member) -> bool {
        let meta = &member.meta;
        (self.zone.is_none() || self.zone == meta.zone)
            && (self.region.is_none() || self.region == meta.region)
            && self.roles.iter().all(|role| meta.roles.contains(role))
            && self.labels.iter().all(|(key, value)| meta.labels.get(key) == Some(value))
            && (!self.placeable || member.is_placeable())
            && self.excluded.as_ref() != Some(member.name())
    }
}

/// A membership change, as observed by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEvent {
    /// The sequence number on this node, from 1 and without gaps. It resets when the process
    /// restarts.
    pub seq: u64,
    /// The time of the event on this node's wall clock, for display only.
    pub at: WallTime,
    /// The epoch of the first view that includes the change.
    pub epoch: Epoch,
    /// The change that occurred.
    pub what: Event,
}

impl Event {
    /// The member that the event concerns.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        match self {
            Self::Joined { node }
            | Self::Suspected { node, .. }
            | Self::Refuted { node, .. }
            | Self::Down { node, .. }
            | Self::Left { node }
            | Self::MetaChanged { node }
            | Self::Draining { node } => node,
        }
    }

    /// The word used in HTTP streams, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Joined { .. } => "joined",
            Self::Suspected { .. } => "suspected",
            Self::Refuted { .. } => "refuted",
            Self::Down { .. } => "down",
            Self::Left { .. } => "left",
            Self::MetaChanged { .. } => "meta_changed",
            Self::Draining { .. } => "draining",
        }
    }
}

/// Shared state through which the driver publishes views and events to readers.
#[derive(Debug)]
pub(crate) struct ViewPublisher {
    view: ArcSwap<View>,
    overlay: ArcSwap<Overlay>,
    /// `None` once the membership has stopped.
    changed: Mutex<Option<watch::Sender<Epoch>>>,
    epochs: watch::Receiver<Epoch>,
    event_log: EventLog<ClusterEvent>,
    pub(crate) timeline: EventLog<TimelineEntry>,
    /// When a packet from another node last arrived, in nanoseconds since the start of the clock.
    last_received_at: AtomicU64,
    pub(crate) missed_members: AtomicU64,
}

impl ViewPublisher {
    pub(crate) fn new(me: NodeId, snapshots: Vec<MemberSnapshot>) -> Self {
        let view = Arc::new(View { epoch: Epoch(0), me, members: members(snapshots) });
        let (changed, epochs) = watch::channel(Epoch(0));
        Self {
            overlay: ArcSwap::from_pointee(Overlay::new(Arc::clone(&view), Topology::Mesh)),
            view: ArcSwap::new(view),
            changed: Mutex::new(Some(changed)),
            epochs,
            event_log: EventLog::new(EVENTS_MAX),
            timeline: EventLog::new(EVENTS_MAX),
            last_received_at: AtomicU64::new(0),
            missed_members: AtomicU64::new(0),
        }
    }

    /// Records that a packet from another node arrived.
    pub(crate) fn record_received(&self, now: Instant) {
        let since_start = u64::try_from(now.since_start().as_nanos()).unwrap_or(u64::MAX);
        self.last_received_at.store(since_start, Ordering::Relaxed);
    }

    pub(crate) fn last_received_at(&self) -> Instant {
        Instant::from_start(Duration::from_nanos(self.last_received_at.load(Ordering::Relaxed)))
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    pub(crate) fn overlay(&self) -> Arc<Overlay> {
        self.overlay.load_full()
    }

    /// Publishes a view of `snapshots` and the `events` that led to it. Starts a new epoch unless
    /// only round-trip times changed, which they do constantly. Returns whether it did.
    pub(crate) fn publish(
        &self,
        at: WallTime,
        snapshots: Vec<MemberSnapshot>,
        topology: Topology,
        events: Vec<Event>,
    ) -> bool {
        let (old, overlay) = (self.view.load(), self.overlay.load());
        let members = members(snapshots);
        let same = members.len() == old.members.len()
            && members.iter().zip(&old.members).all(|(new, old)| is_same(new, old));
        let is_new = !same || !events.is_empty() || topology != overlay.topology;
        let epoch = if is_new { old.epoch.next() } else { old.epoch };
        let view = Arc::new(View { epoch, me: old.me.clone(), members });
        // First, so that a reader of the view never finds an older overlay afterwards.
        self.overlay.store(Arc::new(match is_new {
            true => Overlay::new(Arc::clone(&view), topology),
            false => Overlay { view: Arc::clone(&view), ..Overlay::clone(&overlay) },
        }));
        self.view.store(view);
        for what in events {
            self.add_to_timeline(at, TimelineEvent::Membership(what.clone()));
            self.event_log.push(|seq| ClusterEvent { seq, at, epoch, what });
        }
        if is_new && let Some(changed) = &*self.changed.lock() {
            changed.send_replace(epoch);
        }
        is_new
    }

    pub(crate) fn add_to_timeline(&self, at: WallTime, what: TimelineEvent) {
        let epoch = self.view.load().epoch;
        self.timeline.push(|seq| TimelineEntry { seq, at, epoch, what });
    }

    /// Ends the streams of views and events.
    pub(crate) fn close(&self) {
        *self.changed.lock() = None;
        self.event_log.close();
        self.timeline.close();
    }

    pub(crate) fn watch(self: &Arc<Self>) -> Watch {
        let mut changed = self.epochs.clone();
        changed.mark_unchanged();
        Watch { changed, publisher: Arc::clone(self) }
    }

    pub(crate) fn event_log(&self) -> &EventLog<ClusterEvent> {
        &self.event_log
    }
}

fn members(snapshots: Vec<MemberSnapshot>) -> Vec<Member> {
    let member = |s: MemberSnapshot| Member {
        id: s.node,
        state: s.state,
        why: s.why,
        meta: s.meta,
        rtt: s.rtt,
        suspected_by: s.accusers,
    };
    snapshots.into_iter().map(member).collect()
}

fn is_same(new: &Member, old: &Member) -> bool {
    new.id == old.id
        && new.state == old.state
        && new.why == old.why
        && new.suspected_by == old.suspected_by
        && (Arc::ptr_eq(&new.meta, &old.meta) || new.meta == old.meta)
}

/// Waits for the view to change.
///
/// As a [`Stream`], it yields the latest view after each change and ends when the membership stops.
#[derive(Debug, Clone)]
pub struct Watch {
    changed: watch::Receiver<Epoch>,
    publisher: Arc<ViewPublisher>,
}

impl Watch {
    /// Waits until the view has changed since the last call, and returns the latest one. Steps in
    /// between are skipped; [`Events`] has them all. After the node stopped there are no changes
    /// any more, and this waits for ever.
    ///
    /// # Cancel safety
    /// Safe: a change that was not yet returned is returned by the next call.
    pub async fn changed(&mut self) -> Arc<View> {
        if self.changed.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.publisher.view()
    }

    /// Returns the latest view and marks it as seen.
    #[must_use]
    pub fn view(&mut self) -> Arc<View> {
        self.changed.mark_unchanged();
        self.publisher.view()
    }

    /// Returns the latest overlay, which changes only with the view.
    #[must_use]
    pub fn overlay(&self) -> Arc<Overlay> {
        self.publisher.overlay()
    }

    /// Counts the members that have started after this node, and have left without being in any of its views.
    #[doc(hidden)]
    #[must_use]
    pub fn missed_members(&self) -> u64 {
        self.publisher.missed_members.load(Ordering::Relaxed)
    }
}

impl Stream for Watch {
    type Item = Arc<View>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Arc<View>>> {
        self.changed.poll_changed(cx).map(|changed| changed.ok().map(|()| self.publisher.view()))
    }
}

/// Reads membership events, starting at any retained event. As a [`Stream`], it ends when the
/// membership stops; [`Reader::next`] then waits forever.
pub type Events = Reader<ClusterEvent>;

#[cfg(test)]
mod tests {
    use purlin_core::Incarnation;

    use super::*;
    use crate::swim::Refutation;

    fn id(name: &str) -> NodeId {
        NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1))
    }

    fn snapshot(name: &str, state: State) -> MemberSnapshot {
        let mut meta = Meta::new("127.0.0.1:1".parse().unwrap());
        meta.zone = Some("a".into());
        meta.roles.insert("web".into());
        MemberSnapshot {
            node: id(name),
            state,
            why: None,
            refutation: Refutation(0),
            meta: Arc::new(meta),
            meta_version: 1,
            rtt: None,
            accusers: Vec::new(),
        }
    }

    fn publisher() -> Arc<ViewPublisher> {
        Arc::new(ViewPublisher::new(id("n1"), vec![snapshot("n1", State::Alive)]))
    }

    #[test]
    fn a_changed_round_trip_time_starts_no_epoch() {
        let publisher = publisher();
        let mut seen = snapshot("n1", State::Alive);
        seen.rtt = Some(Duration::from_millis(1));
        publisher.publish(WallTime::default(), vec![seen.clone()], Topology::Mesh, vec![]);
        assert_eq!(publisher.view().epoch, Epoch(0));
        assert_eq!(publisher.view().members[0].rtt, seen.rtt);
        publisher.publish(
            WallTime::default(),
            vec![snapshot("n1", State::Left)],
            Topology::Mesh,
            vec![],
        );
        assert_eq!(publisher.view().epoch, Epoch(1));
    }

    #[tokio::test]
    async fn a_watch_skips_to_the_latest_view() {
        let publisher = publisher();
        let mut watch = publisher.watch();
        for state in [State::Suspect, State::Down] {
            publisher.publish(
                WallTime::default(),
                vec![snapshot("n2", state)],
                Topology::Mesh,
                vec![],
            );
        }
        assert_eq!(watch.changed().await.members[0].state, State::Down);
    }

    #[test]
    fn a_selector_requires_all_its_conditions() {
        let publisher = ViewPublisher::new(
            id("n1"),
            vec![snapshot("n1", State::Alive), snapshot("n2", State::Down)],
        );
        let view = publisher.view();
        let count = |selector: Selector| view.select(&selector).count();
        assert_eq!(count(Selector::all()), 1, "only alive members");
        assert_eq!(count(Selector::all().zone("a").role("web").placeable()), 1);
        assert_eq!(count(Selector::all().zone("b")), 0);
        assert_eq!(count(Selector::all().role("db")), 0);
        assert_eq!(count(Selector::all().label("k", "v")), 0);
        assert_eq!(count(Selector::all().except(NodeName::parse("n1").unwrap())), 0);
    }
}
