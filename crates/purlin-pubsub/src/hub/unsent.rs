//! Gives a gap to a subscription whose announcement reached a publisher late.
//!
//! That happens if the subscription begins during a partition, or if the publisher's node starts after it.
//! The publisher has then counted nothing for the subscriber's node. So when it learns of a new topic or
//! pattern, it reports the age of its last matching message. The subscriber's node compares that with the
//! age of each subscription, which needs no agreement between their clocks.
//!
//! A topic can also have missed messages before a pattern that covers it arrived. So the publisher keeps the
//! last report for a pattern, and applies it to the topics that follow.
//!
//! A report is repeated until it is confirmed, because the connection often ends with the partition.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::postcard;
use purlin_core::{Instant, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    hub::{Hub, Tables, farewell::Summary, predecessor},
    inbox::Inbox,
    interest::InterestFrame,
    pattern::Pattern,
};

/// Every announcement takes a round trip. So a younger subscription gets a gap only if the publisher was down.
pub(super) const LATE_AFTER: Duration = Duration::from_secs(1);
/// For this long after a member has become reachable, its relayed announcements count as late.
const REPAIRED_WITHIN: Duration = Duration::from_secs(10);
/// The most topics that are compared with patterns for one frame. Further patterns count as matching.
const COMPARISONS_MAX: usize = 4_096;
/// The most entries in one frame.
const ENTRIES_MAX: usize = 100;
const REPEAT_AFTER: Duration = Duration::from_millis(900);
/// In a report, this stands for every subscription. It is no valid pattern.
const EVERY_SUBSCRIPTION: &str = "";
pub(super) const CARRIER: InterestFrame = InterestFrame::Ack { version: 0 };

/// Follows [`CARRIER`] in one frame. Earlier releases ignore both parts.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Notice<'a> {
    /// Each entry has a topic or pattern, the age of its last message in milliseconds, and [`Missed::known`].
    Report {
        number: u64,
        #[serde(borrow)]
        entries: Vec<(&'a str, u64, u64)>,
    },
    Confirmation {
        number: u64,
    },
    Summary(Summary),
}

impl Notice<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, CARRIER.encode()).expect("strings and integers always encode")
    }
}

/// The reports to and from one node.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The entries of the next reports, by topic or pattern.
    pub(super) queued: BTreeMap<Arc<str>, Missed>,
    /// The entries of the last report, until it is confirmed.
    unconfirmed: Vec<(Arc<str>, Missed)>,
    /// The number of that report, and when it was last sent.
    number: u64,
    sent_at: Option<Instant>,
    /// The number of the last report from the node.
    received: u64,
    /// What the node may have missed before its last pattern arrived.
    before_patterns: Missed,
}

impl Reports {
    /// Whether the node may lack a report that was sent before `now`, or has not been sent.
    pub(super) fn is_pending(&self, now: Instant) -> bool {
        let is_in_transit = self.sent_at.is_some_and(|it| it >= now);
        !self.queued.is_empty() || !(self.unconfirmed.is_empty() || is_in_transit)
    }
}

/// The messages that a node was not sent.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Missed {
    /// The wall time of the last one in milliseconds. 0 if there was none.
    last_ms: u64,
    /// The subscriptions up to this version of the node's interest have missed nothing.
    known: u64,
}

impl Missed {
    pub(super) fn until(last_ms: u64) -> Self {
        Self { last_ms, known: 0 }
    }
}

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
        let Tables { peers, down, relayed, reports, .. } = tables;
        let peer = peers.get(node).or_else(|| Some(&down.get(node)?.1));
        let known =
            Vec::from_iter(peer.map(|it| &it.interest).into_iter().chain(relayed.get(node)));
        let applied = known.iter().map(|it| it.applied()).max().unwrap_or(0);
        // A snapshot can replace known entries with `**`, or the reverse. A delta has only new ones.
        let version = if matches!(frame, InterestFrame::Snapshot { .. }) { applied } else { 0 };
        let Reports { queued, before_patterns, .. } = reports.entry(node.clone()).or_default();
        let before = *before_patterns;
        let mut comparisons = 0;
        for pattern in entries.iter().filter_map(|it| Pattern::parse(it).ok()) {
            let is_covered = known.iter().any(|it| it.covers(&pattern));
            if known.iter().any(|it| it.lists(&pattern)) || (is_covered && before.last_ms == 0) {
                continue;
            }
            let mut missed = Missed::until(self.last_direct_ms(&pattern, &mut comparisons));
            if is_covered {
                missed.last_ms = missed.last_ms.min(before.last_ms);
                missed.known = version.min(before.known);
            } else if pattern.as_topic().is_none() && missed.last_ms > 0 {
                let last_ms = before_patterns.last_ms.max(missed.last_ms);
                *before_patterns = Missed { last_ms, known: applied };
                if pattern == Pattern::everything() {
                    missed.known = version;
                }
            }
            if missed.last_ms > 0 && queued.len() < self.limits.interest_max.get() {
                queued.insert(Arc::clone(pattern.text()), missed);
            }
        }
    }

    /// Notes that any subscription of a node may have missed a message.
    pub(super) fn note_all_unsent(&self, reports: &mut Reports) {
        let missed = Missed::until(self.clock.wall().as_millis());
        reports.queued.insert(EVERY_SUBSCRIPTION.into(), missed);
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

    /// Sends the reports that are due. Those for nodes that are down are kept. Call it every second.
    pub(super) fn send_reports(&self) {
        let nodes = {
            let Tables { peers, down, members, reports, .. } = &mut *self.tables.write();
            reports.retain(|node, _| {
                peers.contains_key(node) || down.contains_key(node) || members.contains(node)
            });
            let is_due = |it: &Reports| !it.queued.is_empty() || !it.unconfirmed.is_empty();
            Vec::from_iter(reports.iter().filter(|it| is_due(it.1)).map(|it| it.0.clone()))
        };
        nodes.iter().for_each(|node| self.send_report(node));
    }

    /// Repeats the last report to `node` if its confirmation is overdue, or sends the next one.
    pub(super) fn send_report(&self, node: &NodeId) {
        let (now, now_ms) = (self.clock.now(), self.clock.wall().as_millis());
        let mut tables = self.tables.write();
        let Some(link) = tables.peers.get(node).map(|it| Arc::clone(&it.link)) else { return };
        let never_confirms = tables.is_earlier_release(node);
        let Some(reports) = tables.reports.get_mut(node) else { return };
        if reports.sent_at.is_some_and(|it| now < it + REPEAT_AFTER) {
            return;
        }
        // A peer that has just connected also counts as an earlier release, so it gets one attempt.
        if reports.sent_at.take().is_some() && never_confirms && link.port.is_up() {
            reports.queued.clear();
            reports.unconfirmed.clear();
        }
        if reports.unconfirmed.is_empty() {
            let next = std::iter::from_fn(|| reports.queued.pop_first()).take(ENTRIES_MAX);
            reports.unconfirmed.extend(next);
            if reports.unconfirmed.is_empty() {
                return;
            }
            reports.number += 1;
        }
        let entries = reports.unconfirmed.iter();
        let entries =
            entries.map(|(text, it)| (&**text, now_ms.saturating_sub(it.last_ms), it.known));
        let frame = Notice::Report { number: reports.number, entries: entries.collect() }.encode();
        if !link.port.is_up() {
            link.note_dial();
        }
        reports.sent_at = link.port.send_interest(&frame).is_ok().then_some(now);
    }

    /// Handles the notice in `frame`.
    pub(super) fn on_notice(&self, from: &NodeId, frame: &[u8]) {
        let Ok((_, notice)) = postcard::from_bytes::<(InterestFrame, Notice<'_>)>(frame) else {
            return;
        };
        match notice {
            Notice::Summary(summary) => self.on_summary(from, &summary),
            Notice::Confirmation { number } => {
                let mut tables = self.tables.write();
                if let Some(reports) = tables.reports.get_mut(from).filter(|it| it.number == number)
                {
                    (reports.unconfirmed, reports.sent_at) = (Vec::new(), None);
                }
                drop(tables);
                self.send_report(from);
            }
            Notice::Report { number, entries } => {
                let mut tables = self.tables.write();
                let received = &mut tables.reports.entry(from.clone()).or_default().received;
                let is_repeat = std::mem::replace(received, number) == number;
                let link = tables.peers.get(from).map(|it| Arc::clone(&it.link));
                drop(tables);
                if !is_repeat {
                    self.apply_report(from, entries);
                }
                // If this fails, the report is repeated.
                _ = link.map(|it| it.port.send_interest(&Notice::Confirmation { number }.encode()));
            }
        }
    }

    /// The number of missed messages is unknown, so each gap is 1.
    fn apply_report(&self, from: &NodeId, entries: Vec<(&str, u64, u64)>) {
        let (is_coarse, everything) = (self.announcer.lock().is_coarse(), Pattern::everything());
        let down_until = {
            let tables = self.tables.read();
            match tables.peers.get(from) {
                Some(peer) => peer.has_returned.then_some(peer.up_since),
                None => tables.down.contains_key(from).then(|| self.clock.now()),
            }
        };
        for (text, age_ms, known) in entries {
            let age = Duration::from_millis(age_ms);
            let notify = |inbox: &Arc<Inbox>| {
                if inbox.announced_after.load(Ordering::Relaxed) >= known {
                    let was_down = Some(inbox.subscribed_at) <= down_until;
                    self.report_unsent(inbox, if was_down { age } else { age.max(LATE_AFTER) });
                }
            };
            if let Some(predecessor) = predecessor::parse(text) {
                self.on_predecessor(from, predecessor, age);
            } else if text == EVERY_SUBSCRIPTION || (is_coarse && text == &**everything.text()) {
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
        if self.clock.now().saturating_since(inbox.subscribed_at) >= age {
            inbox.skip(1);
            self.totals.lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}
