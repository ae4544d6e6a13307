//! Cache entries and the conditional changes that apply to them. Does no I/O.

use std::time::Duration;

use bytes::Bytes;
use purlin_core::{HlcTimestamp, Instant};
use serde::{Deserialize, Serialize};

/// How long the tombstone of a removed key is kept. It stops a copy in flight or an earlier load
/// from restoring the old value.
pub const REMOVED_FOR: Duration = Duration::from_secs(300);

/// The contents of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Held {
    /// A value.
    Value(Bytes),
    /// A negative entry: a load found no value.
    Absent,
    /// A tombstone, which stops older copies from restoring a removed value.
    Removed,
}

/// A cache entry on one node. Its instants are on that node's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's version. The later version wins on every node.
    pub version: HlcTimestamp,
    /// The entry's contents.
    pub held: Held,
    /// When the entry was written on this node, or when its load began. It may not reflect later
    /// writes on other nodes.
    pub known_at: Instant,
    /// When the entry becomes stale.
    pub stale_at: Option<Instant>,
    /// When the entry expires and can no longer be served, even as stale.
    pub ends_at: Option<Instant>,
}

/// The lifetime of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Life {
    /// The time until the entry becomes stale, or `None` if it never does.
    pub ttl: Option<Duration>,
    /// How long the entry is kept after it becomes stale.
    pub stale_for: Duration,
}

/// The wire form of an entry. It uses durations instead of instants, because nodes share no clock.
/// Time in transit extends the entry's lifetime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packed {
    version: HlcTimestamp,
    held: Held,
    stale_ms: Option<u64>,
    ends_ms: Option<u64>,
}

impl Packed {
    /// Returns the entry's version.
    #[must_use]
    pub fn version(&self) -> HlcTimestamp {
        self.version
    }

    /// Returns the size of the value in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match &self.held {
            Held::Value(value) => value.len(),
            Held::Absent | Held::Removed => 0,
        }
    }

    /// Converts to a local entry whose remaining lifetime starts at `now`.
    #[must_use]
    pub fn unpack(self, now: Instant) -> Entry {
        // Cap at a year, ample for a cache, so that a hostile duration cannot overflow the clock.
        let year = 365 * 24 * 3600 * 1000;
        let at = |ms: u64| now + Duration::from_millis(ms.min(year));
        Entry {
            version: self.version,
            held: self.held,
            known_at: now,
            stale_at: self.stale_ms.map(at),
            ends_at: self.ends_ms.map(at),
        }
    }
}

impl Entry {
    /// Creates an entry whose lifetime `life` starts at `now`.
    #[must_use]
    pub fn new(version: HlcTimestamp, held: Held, now: Instant, life: Life) -> Self {
        let stale_at = life.ttl.map(|ttl| now + ttl);
        let ends_at = stale_at.map(|at| at + life.stale_for);
        Self { version, held, known_at: now, stale_at, ends_at }
    }

    /// Creates a tombstone.
    #[must_use]
    pub fn removed(version: HlcTimestamp, now: Instant) -> Self {
        let life = Life { ttl: Some(REMOVED_FOR), stale_for: Duration::ZERO };
        Self::new(version, Held::Removed, now, life)
    }

    /// Converts the entry to its wire form.
    #[must_use]
    pub fn pack(&self, now: Instant) -> Packed {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let left = |at: Instant| ms(at.saturating_since(now));
        Packed {
            version: self.version,
            held: self.held.clone(),
            stale_ms: self.stale_at.map(left),
            ends_ms: self.ends_at.map(left),
        }
    }

    /// Returns the value, or `None` for a negative entry or a tombstone.
    #[must_use]
    pub fn value(&self) -> Option<&Bytes> {
        match &self.held {
            Held::Value(value) => Some(value),
            Held::Absent | Held::Removed => None,
        }
    }

    /// Whether the entry is unexpired at `now`. A live entry may be stale.
    #[must_use]
    pub fn is_live(&self, now: Instant) -> bool {
        self.ends_at.is_none_or(|at| now < at)
    }

    /// Whether the entry is within its TTL at `now`.
    #[must_use]
    pub fn is_fresh(&self, now: Instant) -> bool {
        self.stale_at.is_none_or(|at| now < at)
    }

    /// Whether the entry holds a value that is within its TTL at `now`.
    #[must_use]
    pub fn has_fresh_value(&self, now: Instant) -> bool {
        self.value().is_some() && self.is_fresh(now)
    }
}

/// A write that depends on the current value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Writes only if there is no value.
    PutNew(Packed),
    /// Writes only if there is a value.
    Replace(Packed),
    /// Removes and returns the value.
    Take,
    /// Sets a new TTL for the value.
    Touch {
        /// The new TTL in milliseconds, or `None` for no expiry.
        ttl_ms: Option<u64>,
        /// How long the value is kept after its TTL, in milliseconds.
        stale_ms: u64,
    },
    /// Adds to a number stored as decimal text. A missing value counts as 0.
    Add {
        /// The increment.
        by: i64,
        /// The TTL in milliseconds if the value is new, or `None` for no expiry.
        ttl_ms: Option<u64>,
        /// How long a new value is kept after its TTL, in milliseconds.
        stale_ms: u64,
    },
}

/// Parses a value as a decimal number.
#[must_use]
pub fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// The result of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// Whether the condition held and the change was made.
    pub done: bool,
    /// For `Take`, the removed value. For `Add`, the sum, or the existing value if the addition
    /// failed.
    pub value: Option<Bytes>,
}

impl Change {
    /// Applies the change to `existing`, whose version must be earlier than `version`. Returns the
    /// new entry, or `None` to leave it unchanged, and the result.
    #[must_use]
    pub fn decide(
        &self,
        existing: Option<&Entry>,
        version: HlcTimestamp,
        now: Instant,
    ) -> (Option<Entry>, Answer) {
        let present = existing.filter(|entry| entry.has_fresh_value(now));
        let done = Answer { done: true, value: None };
        let refused = (None, Answer { done: false, value: None });
        let life = |ttl_ms: Option<u64>, stale_ms| Life {
            ttl: ttl_ms.map(Duration::from_millis),
            stale_for: Duration::from_millis(stale_ms),
        };
        let stamped = |packed: &Packed| Entry { version, ..packed.clone().unpack(now) };
        match (self, present) {
            (Self::PutNew(packed), None) | (Self::Replace(packed), Some(_)) => {
                (Some(stamped(packed)), done)
            }
            (Self::Take, Some(entry)) => {
                let value = entry.value().cloned();
                (Some(Entry::removed(version, now)), Answer { done: true, value })
            }
            (&Self::Touch { ttl_ms, stale_ms }, Some(entry)) => {
                let life = life(ttl_ms, stale_ms);
                let touched = Entry::new(version, entry.held.clone(), now, life);
                (Some(Entry { known_at: entry.known_at, ..touched }), done)
            }
            (&Self::Add { by, ttl_ms, stale_ms }, present) => {
                let there = present.and_then(Entry::value);
                let before = there.map_or(Some(0), |value| number(value));
                let Some(sum) = before.and_then(|before| before.checked_add(by)) else {
                    return (None, Answer { done: false, value: there.cloned() });
                };
                let value = Bytes::from(sum.to_string());
                let held = Held::Value(value.clone());
                let counted = match present {
                    // An increment does not extend the TTL.
                    Some(entry) => Entry { version, held, ..entry.clone() },
                    None => Entry::new(version, held, now, life(ttl_ms, stale_ms)),
                };
                (Some(counted), Answer { done: true, value: Some(value) })
            }
            (Self::PutNew(_), Some(_))
            | (Self::Replace(_) | Self::Take | Self::Touch { .. }, None) => refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{Hlc, Incarnation, NodeId, NodeName, WallTime};

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_start(Duration::from_millis(ms))
    }

    fn version(ms: u64) -> HlcTimestamp {
        let node = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(1));
        Hlc::new(&node).now(WallTime::from_millis(ms)).unwrap()
    }

    fn added(existing: Option<&Entry>, by: i64, now: Instant) -> (Option<Entry>, Answer) {
        let add = Change::Add { by, ttl_ms: Some(100), stale_ms: 0 };
        add.decide(existing, version(9), now)
    }

    #[test]
    fn an_addition_begins_at_nothing_and_keeps_the_end_that_was_set() {
        let (first, answer) = added(None, 5, at(0));
        assert_eq!((answer.done, answer.value), (true, Some("5".into())));
        let (second, answer) = added(first.as_ref(), -7, at(60));
        assert_eq!(answer.value.unwrap(), "-2");
        assert_eq!(second.as_ref().unwrap().stale_at, Some(at(100)));
        let (third, answer) = added(second.as_ref(), 1, at(100));
        assert_eq!(answer.value.unwrap(), "1", "what has ended counts as nothing");
        assert_eq!(third.unwrap().stale_at, Some(at(200)));
    }

    #[test]
    fn what_is_no_number_and_what_overflows_stays_as_it_is() {
        for (there, by) in [("apples", 1), ("9223372036854775807", 1), ("", 1), ("1.5", 1)] {
            let held = Held::Value(Bytes::from(there));
            let entry = Entry::new(version(1), held, at(0), Life::default());
            let (next, answer) = added(Some(&entry), by, at(1));
            assert_eq!(next, None);
            assert_eq!((answer.done, answer.value), (false, Some(Bytes::from(there))));
        }
    }
}
