//! The exchange of announcements with one node.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Instant, NodeId};

use super::{
    Members,
    budget::{Budget, Rate},
    frame::{Announcement, Offer},
};

/// How long a link outlasts the neighbour relation, so that entries in transit still arrive.
const GRACE: Duration = Duration::from_secs(5);

/// The shortest time between two complete announcements, however often they are requested.
const COMPLETE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The longest time between two complete announcements. They restore offers that exceeded a bound.
const COMPLETE_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The most offers kept for origins that are not yet members.
const EARLY_OFFERS_MAX: usize = 4_096;

/// How long a node that did not deliver is the last choice for a parent.
const AVOID_FOR: Duration = Duration::from_secs(30);

/// The frames other than new entries that a link may carry. The burst covers the repeats after a
/// change of parent, which are at most one repair buffer.
pub(super) const FRAME_RATE: Rate = Rate { per_second: 20_000, burst: Duration::from_secs(5) };

#[derive(Debug)]
pub(super) struct Link {
    /// Whether the node is a neighbour in this node's view.
    pub(super) is_neighbour: bool,
    /// When the link ends unless the node is a neighbour.
    expires_at: Instant,
    /// When the last announcement arrived, or the link began.
    pub(super) announced_at: Instant,
    /// When the last entry of any origin arrived.
    pub(super) delivered_at: Option<Instant>,
    /// When the node last offered entries as a parent and did not deliver them.
    pub(super) failed_at: Option<Instant>,
    pub(super) budget: Budget,
    sent: u64,
    /// The number of the last announcement, if none is missing since the last complete one.
    received: Option<u64>,
    complete_sent_at: Option<Instant>,
    is_complete_wanted: bool,
    early_offers: BTreeMap<NodeId, Offer>,
}

impl Link {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            is_neighbour: false,
            expires_at: now,
            announced_at: now,
            delivered_at: None,
            failed_at: None,
            budget: Budget::default(),
            sent: 0,
            received: None,
            complete_sent_at: None,
            is_complete_wanted: false,
            early_offers: BTreeMap::new(),
        }
    }

    pub(super) fn demote(&mut self, now: Instant, is_reachable: bool) {
        self.is_neighbour = false;
        self.expires_at = if is_reachable { now + GRACE } else { now };
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        !self.is_neighbour && self.expires_at <= now
    }

    /// When the node failed as a parent, if that was recent.
    pub(super) fn recent_failure(&self, now: Instant) -> Option<Instant> {
        self.failed_at.filter(|at| now - *at < AVOID_FOR)
    }

    pub(super) fn on_announcement(&mut self, now: Instant, announcement: &Announcement) {
        self.announced_at = now;
        if announcement.is_neighbour {
            self.expires_at = now + GRACE;
        }
        if announcement.is_complete {
            self.early_offers.clear();
        }
        self.is_complete_wanted |= announcement.wants_complete;
        let is_next = self.received.is_some_and(|last| announcement.number == last.wrapping_add(1));
        self.received = (announcement.is_complete || is_next).then_some(announcement.number);
    }

    /// Whether the next announcement must be complete. If so, counts it as sent.
    pub(super) fn take_complete_due(&mut self, now: Instant) -> bool {
        let interval =
            if self.is_complete_wanted { COMPLETE_INTERVAL_MIN } else { COMPLETE_INTERVAL_MAX };
        let is_due = self.complete_sent_at.is_none_or(|at| now - at >= interval);
        if is_due {
            (self.complete_sent_at, self.is_complete_wanted) = (Some(now), false);
        }
        is_due
    }

    pub(super) fn announcement(&mut self, is_complete: bool, offers: Vec<Offer>) -> Announcement {
        self.sent += 1;
        Announcement {
            number: self.sent,
            is_neighbour: self.is_neighbour,
            is_complete,
            wants_complete: self.received.is_none(),
            offers,
        }
    }

    /// Keeps an offer until its origin is a member in this node's view too.
    pub(super) fn keep_early_offer(&mut self, offer: Offer) {
        if self.early_offers.len() < EARLY_OFFERS_MAX {
            self.early_offers.insert(offer.origin.clone(), offer);
        }
    }

    pub(super) fn take_early_offers(&mut self, members: &Members) -> impl Iterator<Item = Offer> {
        let known = self.early_offers.extract_if(.., |origin, _| members.contains(origin));
        known.map(|(_, offer)| offer)
    }
}
