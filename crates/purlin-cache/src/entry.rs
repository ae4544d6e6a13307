//! Cache entries and the conditional changes that apply to them. Does no I/O.

use std::time::Duration;

use bytes::Bytes;
use purlin_core::{HlcTimestamp, Instant};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
#[allow(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::{Answer, Held, Life};

/// How long the tombstone of a removed key is kept, unless it is evicted. It orders the removal among
/// the other writes to its key.
pub const REMOVED_FOR: Duration = Duration::from_secs(300);

/// The contents of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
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
    pub held: Content,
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
pub struct Lifetime {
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
    held: Content,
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
            Content::Value(value) => value.len(),
            Content::Absent | Content::Removed => 0,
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
    /// Creates an entry whose lifetime `lifetime` starts at `now`.
    #[must_use]
    pub fn new(version: HlcTimestamp, held: Content, now: Instant, lifetime: Lifetime) -> Self {
        let stale_at = lifetime.ttl.map(|ttl| now + ttl);
        let ends_at = stale_at.map(|at| at + lifetime.stale_for);
        Self { version, held, known_at: now, stale_at, ends_at }
    }

    /// Creates a tombstone.
    #[must_use]
    pub fn removed(version: HlcTimestamp, now: Instant) -> Self {
        let lifetime = Lifetime { ttl: Some(REMOVED_FOR), stale_for: Duration::ZERO };
        Self::new(version, Content::Removed, now, lifetime)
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
            Content::Value(value) => Some(value),
            Content::Absent | Content::Removed => None,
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

/// Returns the version of an entry whose TTL was changed. It is later than `version`, but earlier
/// than any other write or removal after it, because the value is no newer.
pub(crate) fn touched(version: HlcTimestamp) -> HlcTimestamp {
    HlcTimestamp::from_bytes(as_number(version).saturating_add(1).to_be_bytes())
}

/// Whether `version` is `written`, or the result of applying [`touched`] to it.
pub(crate) fn is_same_value(written: HlcTimestamp, version: HlcTimestamp) -> bool {
    as_number(version).checked_sub(as_number(written)).is_some_and(|touches| touches < 1 << 32)
}

fn as_number(version: HlcTimestamp) -> u128 {
    u128::from_be_bytes(version.to_bytes())
}

/// Parses a value as a decimal number.
#[must_use]
pub fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// The result of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeResult {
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
    ) -> (Option<Entry>, ChangeResult) {
        let present = existing.filter(|entry| entry.has_fresh_value(now));
        let done = ChangeResult { done: true, value: None };
        let refused = (None, ChangeResult { done: false, value: None });
        let lifetime = |ttl_ms: Option<u64>, stale_ms| Lifetime {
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
                (Some(Entry::removed(version, now)), ChangeResult { done: true, value })
            }
            (&Self::Touch { ttl_ms, stale_ms }, Some(entry)) => {
                let lifetime = lifetime(ttl_ms, stale_ms);
                let touched = Entry::new(version, entry.held.clone(), now, lifetime);
                (Some(Entry { known_at: entry.known_at, ..touched }), done)
            }
            (&Self::Add { by, ttl_ms, stale_ms }, present) => {
                let stored = present.and_then(Entry::value);
                let before = stored.map_or(Some(0), |value| number(value));
                let Some(sum) = before.and_then(|before| before.checked_add(by)) else {
                    return (None, ChangeResult { done: false, value: stored.cloned() });
                };
                let value = Bytes::from(sum.to_string());
                let held = Content::Value(value.clone());
                let counted = match present {
                    // An increment does not extend the TTL.
                    Some(entry) => Entry { version, held, ..entry.clone() },
                    None => Entry::new(version, held, now, lifetime(ttl_ms, stale_ms)),
                };
                (Some(counted), ChangeResult { done: true, value: Some(value) })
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

    fn added(existing: Option<&Entry>, by: i64, now: Instant) -> (Option<Entry>, ChangeResult) {
        let add = Change::Add { by, ttl_ms: Some(100), stale_ms: 0 };
        add.decide(existing, version(9), now)
    }

    #[test]
    fn an_increment_keeps_the_existing_ttl() {
        let (first, result) = added(None, 5, at(0));
        assert_eq!((result.done, result.value), (true, Some("5".into())));
        let (second, result) = added(first.as_ref(), -7, at(60));
        assert_eq!(result.value.unwrap(), "-2");
        assert_eq!(second.as_ref().unwrap().stale_at, Some(at(100)));
        let (third, result) = added(second.as_ref(), 1, at(100));
        assert_eq!(result.value.unwrap(), "1", "an expired value counts as 0");
        assert_eq!(third.unwrap().stale_at, Some(at(200)));
    }

    #[test]
    fn a_failed_increment_leaves_the_value_unchanged() {
        for (stored, by) in [("apples", 1), ("9223372036854775807", 1), ("", 1), ("1.5", 1)] {
            let held = Content::Value(Bytes::from(stored));
            let entry = Entry::new(version(1), held, at(0), Lifetime::default());
            let (next, result) = added(Some(&entry), by, at(1));
            assert_eq!(next, None);
            assert_eq!((result.done, result.value), (false, Some(Bytes::from(stored))));
        }
    }
}
