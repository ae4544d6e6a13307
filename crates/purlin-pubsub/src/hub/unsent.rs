//! Gives a gap to a subscription whose announcement reached a publisher late.
//!
//! That happens if the subscription begins during a partition, or if the publisher's node starts after it.
//! The publisher has then counted nothing for the subscriber's node. So when it learns of a new topic or
//! pattern, it reports the age of its last matching message. The subscriber's node compares that with the
//! age of each subscription, which needs no agreement between their clocks.
//!
//! The report follows an acknowledgement of version 0 in one frame. Earlier releases ignore both parts.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::{Instant, NodeId};

use crate::{
    hub::{Hub, Tables, predecessor},
    inbox::Inbox,
    interest::InterestFrame,
    pattern::Pattern,
};

/// A younger subscription gets no gap, because every announcement takes a round trip.
const LATE_AFTER: Duration = Duration::from_secs(1);
/// For this long after a member has become reachable, its relayed announcements count as late.
const REPAIRED_WITHIN: Duration = Duration::from_secs(10);
/// The most topics that are compared with patterns for one frame. Further patterns count as matching.
const COMPARISONS_MAX: usize = 4_096;
/// The most entries in one frame.
const ENTRIES_MAX: usize = 100;
/// In a report, this stands for every subscription. It is no valid pattern.
const EVERY_SUBSCRIPTION: &str = "";
pub(super) const CARRIER: InterestFrame = InterestFrame::Ack { version: 0 };

/// The wall time in milliseconds of the last message for each topic or pattern.
pub(super) type Unsent = BTreeMap<Arc<str>, u64>;

/// The recent versions of this node's interest, and when each was announced.
#[derive(Debug, Default)]
pub(super) struct Versions {
    recent: VecDeque<(Instant, u64)>,
    overdue: u64,
}

impl Versions {
    pub(super) fn note(&mut self, now: Instant, version: u64) {
        let overdue = self.overdue(now);
        // Version 1 is empty.
        if version > self.recent.back().map_or(overdue, |it| it.1).max(1) {
            self.recent.push_back((now, version));
        }
    }

    /// Returns the last version that is late for a member that lacks it.
    pub(super) fn overdue(&mut self, now: Instant) -> u64 {
        while let Some(&(_, version)) = self.recent.front().filter(|it| it.0 + LATE_AFTER <= now) {
            self.overdue = version;
            self.recent.pop_front();
        }
        self.overdue
    }
}

impl Hub {
    /// Notes the messages that `node` was not sent because `frame` had not arrived. Call it before the frame
    /// is applied.
    pub(super) fn note_unsent(&self, tables: &mut Tables, node: &NodeId, frame: &InterestFrame) {
        let (InterestFrame::Snapshot { entries, .. } | InterestFrame::Delta { added: entries, .. }) =
            frame
        else {
            return;
        };
        let mut comparisons = 0;
        for pattern in entries.iter().filter_map(|it| Pattern::parse(it).ok()) {
            let peer = tables.peers.get(node).or_else(|| Some(&tables.down.get(node)?.1));
            let mut known = peer.map(|it| &it.interest).into_iter().chain(tables.relayed.get(node));
            if known.any(|interest| interest.covers(&pattern)) {
                continue;
            }
            let last = self.last_direct_ms(&pattern, &mut comparisons);
            let noted = tables.unsent.get(node).map_or(0, Unsent::len);
            if last > 0 && noted < self.limits.interest_max.get() {
                tables
                    .unsent
                    .entry(node.clone())
                    .or_default()
                    .insert(Arc::clone(pattern.text()), last);
            }
        }
    }

    /// Notes that any subscription of a node may have missed a message.
    pub(super) fn note_all_unsent(&self, unsent: &mut Unsent) {
        unsent.insert(EVERY_SUBSCRIPTION.into(), self.clock.wall().as_millis());
    }

    /// As [`Hub::note_unsent`]. A report needs a connection, so it is omitted for a timely announcement.
    pub(super) fn note_unsent_relayed(
        &self,
        tables: &mut Tables,
        node: &NodeId,
        frame: &InterestFrame,
        sent_ms: Option<u64>,
    ) {
        // Clocks that disagree cause needless reports, or hide a delay as long as their difference.
        let delay =
            sent_ms.map(|it| Duration::from_millis(it.abs_diff(self.clock.wall().as_millis())));
        let up_for =
            tables.peers.get(node).map(|it| self.clock.now().saturating_since(it.up_since));
        if delay >= Some(LATE_AFTER) || up_for.is_none_or(|it| it < REPAIRED_WITHIN) {
            self.note_unsent(tables, node, frame);
        }
    }

    /// Returns a time that is not before the last direct message that matches `pattern`. 0 if there was none.
    fn last_direct_ms(&self, pattern: &Pattern, comparisons: &mut usize) -> u64 {
        if let Some(topic) = pattern.as_topic() {
            return self.registry.last_direct_ms(&topic);
        }
        *comparisons += self.registry.len();
        if *comparisons > COMPARISONS_MAX {
            return self.totals.last_direct_ms.load(Ordering::Relaxed);
        }
        self.registry.last_direct_ms_where(|topic| pattern.matches(topic.as_str()))
    }

    /// Sends the reports. Those for members that are down are kept. Call it every second.
    pub(super) fn send_unsent(&self) {
        let nodes = Vec::from_iter(self.tables.read().unsent.keys().cloned());
        for node in nodes {
            let mut tables = self.tables.write();
            let Some(link) = tables.peers.get(&node).map(|it| Arc::clone(&it.link)) else {
                if !tables.members.contains(&node) {
                    tables.unsent.remove(&node);
                }
                continue;
            };
            let mut unsent = Vec::from_iter(tables.unsent.remove(&node).unwrap_or_default());
            drop(tables);
            if !link.port.is_up() {
                link.note_dial();
            }
            let now = self.clock.wall().as_millis();
            let parts = unsent.chunks(ENTRIES_MAX).take_while(|part| {
                let ages = Vec::from_iter(
                    part.iter().map(|(text, last)| (text, now.saturating_sub(*last))),
                );
                let frame = postcard::to_extend(&ages, CARRIER.encode());
                link.port.send_interest(&frame.expect("strings and integers always encode")).is_ok()
            });
            let sent = parts.map(<[_]>::len).sum();
            if sent < unsent.len() {
                self.tables.write().unsent.entry(node).or_default().extend(unsent.split_off(sent));
            }
        }
    }

    /// Handles the report in `frame`. The number of missed messages is unknown, so each gap is 1.
    pub(super) fn on_unsent(&self, from: &NodeId, frame: &[u8]) {
        let report = postcard::take_from_bytes::<(InterestFrame, Vec<(&str, u64)>)>(frame);
        let Ok(((_, ages), rest)) = report else { return };
        self.on_summary(from, rest);
        for (text, age_ms) in ages {
            let age = Duration::from_millis(age_ms);
            let notify = |inbox: &Arc<Inbox>| self.report_unsent(inbox, age);
            if let Some(predecessor) = predecessor::parse(text) {
                self.on_predecessor(from, predecessor, age);
            } else if text == EVERY_SUBSCRIPTION {
                self.inboxes().iter().for_each(notify);
            } else if let Some(slot) = self.registry.get(text) {
                slot.subscribers.for_each(notify);
            } else if let Ok(pattern) = Pattern::parse(text)
                && let Some(subscribers) = self.tables.read().patterns.get(&pattern)
            {
                subscribers.for_each(notify);
            }
        }
    }

    /// Gives `inbox` a gap if it had subscribed before a message of this `age`.
    pub(super) fn report_unsent(&self, inbox: &Inbox, age: Duration) {
        if self.clock.now().saturating_since(inbox.subscribed_at) >= age.max(LATE_AFTER) {
            inbox.skip(1);
            self.totals.lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}
