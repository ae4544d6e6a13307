//! Measures the path to one member: round trip, clock offset and the direction of loss.

use std::time::Duration;

use purlin_cluster::{Member, Meta, State};
use purlin_core::{Instant, NodeId, WallTime};

use crate::{
    Link, Reach,
    wire::{Echo, Stamp, timestamp},
};

/// A stamp is echoed only by a datagram that leaves this soon, so each sample is a current one.
const ECHO_WITHIN: Duration = Duration::from_millis(50);
/// An echo that implies a longer round trip is ignored.
const ROUND_TRIP_US_MAX: u32 = 60_000_000;
/// How long a sample counts towards medians and majorities.
const FRESH_FOR: Duration = Duration::from_secs(4);
/// Unanswered datagrams after which a link is probed. Acks and gossip need no answer, so a working
/// link often has one or two.
const UNANSWERED_PROBE: u8 = 3;
/// Unanswered datagrams after which a link counts as interrupted.
const UNANSWERED_INTERRUPTED: u8 = 8;
/// Unanswered datagrams that prove total loss. At 50 % loss, one run in 65,536 is this long.
const UNANSWERED_LOST: u8 = 16;
/// Unanswered datagrams after which a down member is no longer probed.
const UNANSWERED_GIVE_UP: u8 = 40;
/// In how many ticks a member must report loss. After a pause, all its reports arrive in one.
const LOSS_TICKS: u32 = 6;
/// How long a report of loss lasts. A down member is contacted at least every 2 s.
const LOSS_EXPIRES: Duration = Duration::from_secs(5);
/// How many offers a member gets at the short interval, once its datagrams arrive.
const OFFERS_EARLY: u8 = 3;
const OFFER_INTERVAL_SHORT: Duration = Duration::from_millis(400);
const OFFER_INTERVAL_LONG: Duration = Duration::from_secs(30);

/// One answered probe.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoundTrip {
    pub(crate) at: Instant,
    pub(crate) micros: u32,
    /// How far the member's wall clock is ahead, if both directions took equally long.
    pub(crate) offset_ms: i64,
    /// The median of the member's own round trips; 0 if it has none.
    pub(crate) peer_median_us: u32,
}

impl RoundTrip {
    /// The largest error of `offset_ms`: one direction took the whole time, plus rounding.
    pub(crate) fn error_ms(&self) -> u32 {
        self.micros / 2_000 + 2
    }
}

/// A member's reports that it receives nothing from this node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Loss {
    pub(crate) since: Instant,
    pub(crate) unanswered: u8,
    reported_at: Instant,
    ticks: u32,
    is_new: bool,
}

/// This node's knowledge of the path to one incarnation of a member.
#[derive(Debug)]
pub(crate) struct LinkState {
    pub(crate) peer: NodeId,
    /// Whether the member accepts attachments.
    pub(crate) is_supported: bool,
    /// Whether the member is alive or suspect.
    pub(crate) is_reachable: bool,
    /// Whether the member is in another zone or region.
    pub(crate) is_remote: bool,
    pub(crate) latest: Option<RoundTrip>,
    pub(crate) samples: u64,
    /// The shortest round trip so far.
    pub(crate) best_us: u32,
    /// The shortest round trip since the last tick.
    pub(crate) tick_best_us: Option<u32>,
    pub(crate) probed_at: Instant,
    /// When the member was last not alive, or did not answer.
    pub(crate) interrupted_at: Option<Instant>,
    unanswered: u8,
    has_received: bool,
    /// The timestamp to echo, and when it arrived.
    to_echo: Option<(u32, Instant)>,
    loss: Option<Loss>,
    offers: u8,
    offer_at: Instant,
}

impl LinkState {
    pub(crate) fn new(peer: NodeId) -> Self {
        Self {
            peer,
            is_supported: false,
            is_reachable: true,
            is_remote: false,
            latest: None,
            samples: 0,
            best_us: u32::MAX,
            tick_best_us: None,
            probed_at: Instant::ZERO,
            interrupted_at: None,
            unanswered: 0,
            has_received: false,
            to_echo: None,
            loss: None,
            offers: 0,
            offer_at: Instant::ZERO,
        }
    }

    /// Returns whether an offer is due, and schedules the next.
    pub(crate) fn take_offer(&mut self, now: Instant) -> bool {
        if now < self.offer_at {
            return false;
        }
        // Only an older release sends datagrams and ignores offers. A member whose datagrams are
        // lost needs frequent offers, because they are its only evidence of the loss.
        self.offers = self.offers.saturating_add(std::mem::take(&mut self.has_received).into());
        let is_early = self.offers < OFFERS_EARLY;
        self.offer_at = now + if is_early { OFFER_INTERVAL_SHORT } else { OFFER_INTERVAL_LONG };
        true
    }

    /// Builds the stamp of the next datagram.
    pub(crate) fn stamp(&mut self, now: Instant, wall: WallTime, median_us: u32) -> Stamp {
        let (sent, unanswered) = (timestamp(now), self.unanswered);
        self.unanswered = unanswered.saturating_add(1);
        let to_echo = self.to_echo.take().filter(|(_, at)| now - *at <= ECHO_WITHIN);
        let echo = to_echo.map(|(theirs, at)| Echo {
            sent: theirs.wrapping_add(sent.wrapping_sub(timestamp(at))),
            wall_ms: wall.as_millis(),
        });
        Stamp { sent, unanswered, median_us, wants_reply: false, echo }
    }

    pub(crate) fn datagram_received(&mut self) {
        (self.unanswered, self.has_received) = (0, true);
    }

    /// A member repeats its offer only while it receives no attachment, which indicates loss.
    pub(crate) fn offer_received(&mut self, now: Instant) {
        self.is_supported = true;
        self.loss_reported(now, self.loss.map_or(0, |loss| loss.unanswered).saturating_add(2));
    }

    pub(crate) fn stamp_received(&mut self, now: Instant, wall: WallTime, stamp: &Stamp) {
        self.is_supported = true;
        self.to_echo = Some((stamp.sent, now));
        match stamp.unanswered {
            0..UNANSWERED_PROBE => self.loss = None,
            unanswered => self.loss_reported(now, unanswered),
        }
        let Some(echo) = stamp.echo else { return };
        let micros = timestamp(now).wrapping_sub(echo.sent).max(1);
        if micros > ROUND_TRIP_US_MAX {
            return;
        }
        let peer_wall_ms = echo.wall_ms.wrapping_add((micros / 2_000).into());
        let offset_ms = peer_wall_ms.wrapping_sub(wall.as_millis()).cast_signed();
        self.latest =
            Some(RoundTrip { at: now, micros, offset_ms, peer_median_us: stamp.median_us });
        self.samples += 1;
        self.best_us = self.best_us.min(micros);
        self.tick_best_us = Some(self.tick_best_us.map_or(micros, |best| best.min(micros)));
    }

    /// Applies the member's current state. `own` is this node's metadata.
    pub(crate) fn tick(&mut self, now: Instant, member: &Member, own: &Meta) {
        self.is_reachable = member.is_reachable();
        self.is_remote = member.meta.zone != own.zone || member.meta.region != own.region;
        self.loss.take_if(|loss| now - loss.reported_at > LOSS_EXPIRES);
        if let Some(loss) = &mut self.loss {
            loss.ticks = loss.ticks.saturating_add(std::mem::take(&mut loss.is_new).into());
        }
        let unanswered = self.unanswered.max(self.loss.map_or(0, |loss| loss.unanswered));
        if member.state != State::Alive || unanswered >= UNANSWERED_INTERRUPTED {
            self.interrupted_at = Some(now);
        }
    }

    /// Whether to send extra probes, so that the member can notice that its datagrams are lost.
    pub(crate) fn needs_probe(&self) -> bool {
        self.unanswered >= UNANSWERED_PROBE
            && (self.is_reachable || self.unanswered < UNANSWERED_GIVE_UP)
    }

    /// Whether the member can be expected to answer a probe.
    pub(crate) fn is_observer(&self) -> bool {
        self.is_supported && self.is_reachable && self.unanswered < UNANSWERED_LOST
    }

    pub(crate) fn fresh(&self, now: Instant) -> Option<RoundTrip> {
        self.latest.filter(|latest| now - latest.at <= FRESH_FOR)
    }

    /// Returns the evidence if the member's datagrams arrive and this node's do not.
    pub(crate) fn outbound_loss(&self) -> Option<Loss> {
        self.loss.filter(|loss| loss.ticks >= LOSS_TICKS && loss.unanswered >= UNANSWERED_LOST)
    }

    pub(crate) fn report(&self) -> Link {
        let reach = match self.latest {
            _ if self.outbound_loss().is_some() => Reach::InboundOnly,
            _ if !self.is_reachable || self.unanswered >= UNANSWERED_INTERRUPTED => Reach::None,
            Some(_) => Reach::Both,
            None => Reach::Unknown,
        };
        let latest = self.latest.filter(|_| reach == Reach::Both);
        Link {
            to: self.peer.name.to_string(),
            reach,
            rtt_us: latest.map(|it| it.micros.into()),
            clock_offset_ms: latest.map(|it| it.offset_ms),
            clock_error_ms: latest.map(|it| it.error_ms().into()),
        }
    }

    fn loss_reported(&mut self, now: Instant, unanswered: u8) {
        let (since, ticks) = self.loss.map_or((now, 0), |loss| (loss.since, loss.ticks));
        self.loss = Some(Loss { since, unanswered, reported_at: now, ticks, is_new: true });
    }
}
