//! The syntax of durations.
//!
//! `purlin-macros` compiles this file through a symbolic link, so it may use only `std`. A
//! dependency on `purlin-core` would build that crate and its dependencies twice.

use std::time::Duration;

/// Parses whole numbers with the units `d` (24 hours), `h`, `m`, `s` and `ms`, in that order, such
/// as `250ms` or `1h30m`.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, u64); 5] = [("d", 86_400), ("h", 3600), ("m", 60), ("s", 1), ("ms", 0)];
    let (mut units, mut rest, mut total) = (UNITS.iter(), text, Duration::ZERO);
    loop {
        let (digits, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let (unit, tail) =
            tail.split_at(tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len()));
        let number: u64 = digits.parse().ok()?;
        // The search skips the larger units, so `30m1h` and `1m1m` are refused as typos.
        total = total.checked_add(match units.find(|(name, _)| *name == unit.trim())? {
            ("ms", _) => Duration::from_millis(number),
            (_, seconds) => Duration::from_secs(number.checked_mul(*seconds)?),
        })?;
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}
