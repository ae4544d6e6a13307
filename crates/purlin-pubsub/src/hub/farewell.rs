//! Gives a gap when a member ends without confirming that this node has its messages.
//!
//! Only the publisher knows what a node has missed, and it reports that when they connect again. If it ends first, a
//! subscriber's node cannot tell a publisher that was cut off from a member that has published nothing. So the end of
//! a member is a gap, unless its [`Summary`] shows that this node lacks nothing. With the overlay, other members
//! relay the summary. If direct messages may be in transit, the node also needs the farewell: an empty gap frame that
//! follows them.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::postcard;
use purlin_core::{Instant, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    hub::{
        Hub, Tables,
        unsent::{CARRIER, Notice},
    },
    plumtree::{Body, Members, tag},
    wire::Tree,
};

/// With the overlay, this many members are asked to relay the summary.
const RELAYS: usize = 4;

/// How long the summary and the farewell of a member that has left may follow the end of its connection.
const FAREWELL_WITHIN: Duration = Duration::from_secs(2);
/// With the overlay, that time begins with the state `left`. The member then still waits for acknowledgements.
const RELAYED_FAREWELL_WITHIN: Duration = Duration::from_secs(5);

/// What a member has sent until its end.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Summary {
    /// The number of its last wide message. 0 without the overlay.
    last_wide: u64,
    /// The nodes that it reaches, by their tags. `None` if it has published nothing.
    receivers: Option<BTreeMap<u64, Receiver>>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Receiver {
    /// The version of the node's interest that the member knows.
    version: u64,
    needs_farewell: bool,
}

/// What this node knows about the end of each member.
pub(super) type Endings = BTreeMap<NodeId, Ending>;

#[derive(Debug, Default)]
pub(super) struct Ending {
    /// Releases before 0.1.3 send no summary and relay none.
    is_earlier_release: bool,
    /// The version of this node's interest that the member must know. Set when the member begins to leave.
    expected: Option<u64>,
    needs: Needs,
    last_wide: u64,
    has_farewell: bool,
    /// No further gap is due.
    is_settled: bool,
    /// Since when the member has left and is disconnected, without a complete ending.
    overdue_since: Option<Instant>,
}

/// What this node needs according to the summary.
#[derive(Debug, Default, Clone, Copy)]
enum Needs {
    Nothing,
    /// Also without a summary.
    #[default]
    Farewell,
    Gap,
}

impl Ending {
    /// `wide` is the number of the member's last wide message that has arrived or was reported as lost.
    fn is_complete(&self, wide: u64) -> bool {
        let has_direct = match self.needs {
            Needs::Nothing => true,
            Needs::Farewell => self.has_farewell,
            Needs::Gap => false,
        };
        self.is_settled || (has_direct && wide >= self.last_wide)
    }

    /// Returns `true` once, when the ending has been overdue for `within`.
    fn expires(&mut self, now: Instant, is_overdue: bool, within: Duration) -> bool {
        self.overdue_since = is_overdue.then(|| self.overdue_since.unwrap_or(now));
        let has_expired = self.overdue_since.is_some_and(|since| since + within <= now);
        self.is_settled |= has_expired;
        has_expired
    }
}

impl Tables {
    /// Notes that the relayed interest of `node` is that of a release before 0.1.3.
    pub(super) fn note_earlier_release(&mut self, node: &NodeId) {
        self.endings.entry(node.clone()).or_default().is_earlier_release = true;
    }

    pub(super) fn is_earlier_release(&self, node: &NodeId) -> bool {
        let peer = self.peers.get(node).or_else(|| Some(&self.down.get(node)?.1));
        peer.is_some_and(|peer| peer.link.is_earlier_release())
            || self.endings.get(node).is_some_and(|it| it.is_earlier_release)
    }
}

impl Hub {
    /// Sends the last gaps, the farewells and the summary. No message may be published afterwards.
    pub(super) fn send_farewells(&self) {
        let now = self.clock.now();
        self.maintain_links();
        let (mut receivers, mut connected) = (BTreeMap::new(), Vec::new());
        {
            let tables = self.tables.read();
            // A node with a pending report is omitted, so that it assumes a gap.
            let is_pending = |node| tables.reports.get(node).is_some_and(|it| it.is_pending(now));
            for (node, peer) in tables.peers.iter().filter(|it| !is_pending(it.0)) {
                let version = tables.interest(peer).applied();
                let needs_farewell = peer.link.may_lack_messages();
                receivers.insert(tag(node), Receiver { version, needs_farewell });
                if peer.link.port.is_up() && !tables.is_earlier_release(node) {
                    connected.push(Arc::clone(&peer.link));
                }
            }
        }
        connected.iter().for_each(|link| link.send_farewell());
        let (last_wide, recipients) = if self.relay.is_on() {
            (self.relay.tree(Tree::Messages).lock().next_seq() - 1, RELAYS)
        } else {
            (0, usize::MAX)
        };
        let has_published = self.totals.published.load(Ordering::Relaxed) > 0;
        let summary = Summary { last_wide, receivers: has_published.then_some(receivers) };
        let frame = Notice::Summary(summary.clone()).encode();
        let sent = connected.iter().filter(|link| link.port.send_interest(&frame).is_ok());
        if sent.take(recipients).count() < RELAYS && self.relay.is_on() {
            // Neighbours of an earlier release forward this, unless they have already dropped their links.
            self.broadcast_summary(&self.node, &summary);
        }
    }

    /// Handles a farewell that has followed the last message of `from`.
    pub(super) fn on_farewell(&self, from: &NodeId) {
        self.update_ending(from, |ending| ending.has_farewell = true);
    }

    /// Handles the summary that `from` has sent.
    pub(super) fn on_summary(&self, from: &NodeId, summary: &Summary) {
        self.apply_summary(from, summary);
        // This leave may just have switched the overlay off.
        if self.relay.is_active() {
            self.broadcast_summary(from, summary);
        }
    }

    fn broadcast_summary(&self, publisher: &NodeId, summary: &Summary) {
        let payload = postcard::to_extend(&(publisher, summary), CARRIER.encode());
        let payload = payload.expect("names and integers always encode").into();
        let body = Body::Message { label: "".into(), payload };
        self.step(Tree::Interest, |core, now, out| core.broadcast(now, body, out));
    }

    /// As [`Hub::on_summary`], for one that another member has relayed.
    pub(super) fn on_relayed_summary(&self, body: &[u8]) {
        if let Ok((publisher, summary)) = postcard::from_bytes::<(NodeId, Summary)>(body) {
            self.apply_summary(&publisher, &summary);
        }
    }

    fn apply_summary(&self, publisher: &NodeId, summary: &Summary) {
        let version = self.versions.lock().overdue(self.clock.now());
        self.update_ending(publisher, |ending| {
            let expected = *ending.expected.get_or_insert(version);
            ending.last_wide = summary.last_wide;
            ending.needs = match summary.receivers.as_ref().map(|it| it.get(&tag(&self.node))) {
                Some(None) => Needs::Gap,
                Some(Some(me)) if me.version < expected => Needs::Gap,
                Some(Some(me)) if me.needs_farewell => Needs::Farewell,
                Some(Some(_)) | None => Needs::Nothing,
            };
        });
    }

    fn update_ending(&self, node: &NodeId, change: impl FnOnce(&mut Ending)) {
        let mut tables = self.tables.write();
        if tables.members.contains(node) {
            change(tables.endings.entry(node.clone()).or_default());
        }
    }

    /// Notes that the next view lists `node` as left.
    pub(crate) fn on_left(&self, node: &NodeId) {
        let version = self.versions.lock().overdue(self.clock.now());
        let mut tables = self.tables.write();
        let sends_no_summary = !tables.members.contains(node) || tables.is_earlier_release(node);
        let ending = tables.endings.entry(node.clone()).or_default();
        if ending.expected.is_none() {
            ending.expected = Some(version);
            ending.is_settled |= sends_no_summary;
        }
    }

    /// Gives each subscription a gap of 1 if the ending of a member is incomplete, and that member has left and is
    /// no longer connected, or the view no longer has it. `before` is the previous view, if that was different.
    pub(super) fn report_ended_members(&self, before: Option<&Members>) {
        {
            let now = self.clock.now();
            let within = if self.relay.is_on() { RELAYED_FAREWELL_WITHIN } else { FAREWELL_WITHIN };
            let wide = self.relay.tree(Tree::Messages).lock();
            let Tables { peers, members, endings, .. } = &mut *self.tables.write();
            let before = before.into_iter().flat_map(Members::all);
            let mut ended = before.filter(|it| **it != self.node && !members.contains(it));
            let mut is_complete = ended
                .all(|node| endings.get(node).is_some_and(|it| it.is_complete(wide.head(node))));
            endings.retain(|node, _| members.contains(node));
            for (node, ending) in endings.iter_mut().filter(|(node, _)| **node != self.node) {
                let is_overdue = ending.expected.is_some()
                    && !ending.is_complete(wide.head(node))
                    && !peers.get(node).is_some_and(|peer| peer.link.port.is_up());
                is_complete &= !ending.expires(now, is_overdue, within);
            }
            if is_complete {
                return;
            }
        }
        for inbox in self.inboxes() {
            inbox.skip(1);
            self.totals.lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}
