//! Tracks whether the records of all members have arrived. Until then, a missing record may only be
//! in transit.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Epoch, Instant, NodeId};
use purlin_replica::ReplicaSet;

use super::Hub;
use crate::record::RecordKey;

/// How long to wait for a member's records before proceeding without them. The member may be
/// reachable from other nodes but not from this one.
const RECORDS_WITHIN: Duration = Duration::from_secs(10);

/// Whether all members' records have arrived, and since when each missing member has been awaited.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The value last passed to the supervisors.
    pub(super) is_complete: bool,
    /// The epoch of the view for which this was computed.
    of: Epoch,
    present: BTreeSet<NodeId>,
    since: BTreeMap<NodeId, Instant>,
}

impl Hub {
    /// Checks whether all members' records have arrived, and notifies the supervisors of a change.
    /// `is_taken_in` is whether all received records have been applied.
    pub(super) fn look_for_records(&self, is_taken_in: bool) {
        let now = self.clock.now();
        let view = self.cluster.view();
        {
            let arrivals = self.arrivals.lock();
            if arrivals.is_complete && arrivals.of == view.epoch {
                return;
            }
        }
        let lag = self.records.status().lag;
        let has_come =
            |node: &NodeId| lag.iter().any(|peer| peer.node == *node && peer.caught_up.is_some());
        let complete = {
            let mut arrivals = self.arrivals.lock();
            let present = view.alive().filter(|member| member.id != self.me);
            let present: BTreeSet<NodeId> = present.map(|member| member.id.clone()).collect();
            let missing: BTreeMap<NodeId, Instant> = present
                .iter()
                .filter(|node| !has_come(node))
                .map(|node| (node.clone(), arrivals.since.get(node).copied().unwrap_or(now)))
                .collect();
            let is_met = now >= self.alone_until || !present.is_empty();
            // A departing member adds no records, so completeness still holds.
            let is_taken_in =
                is_taken_in || arrivals.is_complete && present.is_subset(&arrivals.present);
            let is_here = missing.values().all(|since| *since + RECORDS_WITHIN <= now);
            let complete = is_met && is_taken_in && is_here;
            arrivals.since = missing;
            arrivals.present = present;
            arrivals.of = view.epoch;
            if std::mem::replace(&mut arrivals.is_complete, complete) == complete {
                return;
            }
            complete
        };
        for room in self.all() {
            room.step(self, |core, now, out| core.records_complete(now, complete, out));
        }
    }
}

/// Whether the records stored by an earlier incarnation list any other host.
pub(super) fn remembers_others(records: &ReplicaSet, me: &NodeId) -> bool {
    records.entries(RecordKey::HOSTS).any(|(key, _)| match RecordKey::from_bytes(&key) {
        Some(RecordKey::Host(_, node)) => node.name != me.name,
        _ => false,
    })
}
