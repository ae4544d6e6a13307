//! The wire elements that calls to methods and calls to processes have in common.
//!
//! ```text
//! request | 1 | flags | call (8) | target | remaining ms (4) | [trace (25)] | body
//! cast    | 2 | flags | target | [trace (25)] | body
//! reply   | 3 | call (8) | body
//! failure | 4 | call (8) | details
//! ```
//!
//! Each service defines its own `target`, failure details and message types above 4.

use purlin_core::TraceContext;

/// The first byte of a request that expects a reply.
pub const REQUEST: u8 = 1;
/// The first byte of a one-way request.
pub const CAST: u8 = 2;
/// The first byte of a reply.
pub const REPLY: u8 = 3;
/// The first byte of a failure.
pub const FAILURE: u8 = 4;

const FLAG_TRACE: u8 = 1;

/// Splits a little-endian `u64` off `bytes`.
#[inline]
#[must_use]
pub fn number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_le_bytes(*number), rest))
}

/// The flags byte of a request or cast.
#[inline]
#[must_use]
pub fn flags(trace: Option<&TraceContext>) -> u8 {
    if trace.is_some() { FLAG_TRACE } else { 0 }
}

/// Writes the trace context, if there is one.
#[inline]
pub fn put_trace(put: &mut impl FnMut(&[u8]), trace: Option<&TraceContext>) {
    if let Some(trace) = trace {
        put(&trace.trace_id);
        put(&trace.parent_id);
        put(&[trace.flags]);
    }
}

/// Splits the trace context off `bytes`, if `flags` announces one.
///
/// Flags this release does not know are ignored, so that a later one may add some.
#[inline]
#[must_use]
pub fn trace(flags: u8, bytes: &[u8]) -> Option<(Option<TraceContext>, &[u8])> {
    if flags & FLAG_TRACE == 0 {
        return Some((None, bytes));
    }
    let (trace_id, bytes) = bytes.split_first_chunk()?;
    let (parent_id, bytes) = bytes.split_first_chunk()?;
    let (&flags, bytes) = bytes.split_first()?;
    Some((Some(TraceContext { trace_id: *trace_id, parent_id: *parent_id, flags }), bytes))
}
