//! The delay that a server asks for.

use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderMap, HeaderName, header};
use purlin_core::WallTime;

const RETRY_AFTER_MAX_S: u64 = 86_400;

/// Reads `Retry-After`, which is a number of seconds or a date. The result is from a second to a day.
#[must_use]
pub fn retry_after(headers: &HeaderMap, now: WallTime) -> Option<Duration> {
    let text = |name: HeaderName| headers.get(name)?.to_str().ok();
    let unix_seconds = |text: &str| {
        Some(httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
    };
    // The server's own date is the better base, because its clock may differ from this node's.
    let now = text(header::DATE).and_then(unix_seconds).unwrap_or_else(|| now.as_millis() / 1_000);
    let value = text(header::RETRY_AFTER)?;
    let seconds = value.parse().ok().or_else(|| Some(unix_seconds(value)?.saturating_sub(now)))?;
    Some(Duration::from_secs(seconds.clamp(1, RETRY_AFTER_MAX_S)))
}
