//! The restart and shutdown policies of a supervisor.

use std::time::Duration;

/// Which siblings are restarted when a child fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// Only the failed child is restarted.
    OneForOne,
    /// All other children are stopped in reverse start order. Then all are restarted in order.
    OneForAll,
    /// The children started after the failed one are stopped in reverse order. Then the failed
    /// child and those children are restarted in order.
    RestForOne,
    /// Only the failed child is restarted. Children are unordered: they are added and removed at
    /// run time and are shut down concurrently. A child that exits and will not be restarted is
    /// removed.
    Dynamic,
}

/// Whether a child is restarted when it exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// The child is always restarted.
    Permanent,
    /// The child is restarted only after an abnormal exit.
    Transient,
    /// The child is never restarted, and is removed when it exits.
    Temporary,
}

/// How a supervisor stops a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// The child has this long to handle its queued messages and terminate. Then it is killed.
    Within(Duration),
    /// The child has no time limit. Intended for supervisors, whose children have their own limits.
    Unbounded,
    /// The child is killed immediately.
    Kill,
}

/// The maximum restart rate. A supervisor that exceeds it fails, so that its parent can restart the
/// whole subtree.
///
/// # Source
/// Erlang/OTP `supervisor`. OTP's default is 1 in 5 s; ours is Elixir's 3 in 5 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Intensity {
    /// The number of restarts allowed within the window.
    pub restarts_max: u32,
    /// The length of the sliding window.
    pub within: Duration,
}

impl Default for Intensity {
    fn default() -> Self {
        Self { restarts_max: 3, within: Duration::from_secs(5) }
    }
}

/// Exponential backoff for restarts. The delay starts at `first` and doubles with each consecutive
/// failure, up to `most`. It resets after a child has run for longer than `most`.
///
/// The intensity window keeps sliding during the delay, so with `first` = 2 s one child never
/// exceeds the default intensity. There is no jitter, because local restarts share nothing with
/// other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The wait after the first failure.
    pub first: Duration,
    /// The longest wait.
    pub most: Duration,
}

impl Backoff {
    /// Returns the delay after `failures` consecutive failures. Zero is treated as one.
    #[must_use]
    pub fn after(&self, failures: u32) -> Duration {
        purlin_core::backoff::Backoff::new(self.first, self.most).after(failures)
    }
}
