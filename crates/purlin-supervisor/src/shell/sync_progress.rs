//! Tracks whether the records of all members have arrived. Until then, a missing record may only be
//! in transit.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Epoch, Instant, NodeId};
use purlin_net::policy::{Action, BuiltIn};
use purlin_replica::ReplicaSet;

use super::Service;
use crate::{core::Input, record::RecordKey};

/// How long to wait for a member's records before proceeding without them. The member may be
/// reachable from other nodes but not from this one.
const RECORDS_WITHIN: Duration = Duration::from_secs(10);

/// Whether all members' records have arrived, and since when each missing member has been awaited.
#[derive(Default)]
pub(super) struct SyncProgress {
    /// The value last passed to the supervisors.
    pub(super) is_complete: bool,
    /// The epoch of the view for which this was computed.
    of: Epoch,
    present: BTreeSet<NodeId>,
    since: BTreeMap<NodeId, Instant>,
}

impl Service {
    /// Checks whether all members' records have arrived, and notifies the supervisors of a change.
    /// `is_applied` is whether all received records have been applied.
    pub(super) fn check_records_complete(&self, is_applied: bool) {
        let now = self.clock.now();
        let view = self.cluster.view();
        {
            let sync_progress = self.sync_progress.lock();
            if sync_progress.is_complete && sync_progress.of == view.epoch {
                return;
            }
        }
        let present = view.alive().filter(|member| member.id != self.me);
        let present: BTreeSet<NodeId> = present.map(|member| member.id.clone()).collect();
        let shares_records = |node: &&NodeId| {
            self.rpc.rpc().authorizer().allows(&node.name, Action::Use(BuiltIn::Programs))
        };
        let missing =
            self.records.missing_from(present.iter().filter(shares_records).cloned().collect());
        let complete = {
            let mut sync_progress = self.sync_progress.lock();
            let since = |node: &NodeId| sync_progress.since.get(node).copied().unwrap_or(now);
            let missing: BTreeMap<NodeId, Instant> =
                missing.iter().map(|node| (node.clone(), since(node))).collect();
            let is_discovered = now >= self.discovery_until || !present.is_empty();
            // A departing member adds no records, so completeness still holds.
            let is_applied = is_applied
                || sync_progress.is_complete && present.is_subset(&sync_progress.present);
            let have_arrived = missing.values().all(|since| *since + RECORDS_WITHIN <= now);
            let complete = is_discovered && is_applied && have_arrived;
            sync_progress.since = missing;
            sync_progress.present = present;
            sync_progress.of = view.epoch;
            if std::mem::replace(&mut sync_progress.is_complete, complete) == complete {
                return;
            }
            complete
        };
        for shell in self.all() {
            shell.step(self, Input::RecordsComplete(complete));
        }
    }
}

/// Whether the records stored by an earlier incarnation list any other host.
pub(super) fn lists_other_hosts(records: &ReplicaSet, me: &NodeId) -> bool {
    records.entries(RecordKey::HOSTS).any(|(key, _)| match RecordKey::from_bytes(&key) {
        Some(RecordKey::Host(_, node)) => node.name != me.name,
        _ => false,
    })
}
