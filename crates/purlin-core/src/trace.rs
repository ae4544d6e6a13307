//! The trace context that is propagated with every call (W3C Trace Context, level 1).

use std::{fmt, str::FromStr};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

/// The only flag that level 1 defines: the caller records this trace. Other flags must not be
/// propagated.
const SAMPLED: u8 = 1;

/// A W3C `traceparent`: which trace a call belongs to and which span caused it.
///
/// Purlin propagates it unchanged from caller to callee. Creating spans is left to the tracing
/// library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceContext {
    /// The trace: 16 bytes, not all zero.
    pub trace_id: [u8; 16],
    /// The calling span: 8 bytes, not all zero.
    pub parent_id: [u8; 8],
    /// Bit 0: the caller records this trace. Other bits are not written to a `traceparent`.
    pub flags: u8,
}

/// The text is not a valid `traceparent` header. The call proceeds without a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a traceparent: expected `00-<32 hex>-<16 hex>-<2 hex>` with ids that are not all zero"
)]
pub struct TraceContextError;

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = &HEXLOWER;
        let trace_id = digits.encode_display(&self.trace_id);
        let parent_id = digits.encode_display(&self.parent_id);
        write!(f, "00-{trace_id}-{parent_id}-{:02x}", self.flags & SAMPLED)
    }
}

fn hex<const N: usize>(text: &str) -> Result<[u8; N], TraceContextError> {
    let mut bytes = [0; N];
    let is_valid = text.len() == 2 * N && HEXLOWER.decode_mut(text.as_bytes(), &mut bytes).is_ok();
    is_valid.then_some(bytes).ok_or(TraceContextError)
}

impl FromStr for TraceContext {
    type Err = TraceContextError;

    fn from_str(text: &str) -> Result<Self, TraceContextError> {
        let mut parts = text.split('-');
        let mut next = || parts.next().ok_or(TraceContextError);
        let [version] = hex::<1>(next()?)?;
        let context = Self {
            trace_id: hex(next()?)?,
            parent_id: hex(next()?)?,
            flags: hex::<1>(next()?)?[0] & SAMPLED,
        };
        // Later versions may append fields; version 255 is forbidden, and 0 has exactly four.
        let tail = parts.next();
        let known = version != 0xff && (version != 0 || tail.is_none());
        let ids = context.trace_id != [0; 16] && context.parent_id != [0; 8];
        if known && ids { Ok(context) } else { Err(TraceContextError) }
    }
}

/// A W3C `tracestate`: vendor-specific data that accompanies the `traceparent`. It is propagated
/// unchanged, and only together with the [`TraceContext`] that it arrived with.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TraceState(String);

/// The text is not a valid `tracestate` header. The receiver drops it and keeps the `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a tracestate: expected at most 32 distinct `key=value` entries, separated by commas")]
pub struct TraceStateError;

impl TraceState {
    /// The maximum length in bytes. A longer header is truncated as the specification says: entries
    /// above 128 bytes are dropped first, then entries from the end.
    pub const BYTES_MAX: usize = 512;
    const ENTRIES_MAX: usize = 32;
    const LONG_ENTRY_BYTES: usize = 128;

    /// The header's value.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TraceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for TraceState {
    type Err = TraceStateError;

    fn from_str(text: &str) -> Result<Self, TraceStateError> {
        let entries = text.split(',').map(|entry| entry.trim_matches([' ', '\t']));
        let mut entries: Vec<&str> = entries.filter(|entry| !entry.is_empty()).collect();
        if entries.is_empty() || entries.len() > Self::ENTRIES_MAX {
            return Err(TraceStateError);
        }
        let mut keys = Vec::with_capacity(entries.len());
        for entry in &entries {
            let (key, value) = entry.split_once('=').ok_or(TraceStateError)?;
            if !is_key(key) || !is_value(value) || keys.contains(&key) {
                return Err(TraceStateError);
            }
            keys.push(key);
        }
        while entries.iter().map(|entry| entry.len() + 1).sum::<usize>() > Self::BYTES_MAX + 1 {
            let long = entries.iter().rposition(|entry| entry.len() > Self::LONG_ENTRY_BYTES);
            entries.remove(long.unwrap_or(entries.len() - 1));
        }
        if entries.is_empty() { Err(TraceStateError) } else { Ok(Self(entries.join(","))) }
    }
}

fn is_key(key: &str) -> bool {
    let is_allowed =
        |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/' | b'@');
    (1..=256).contains(&key.len())
        && !key.starts_with(['_', '-', '*', '/', '@'])
        && key.bytes().all(is_allowed)
}

fn is_value(value: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b' '..=b'~') && byte != b',' && byte != b'=';
    (1..=256).contains(&value.len()) && value.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const EXAMPLE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn the_example_of_the_specification_round_trips() {
        assert_eq!(EXAMPLE.parse::<TraceContext>().unwrap().to_string(), EXAMPLE);
    }

    #[test]
    fn flags_undefined_in_level_1_are_not_propagated() {
        let unknown = EXAMPLE.replace("-01", "-ff");
        assert_eq!(unknown.parse::<TraceContext>().unwrap().to_string(), EXAMPLE);
        let context = TraceContext { flags: 0xfe, ..EXAMPLE.parse().unwrap() };
        assert_eq!(context.to_string(), EXAMPLE.replace("-01", "-00"));
    }

    #[test]
    fn a_tracestate_is_kept_as_it_is_or_refused() {
        let kept = "congo=t61rcWkgMzE,rojo=00f067aa0ba902b7,fw529a3039@dt=FfffffffffFfff";
        assert_eq!(kept.parse::<TraceState>().unwrap().as_str(), kept);
        assert_eq!(" a=1 ,\t, b=2,".parse::<TraceState>().unwrap().as_str(), "a=1,b=2");
        let many: Vec<String> = (0..33).map(|n| format!("k{n}=v")).collect();
        for bad in
            ["", " , ", "a", "a=", "=1", "A=1", "a=1,a=2", "a=b=c", "a=\u{fc}", &many.join(",")]
        {
            assert_eq!(bad.parse::<TraceState>(), Err(TraceStateError), "{bad}");
        }
    }

    #[test]
    fn a_long_tracestate_drops_long_entries_before_trailing_ones() {
        let long = format!("long={}", "x".repeat(200));
        let short: Vec<String> = (0..10).map(|n| format!("k{n}={}", "v".repeat(60))).collect();
        let text = format!("{},{long},{}", short[0], short[1..].join(","));
        let kept = text.parse::<TraceState>().unwrap();
        assert_eq!(kept.as_str(), short[..8].join(","));
        assert!(kept.as_str().len() <= TraceState::BYTES_MAX);
    }

    #[test]
    fn malformed_contexts_are_refused() {
        for bad in [
            "",
            "00",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-extra",
        ] {
            assert_eq!(bad.parse::<TraceContext>(), Err(TraceContextError), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_a_context_or_refused(text in ".{0,80}") {
            if let Ok(context) = text.parse::<TraceContext>() {
                prop_assert_eq!(context.to_string().parse(), Ok(context));
            }
        }
    }
}
