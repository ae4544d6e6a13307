//! Replay protection: a sliding window of packet numbers per sender. No I/O.
//!
//! An attacker can record a sealed datagram and send it again. Each sender therefore numbers its
//! packets, and the receiver tracks the highest number and which of the 1024 below it were seen.
//! Duplicates and packets older than the window are dropped. Reordered packets are accepted.
//!
//! # Source
//! The anti-replay window of IPsec (RFC 6479), in blocks of 64 so that sliding moves no bits.

use std::collections::BTreeMap;

use purlin_core::{Incarnation, NodeId, NodeName};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps the released path")]
pub use crate::deprecated::Seen;

const BLOCKS: u64 = 17;
/// How many of the most recent packet numbers are tracked per sender.
pub const WINDOW: u64 = (BLOCKS - 1) * 64;

/// The maximum number of tracked senders. At the limit, the least recently seen sender is evicted.
/// Only authenticated packets create an entry.
pub const SENDERS_MAX: usize = 4096;

/// The result of a replay check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayCheck {
    /// The packet is new and should be delivered.
    New,
    /// The packet is a duplicate, or older than the window.
    Before,
    /// The packet is from a superseded incarnation.
    Stale,
}

/// The packet numbers received from one sender.
#[derive(Debug, Clone, Default)]
pub struct Window {
    /// One above the highest number seen.
    end: u64,
    blocks: [u64; 17],
}

impl Window {
    /// Records `number` and returns whether it is new.
    pub fn insert(&mut self, number: u64) -> bool {
        if number == u64::MAX || number.saturating_add(WINDOW) < self.end {
            return false;
        }
        let block = number / 64;
        if number >= self.end {
            let current = if self.end == 0 { 0 } else { (self.end - 1) / 64 };
            let steps = block.saturating_sub(current).min(BLOCKS);
            for step in 1..=steps {
                self.blocks[slot(current + step)] = 0;
            }
            if steps == BLOCKS {
                self.blocks = [0; 17];
            }
            self.end = number + 1;
        }
        let bit = 1 << (number % 64);
        let word = &mut self.blocks[slot(block)];
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

fn slot(block: u64) -> usize {
    usize::try_from(block % BLOCKS).expect("below 17")
}

#[derive(Debug)]
struct Sender {
    incarnation: Incarnation,
    salt: [u8; 8],
    window: Window,
    last_seen: u64,
}

/// The windows of all senders.
#[derive(Debug, Default)]
pub struct ReplayGuard {
    senders: BTreeMap<NodeName, Sender>,
    clock: u64,
}

impl ReplayGuard {
    /// Creates a guard with no known senders.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Checks packet `number` from an authenticated sender. A later incarnation resets the window
    /// and makes the earlier one stale. An incarnation must keep the salt it drew at startup.
    pub fn check(&mut self, sender: &NodeId, salt: [u8; 8], number: u64) -> ReplayCheck {
        self.clock += 1;
        let last_seen = self.clock;
        if let Some(known) = self.senders.get_mut(&sender.name) {
            if sender.incarnation < known.incarnation {
                return ReplayCheck::Stale;
            }
            if sender.incarnation > known.incarnation {
                *known = Sender {
                    incarnation: sender.incarnation,
                    salt,
                    window: Window::default(),
                    last_seen,
                };
            }
            known.last_seen = last_seen;
            let is_new = known.salt == salt && known.window.insert(number);
            return if is_new { ReplayCheck::New } else { ReplayCheck::Before };
        }
        self.evict_if_full();
        let mut window = Window::default();
        window.insert(number);
        let entry = Sender { incarnation: sender.incarnation, salt, window, last_seen };
        self.senders.insert(sender.name.clone(), entry);
        ReplayCheck::New
    }

    fn evict_if_full(&mut self) {
        if self.senders.len() < SENDERS_MAX {
            return;
        }
        let oldest = self.senders.iter().min_by_key(|(_, sender)| sender.last_seen);
        if let Some(name) = oldest.map(|(name, _)| name.clone()) {
            self.senders.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn node(name: &str, incarnation: u64) -> NodeId {
        NodeId::new(NodeName::parse(name).unwrap(), Incarnation(incarnation))
    }

    const SALT: [u8; 8] = [1; 8];

    #[test]
    fn a_reordered_packet_is_accepted_once() {
        let mut guard = ReplayGuard::new();
        let n1 = node("n1", 1);
        assert_eq!(guard.check(&n1, SALT, 5), ReplayCheck::New);
        assert_eq!(guard.check(&n1, SALT, 5), ReplayCheck::Before);
        assert_eq!(guard.check(&n1, SALT, 3), ReplayCheck::New);
        assert_eq!(guard.check(&n1, SALT, 3), ReplayCheck::Before);
    }

    #[test]
    fn a_packet_older_than_the_window_is_dropped() {
        let mut window = Window::default();
        assert!(window.insert(10_000));
        assert!(window.insert(10_001 - WINDOW));
        assert!(!window.insert(10_000 - WINDOW));
        assert!(!window.insert(0));
    }

    #[test]
    fn a_later_incarnation_makes_the_earlier_one_stale() {
        let mut guard = ReplayGuard::new();
        assert_eq!(guard.check(&node("n1", 1), SALT, 0), ReplayCheck::New);
        assert_eq!(guard.check(&node("n1", 2), [2; 8], 0), ReplayCheck::New);
        assert_eq!(guard.check(&node("n1", 1), SALT, 1), ReplayCheck::Stale);
        assert_eq!(guard.check(&node("n1", 2), [2; 8], 0), ReplayCheck::Before);
    }

    #[test]
    fn the_least_recently_seen_sender_is_evicted_at_the_limit() {
        let mut guard = ReplayGuard::new();
        for at in 0..SENDERS_MAX + 10 {
            assert_eq!(guard.check(&node("keeper", 1), SALT, at as u64), ReplayCheck::New);
            assert_eq!(guard.check(&node(&format!("n{at}"), 1), SALT, 0), ReplayCheck::New);
        }
        assert!(guard.senders.len() <= SENDERS_MAX);
        assert_eq!(guard.check(&node("keeper", 1), SALT, 0), ReplayCheck::Before);
    }

    proptest! {
        #[test]
        fn the_window_agrees_with_a_set(steps in prop::collection::vec((0_u64..300, any::<bool>()), 1..400)) {
            let mut window = Window::default();
            let mut seen = BTreeSet::new();
            let mut base = 0;
            for (offset, jump) in steps {
                if jump { base += offset * 5; }
                let number = base + offset;
                let highest = seen.last().copied().unwrap_or(0);
                let is_new = window.insert(number);
                if number + WINDOW > highest {
                    prop_assert_eq!(is_new, !seen.contains(&number), "{}", number);
                } else {
                    prop_assert!(!is_new || !seen.contains(&number), "{}", number);
                }
                seen.insert(number);
            }
        }

        #[test]
        fn no_number_is_new_twice(numbers in prop::collection::vec(any::<u64>(), 1..200)) {
            let mut window = Window::default();
            let mut accepted = BTreeSet::new();
            for number in numbers.iter().chain(&numbers) {
                if window.insert(*number) {
                    prop_assert!(accepted.insert(*number));
                }
            }
        }
    }
}
