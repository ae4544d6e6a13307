//! What the node asks of a running capability.

use std::time::Duration;

use crate::{Alarm, Backup, Facts, Host};

/// A running [`Capability`](crate::Capability). The node owns it, and drops it when it is dropped.
///
/// No method has a default, so each is a decision. A service that omits its backup does not compile:
///
/// ```compile_fail,E0046
/// # use purlin_host::*;
/// struct Notes;
///
/// impl Service for Notes {
///     async fn stop(&self, _: &Host, _: StopPhase) {}
///     async fn may_drain(&self, _: &Host) -> Result<(), Objection> { Ok(()) }
///     async fn alarms(&self, _: &Host) -> Vec<Alarm> { Vec::new() }
///     async fn facts(&self, _: &Host, _: &mut Facts) {}
///     async fn refresh_metrics(&self, _: &Host) {}
/// }
/// ```
///
/// The futures of all methods except `stop` are dropped when their time limit ends.
pub trait Service: Send + Sync + 'static {
    /// Runs once in each phase of a stop. Within a phase, services stop in the reverse order of
    /// their start. The node waits for the future, so it must have a time limit of its own. A second
    /// shutdown repeats the phases.
    ///
    /// To hand off state during a drain, register a `DrainHook` with the cluster.
    fn stop(&self, host: &Host, phase: StopPhase) -> impl Future<Output = ()> + Send;

    /// Decides whether an operator's drain may begin. A forced drain and a signal do not ask.
    ///
    /// # Errors
    /// The reason against the drain. No answer within 5 s counts as an objection.
    fn may_drain(&self, host: &Host) -> impl Future<Output = Result<(), Objection>> + Send;

    /// Returns this service's part of a backup, or the reason why it has none.
    fn backup(&self) -> Backup<'_>;

    /// Returns the current problems. No answer within 700 ms is itself an alarm.
    fn alarms(&self, host: &Host) -> impl Future<Output = Vec<Alarm>> + Send;

    /// Adds what a review needs to know. The collecting node waits 2 s for all facts of a member,
    /// and 5 s for each service of its own.
    fn facts(&self, host: &Host, facts: &mut Facts) -> impl Future<Output = ()> + Send;

    /// Updates the gauges that are computed on demand. A scrape waits at most 500 ms for it.
    fn refresh_metrics(&self, host: &Host) -> impl Future<Output = ()> + Send;
}

/// A phase of a node's stop, in order. Most services act only in [`StopPhase::Services`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopPhase {
    /// The node shuts down without a drain, and is still a member. Accepted work may take this long.
    /// A drain skips this phase.
    Leaving(Duration),
    /// The node has left. Wake the processes that wait for this service.
    Left,
    /// The processes are stopping.
    Processes,
    /// The processes have stopped. The network and the data dir are still open.
    Services,
    /// The network is closed. This is the last chance to write to the data dir.
    Storage,
}

/// Why a node must not be drained now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
#[non_exhaustive]
pub struct Objection {
    /// A stable word in snake case. It becomes the code of the HTTP problem.
    pub code: &'static str,
    /// The cause and the remedy, in one sentence.
    pub text: String,
}

impl Objection {
    /// Creates an objection from its code and its text.
    #[must_use]
    pub fn new(code: &'static str, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }
}
