//! Converts between the bodies and the node's own types.

use purlin_supervisor::{
    ChildInfo, ChildStatus, StopOutcome, events::RecordedEvent, placement::Move,
};

use super::{ChildEvent, ChildReport, MoveReport};
use crate::programs::StoppedReport;

impl StoppedReport {
    /// Builds the report for a stop. `child` is the child's record from before the stop.
    #[must_use]
    pub fn of(child: Option<&ChildInfo>, stopped: StopOutcome) -> Self {
        let reason = (stopped != StopOutcome::Ended).then(|| {
            match child.and_then(ChildInfo::node) {
                Some(node) => format!(
                    "{} did not confirm the exit; the child stops within its grace period, or when that node is reachable again",
                    node.name
                ),
                None => "a node that may be running the child did not respond".to_owned(),
            }
        });
        Self { ended: stopped == StopOutcome::Ended, reason }
    }
}

impl ChildReport {
    /// Describes a child in its current status.
    #[must_use]
    pub fn of(child: &ChildInfo, status: &ChildStatus) -> Self {
        Self {
            id: child.id.to_string(),
            kind: child.kind.to_string(),
            state: status.as_str().to_owned(),
            reason: reason(status),
            starts_in_ms: starts_in_ms(status),
            node: child.node().map(|node| node.name.to_string()),
            pid: child.pid().map(|pid| pid.to_string()),
            fence: child.fence().0,
            restarts: u64::from(child.restarts()),
            cause: child.cause().map(ToString::to_string),
        }
    }
}

/// Returns a human-readable reason if the child is not running.
pub(crate) fn reason(status: &ChildStatus) -> Option<String> {
    (!status.is_running()).then(|| status.to_string())
}

pub(crate) fn starts_in_ms(status: &ChildStatus) -> Option<u64> {
    let after = status.next_start()?;
    Some(u64::try_from(after.as_millis()).unwrap_or(u64::MAX))
}

impl From<&Move> for MoveReport {
    fn from(it: &Move) -> Self {
        let (from, to) = (it.from.name.to_string(), it.to.name.to_string());
        Self { id: it.id.clone(), from, to, why: it.why.to_string() }
    }
}

impl From<&RecordedEvent> for ChildEvent {
    fn from(happened: &RecordedEvent) -> Self {
        let event = &happened.event;
        Self {
            revision: happened.revision,
            at_ms: happened.at.as_millis(),
            id: event.id.to_string(),
            what: event.what.as_str().to_owned(),
            node: event.node.as_ref().map(|node| node.name.to_string()),
            fence: event.fence.0,
            cause: event.why(),
        }
    }
}
