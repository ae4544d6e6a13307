//! Reconnect delays: exponential backoff with full jitter. No I/O.

use std::time::Duration;

use purlin_core::backoff::Backoff;

/// How a lost connection is dialled again.
///
/// The delay before attempt *n* is drawn uniformly between zero and `first` · 2ⁿ, capped at `max`,
/// so that nodes that lost the same peer do not all reconnect at the same time.
///
/// # Source
/// "Full jitter" of the AWS Architecture Blog (2015), which measured it to cost the least work.
#[derive(Debug, Clone, Copy)]
pub struct Reconnect {
    /// Upper bound of the first delay. Default 50 ms (not measured).
    pub first: Duration,
    /// Upper bound of every later delay. Default 2 s, so a healed partition is detected within 2 s.
    pub max: Duration,
    /// How long a TCP connect and the handshake may take together. Default 3 s.
    pub connect_within: Duration,
}

impl Default for Reconnect {
    fn default() -> Self {
        Self {
            first: Duration::from_millis(50),
            max: Duration::from_secs(2),
            connect_within: Duration::from_secs(3),
        }
    }
}

impl Reconnect {
    /// Returns the upper bounds of the delays.
    pub(crate) fn backoff(&self) -> Backoff {
        // Zero never doubles, so an unreachable peer would be dialled in a busy loop.
        Backoff::new(self.first.max(Duration::from_nanos(1)), self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_the_maximum_even_from_zero() {
        for first in [Duration::ZERO, Reconnect::default().first] {
            let reconnect = Reconnect { first, ..Reconnect::default() };
            assert_eq!(reconnect.backoff().after(32), reconnect.max);
        }
    }
}
