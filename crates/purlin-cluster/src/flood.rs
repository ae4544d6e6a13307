//! Limits how many membership packets of one sender are processed. No I/O.
//!
//! Without the limit, a faulty node could keep the membership loop so busy that it misses the
//! acknowledgements of healthy members, and suspects them.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Instant, NodeName};

/// The most packets of one sender in a [`WINDOW`]. A healthy member sends a few, and a full sync of
/// the largest cluster needs fewer than a hundred.
const PACKETS_MAX: u32 = 1_000;
const WINDOW: Duration = Duration::from_secs(1);
/// How long a sender is reported after its last dropped packet.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// Counts the packets of each sender. Only authenticated senders get an entry, and entries expire.
#[derive(Debug, Default)]
pub(crate) struct FloodLimit {
    window_ends_at: Instant,
    packets: BTreeMap<NodeName, u32>,
    dropped_at: BTreeMap<NodeName, Instant>,
}

impl FloodLimit {
    /// Counts a packet from `sender`, and returns whether to process it.
    pub(crate) fn admits(&mut self, now: Instant, sender: &NodeName) -> bool {
        if now >= self.window_ends_at {
            self.window_ends_at = now + WINDOW;
            self.packets.clear();
            self.dropped_at.retain(|_, at| now < *at + REPORTED_FOR);
        }
        let packets = self.packets.entry(sender.clone()).or_default();
        if *packets < PACKETS_MAX {
            *packets += 1;
            return true;
        }
        self.dropped_at.insert(sender.clone(), now);
        false
    }

    /// Returns the senders whose packets were dropped recently.
    pub(crate) fn flooding(&self, now: Instant) -> Vec<NodeName> {
        let recent = self.dropped_at.iter().filter(|(_, at)| now < **at + REPORTED_FOR);
        recent.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flooded() -> (FloodLimit, Instant, NodeName) {
        let (mut limit, now) = (FloodLimit::default(), Instant::default());
        let sender: NodeName = "n1".parse().unwrap();
        let admitted = (0..3 * PACKETS_MAX).filter(|_| limit.admits(now, &sender)).count();
        assert_eq!(admitted, PACKETS_MAX as usize);
        (limit, now, sender)
    }

    #[test]
    fn a_flood_costs_other_senders_nothing() {
        let (mut limit, now, sender) = flooded();
        assert!(limit.admits(now, &"n2".parse().unwrap()));
        assert_eq!(limit.flooding(now), [sender]);
    }

    #[test]
    fn a_sender_that_stops_flooding_is_admitted_at_once_and_reported_for_a_while() {
        let (mut limit, now, sender) = flooded();
        assert!(limit.admits(now + WINDOW, &sender));
        assert_eq!(limit.flooding(now + WINDOW), [sender]);
        assert_eq!(limit.flooding(now + REPORTED_FOR), []);
    }
}
