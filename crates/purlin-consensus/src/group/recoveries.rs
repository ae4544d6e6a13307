//! Refuses the requests that were made without knowledge of a recovery.
//!
//! A node remembers sessions, ids of tables and states of aggregates. A recovery can lose them, and give their
//! numbers to others. A node that is frozen or partitioned misses the announcement, so each request names the last
//! recovery that its sender knew. A member that knows a later one refuses the request, and names that one.
//!
//! | refused request | result |
//! |---|---|
//! | a read | repeated |
//! | a command of a node that started after the recovery | repeated |
//! | any other command | fails, because it may depend on lost writes |
//!
//! The reverse also happens: lost voters return with their old majority, and reach no recovered log. So a request
//! also names the epoch that the catalogue records for its group, and an older log refuses it.
//!
//! A lost node may also have ended a group that has been recovered since, or be about to end a shard whose
//! removal was lost. Neither its notification nor its request has an effect.
//!
//! A recovery is identified by the Unix time of its announcement in milliseconds. 0 stands for none.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use purlin_net::rpc::{CallError, Rejection};

use super::{GroupState, Role};
use crate::{
    Raft,
    engine::{Engine, recovery::Epoch},
    hosted::Request,
};

/// The text of a refusal, before the recovery. Nodes parse it, so it must not change.
const REFUSAL: &str = "the request was made before the recovery at ";

/// What one node knows of the cluster's recoveries. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Recoveries {
    pub(crate) last: Arc<AtomicU64>,
    /// The Unix time of this node's start, in milliseconds.
    started_at: u64,
}

/// A recovery that cannot have changed a group, because this node led its majority at the announcement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unaffected {
    recovery: u64,
    /// The recovery that the group required until then.
    required: u64,
}

impl Recoveries {
    pub(crate) fn new(started_at: u64) -> Self {
        Self { last: Arc::default(), started_at }
    }

    pub(crate) fn last(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }

    pub(crate) fn learn(&self, recovery: u64) {
        self.last.fetch_max(recovery, Ordering::Relaxed);
    }

    /// Returns the recovery to name in a command that was made with knowledge of `known`. A node remembers
    /// nothing that was lost before its start.
    pub(super) fn of_command(&self, known: u64) -> u64 {
        known.max(self.last().min(self.started_at))
    }
}

/// Returns the recovery for which a member has refused a request.
pub(super) fn refused_for(error: &CallError) -> Option<u64> {
    let CallError::Rejected { text, .. } = error else { return None };
    text.strip_prefix(REFUSAL)?.parse().ok()
}

impl GroupState {
    /// Returns the recovery that a command to this member must know.
    pub(super) fn required_recovery(&self) -> u64 {
        match self.recoveries.last() {
            0 => 0,
            last => self
                .unaffected
                .lock()
                .filter(|it| it.recovery == last)
                .map_or(last, |it| it.required),
        }
    }

    /// Refuses another node's request that was made with knowledge of `known`, if that is outdated. A read
    /// is never exempt, because it is repeated, and so informs its sender.
    pub(crate) fn check_recovery(&self, known: u64, is_command: bool) -> Result<(), Rejection> {
        match if is_command { self.required_recovery() } else { self.recoveries.last() } {
            required if known < required => Err(Rejection::new(format!("{REFUSAL}{required}"))),
            _ => Ok(()),
        }
    }

    /// Returns the number of this group's epoch in this node's catalogue.
    pub(super) fn recorded_epoch(&self) -> u32 {
        self.registrar.get().map_or(0, |it| it.recorded_epoch(&self.name))
    }

    /// Whether the log of `engine` has missed a recovery, according to this node's catalogue. Such a log is not
    /// excluded, because it may be the last copy.
    pub(crate) fn is_replaced(&self, engine: &Engine) -> bool {
        self.recoveries.last() > 0 && engine.is_before(self.recorded_epoch())
    }

    /// Whether the group has continued without the logs of `epoch`.
    pub(crate) fn has_outlived(&self, epoch: Epoch) -> bool {
        match self.engine().map(|it| it.epoch()).filter(|own| own.number > 0) {
            Some(own) => epoch != own && epoch.number <= own.number,
            None => epoch.number < self.recorded_epoch(),
        }
    }

    pub(super) fn recovery_of_main(&self) -> u64 {
        self.registrar.get().map_or(0, |it| it.recovery_of_main())
    }

    /// Whether `command` ends a shard, and its sender knows `main` only up to the earlier recovery `known`. The
    /// sender then follows a lost table, which may lack a shard that is in use.
    pub(crate) fn is_outdated_end(&self, known: u64, command: &[u8]) -> bool {
        self.recoveries.last() > 0
            && self.name.starts_with(Raft::PLACED_PREFIX)
            && Request::End.encode() == command
            && known < self.recovery_of_main()
    }

    /// Lets the commands of a working group continue through the coming `recovery` of other groups.
    pub(crate) fn exempt_if_leading(&self, recovery: u64) {
        if self.engine().is_some_and(|it| it.status().role == Role::Leader) {
            let required = self.required_recovery();
            *self.unaffected.lock() = Some(Unaffected { recovery, required });
        }
    }

    /// Reverts [`GroupState::exempt_if_leading`], because the log is recovered or replaced.
    pub(crate) fn end_exemption(&self) {
        *self.unaffected.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_counts_as_aware_only_of_the_recoveries_before_its_node_started() {
        let recoveries = Recoveries::new(50);
        let named = [0, 40, 60].map(|recovery| {
            recoveries.learn(recovery);
            recoveries.of_command(0)
        });
        assert_eq!((named, recoveries.of_command(60)), ([0, 40, 50], 60));
    }
}
