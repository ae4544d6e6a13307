//! The format of a beacon, and the replay protection for beacons. No I/O.
//!
//! ```text
//! 0         1                  9               13
//! | version | sent at, Unix ms | time to live, ms | IP:PORT as text |      (little-endian)
//! ```
//!
//! A sender's packet numbers must grow, which stops replays to a node that has received the sender
//! before. The timestamp stops replays to all other nodes after a minute.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use purlin_core::{Incarnation, Instant, NodeId, NodeName, WallTime};

use crate::backend::{ENTRIES_MAX, Listing};

const VERSION: u8 = 1;

/// The largest accepted difference between a beacon's timestamp and the local wall clock.
const SKEW_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Beacon {
    pub(super) sent_at: WallTime,
    pub(super) ttl: Duration,
    pub(super) address: SocketAddr,
}

impl Beacon {
    pub(super) fn encode(&self) -> Vec<u8> {
        let ttl = u32::try_from(self.ttl.as_millis()).expect("a time to live is at most an hour");
        let (sent_at, address) = (self.sent_at.as_millis(), self.address.to_string());
        [&[VERSION][..], &sent_at.to_le_bytes(), &ttl.to_le_bytes(), address.as_bytes()].concat()
    }

    pub(super) fn decode(payload: &[u8]) -> Result<Self, Refusal> {
        let decode = || {
            let (sent_at, rest) = payload.strip_prefix(&[VERSION])?.split_first_chunk()?;
            let (ttl, address) = rest.split_first_chunk()?;
            Some(Self {
                sent_at: WallTime::from_millis(u64::from_le_bytes(*sent_at)),
                ttl: Duration::from_millis(u32::from_le_bytes(*ttl).into()),
                address: str::from_utf8(address).ok()?.parse().ok()?,
            })
        };
        decode().ok_or(Refusal::Malformed)
    }
}

/// Why a packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Malformed,
    /// The packet is forged, or belongs to another cluster.
    Unauthenticated,
    Replayed,
    /// The beacon is old, or the clock of its sender or of this node is wrong.
    Stale,
    Full,
}

impl Refusal {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Unauthenticated => "unauthenticated",
            Self::Replayed => "replayed",
            Self::Stale => "stale",
            Self::Full => "full",
        }
    }
}

struct Sender {
    /// The incarnation and packet number of the latest beacon.
    latest: (Incarnation, u64),
    address: SocketAddr,
    expires_at: Instant,
}

/// The latest beacon of each node.
#[derive(Default)]
pub(super) struct Senders(BTreeMap<NodeName, Sender>);

impl Senders {
    /// Applies an authenticated beacon. Returns whether it changed the list.
    pub(super) fn accept(
        &mut self,
        (now, wall): (Instant, WallTime),
        sender: &NodeId,
        number: u64,
        beacon: &Beacon,
    ) -> Result<bool, Refusal> {
        if u128::from(wall.as_millis().abs_diff(beacon.sent_at.as_millis())) > SKEW_MAX.as_millis()
        {
            return Err(Refusal::Stale);
        }
        let (latest, address) = ((sender.incarnation, number), beacon.address);
        let listed = match self.0.get(&sender.name) {
            Some(known) if known.latest >= latest => return Err(Refusal::Replayed),
            Some(known) => (known.expires_at > now).then_some(known.address),
            None if self.0.len() >= ENTRIES_MAX => return Err(Refusal::Full),
            None => None,
        };
        self.0
            .insert(sender.name.clone(), Sender { latest, address, expires_at: now + beacon.ttl });
        Ok(listed != (!beacon.ttl.is_zero()).then_some(address))
    }

    pub(super) fn listing(&mut self, now: Instant) -> Listing {
        // A sender is remembered until all its beacons are stale, even if its clock is ahead.
        self.0.retain(|_, sender| now.saturating_since(sender.expires_at) <= 2 * SKEW_MAX);
        let mut listing = Listing::default();
        for sender in self.0.values().filter(|sender| sender.expires_at > now) {
            listing.add(&sender.address.to_string());
        }
        listing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> (Instant, WallTime) {
        (Instant::from_start(Duration::from_secs(seconds)), WallTime::from_millis(seconds * 1_000))
    }

    fn n1(incarnation: u64) -> NodeId {
        NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(incarnation))
    }

    fn beacon(sent_at: u64, ttl: u64) -> Beacon {
        let address = "10.0.0.1:7400".parse().unwrap();
        Beacon { sent_at: at(sent_at).1, ttl: Duration::from_secs(ttl), address }
    }

    #[test]
    fn version_1_of_a_beacon_is_stable() {
        let bytes = b"\x01\xe8\x03\0\0\0\0\0\0\x98\x3a\0\x0010.0.0.1:7400";
        assert_eq!(beacon(1, 15).encode(), bytes);
        assert_eq!(Beacon::decode(bytes), Ok(beacon(1, 15)));
        (0..23).for_each(|end| assert_eq!(Beacon::decode(&bytes[..end]), Err(Refusal::Malformed)));
    }

    #[test]
    fn a_replayed_beacon_never_lists_a_withdrawn_node_again() {
        let mut senders = Senders::default();
        // The sender's clock is a minute ahead, so its beacons stay fresh for longest.
        assert_eq!(senders.accept(at(0), &n1(1), 1, &beacon(60, 15)), Ok(true));
        assert_eq!(senders.accept(at(0), &n1(1), 2, &beacon(60, 0)), Ok(true));
        for second in 0..300 {
            assert!(senders.accept(at(second), &n1(1), 1, &beacon(60, 15)).is_err(), "{second}");
            assert_eq!(senders.listing(at(second).0), Listing::default());
        }
        assert!(senders.0.is_empty());
    }

    #[test]
    fn a_beacon_from_a_clock_more_than_a_minute_off_is_refused() {
        let accept = |sent_at| Senders::default().accept(at(100), &n1(1), 0, &beacon(sent_at, 15));
        assert_eq!([40, 160].map(accept), [Ok(true); 2]);
        assert_eq!([39, 161].map(accept), [Err(Refusal::Stale); 2]);
    }

    #[test]
    fn a_restart_replaces_the_earlier_incarnation() {
        let mut senders = Senders::default();
        assert_eq!(senders.accept(at(0), &n1(1), 9, &beacon(0, 15)), Ok(true));
        assert_eq!(senders.accept(at(1), &n1(2), 0, &beacon(1, 15)), Ok(false));
        assert_eq!(senders.accept(at(2), &n1(1), 10, &beacon(2, 0)), Err(Refusal::Replayed));
    }

    #[test]
    fn a_node_without_beacons_expires() {
        let mut senders = Senders::default();
        senders.accept(at(0), &n1(1), 0, &beacon(0, 15)).unwrap();
        assert_eq!([14, 15].map(|second| senders.listing(at(second).0).addresses.len()), [1, 0]);
    }
}
