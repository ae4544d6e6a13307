//! The stored form of idempotency keys, and the time for which a sink keeps them.

use std::{fmt, time::Duration};

use purlin_core::text::{hex, parse_duration};
use ring::digest::{SHA256, digest};
use serde::Deserialize;

/// A longer key is stored as its hash. The id of an event has at most 255 bytes.
const READABLE_BYTES_MAX: usize = 200;
const HOUR: u64 = 3_600;

/// Returns a short printable text for `key`. The result is stored, so it must never change.
pub(super) fn stored(key: String) -> String {
    let is_readable =
        key.len() <= READABLE_BYTES_MAX && key.bytes().all(|it| it.is_ascii_graphic());
    if is_readable { key } else { hex(digest(&SHA256, key.as_bytes()).as_ref()) }
}

/// How long a sink recognises a repeated message.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Remember(pub(super) Duration);

impl Remember {
    pub(super) fn check(self) -> Result<(), String> {
        let is_valid = (1..=365 * 24 * HOUR).contains(&self.0.as_secs());
        is_valid
            .then_some(())
            .ok_or_else(|| format!("remember must be from 1s to 365d, not {self}"))
    }
}

impl Default for Remember {
    fn default() -> Self {
        Self(Duration::from_secs(24 * HOUR))
    }
}

impl TryFrom<String> for Remember {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let invalid = || format!("remember must be a duration such as \"24h\", not {text:?}");
        parse_duration(&text).map(Self).ok_or_else(invalid)
    }
}

impl fmt::Display for Remember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_secs() {
            seconds if seconds > 0 && seconds % HOUR == 0 => write!(f, "{}h", seconds / HOUR),
            _ => write!(f, "{:?}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_of_keys_is_unchanged() {
        assert_eq!(stored("bill/events/orders:7".to_owned()), "bill/events/orders:7");
        let hash = "01ba4719c80b6fe911b091a7c05124b64eeece964e09c058ef8f9805daca546b";
        assert_eq!(stored("\n".to_owned()), hash);
        assert_eq!(stored("x".repeat(201)).len(), 64);
    }
}
