//! Copies the durable data of a running cluster.

use std::{collections::BTreeSet, time::Duration};

use axum::http::StatusCode;
use futures_util::{Stream, StreamExt as _, stream};
use purlin::{Node, host::Host};
use purlin_core::{Advice, NodeId, Outcome};
use purlin_replica::ReplicaSet;
use purlin_route::Problem;

use super::format::{self, BackupCounts, BackupSummary, Record};
use crate::{
    groups,
    host::{NodeAdapter, compute, flags, has_capability},
};

/// The timeout of a linearizable read. It covers an election.
pub(super) const READ_WITHIN: Duration = Duration::from_secs(10);
/// The group that stores keys and sequences.
const MAIN_GROUP: &str = "main";

/// A copy of the cluster's data, without the pages of most parts. Values share their memory with the running node.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(super) summary: BackupSummary,
    records: Vec<Record>,
    early: super::parts::Early,
}

impl Snapshot {
    /// Copies the keys at one revision, then the jobs, CRDTs, flags and programs. Reads only the
    /// first page of each part, to name the parts that have data.
    pub(crate) async fn take(host: &NodeAdapter) -> Result<Self, Problem> {
        let node = host.node().clone();
        let mut kinds = super::kinds(&BackupCounts::default()).into_iter();
        if let Some((name, ..)) =
            kinds.find(|(name, is_on, _)| !is_on && has_capability(&node, name))
        {
            let reason = format!("has the capability {name}, but its server lacks that feature");
            return Err(partial_node(&node, &reason));
        }
        let reports = groups::everywhere(&node).await.into_iter();
        let mut groups: BTreeSet<_> = reports.flat_map(|it| it.groups).map(|it| it.name).collect();
        if groups.remove(MAIN_GROUP) && !groups::has_main(&node) {
            return Err(partial_node(&node, "has no raft.voters"));
        }
        groups.retain(|name| !is_in_a_part(node.host(), name));
        if !node.crdt().status().keeps.is_all() {
            return Err(partial_node(&node, "replicates only some CRDTs (replica.interest)"));
        }
        wait_for_replicas(&node).await?;
        let early = super::parts::read_early(&node).await?;
        #[cfg(feature = "coordination")]
        let machine = super::keys::read(&node).await?;
        #[cfg(feature = "work")]
        let jobs = super::jobs::read(&node, &mut groups).await?;
        let parts = super::parts::with_data(&node).await?;
        let summary = BackupSummary {
            cluster: node.config().cluster.name.to_string(),
            node: node.id().name.to_string(),
            taken_at_ms: node.clock().wall().as_millis(),
            omitted_groups: groups.into_iter().collect(),
            parts,
            ..BackupSummary::default()
        };
        compute(host.node(), move || {
            let mut snapshot = Self { summary, records: Vec::new(), early };
            #[cfg(feature = "coordination")]
            snapshot.add_coordination(node.host(), &machine);
            #[cfg(feature = "work")]
            jobs.into_iter().for_each(|record| snapshot.push(record));
            let crdts = node.crdt().export().into_iter().map(Record::Crdt);
            let flags = flags(&node).into_iter().flat_map(ReplicaSet::export).map(Record::Flag);
            crdts.chain(flags).for_each(|record| snapshot.push(record));
            #[cfg(feature = "programs")]
            snapshot.add_programs(&node)?;
            Ok(snapshot)
        })
        .await
    }

    /// Encodes the whole backup: the snapshot, then the pages of the parts as `node` reads them.
    pub(crate) fn into_stream(
        mut self,
        node: Node,
    ) -> impl Stream<Item = Vec<u8>> + Send + 'static {
        let (names, early) = (self.summary.parts.clone(), std::mem::take(&mut self.early));
        stream::iter(self.into_chunks()).chain(super::parts::export(node, names, early))
    }

    /// Encodes the snapshot one chunk at a time.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = Vec<u8>> {
        format::encode(&self.summary, self.records)
    }

    pub(super) fn push(&mut self, record: Record) {
        self.summary.counts.add(&record);
        self.records.push(record);
    }
}

/// Whether a capability reserves the Raft group `name` and copies its data with a part.
fn is_in_a_part(host: &Host, name: &str) -> bool {
    let parts = host.backup_parts();
    let with_part = host.declarations().filter(|it| parts.iter().any(|(part, _)| *part == it.name));
    with_part.flat_map(|it| it.reserved).any(|it| it.group(name).is_some())
}

/// Waits until this node has synchronised its CRDTs and flags with each member at least once.
/// Before that, a new or wiped node would pass off its empty replicas as the cluster's data.
async fn wait_for_replicas(node: &Node) -> Result<(), Problem> {
    let deadline = tokio::time::Instant::now() + READ_WITHIN;
    loop {
        let mut missing = missing_members(node, node.crdt());
        missing.extend(flags(node).into_iter().flat_map(|set| missing_members(node, set)));
        let Some(member) = missing.first() else { return Ok(()) };
        if tokio::time::Instant::now() >= deadline {
            let reason = format!("has not yet received the data of {}", member.name);
            return Err(partial_node(node, &reason));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the members whose data `set` can receive and has not received yet.
fn missing_members(node: &Node, set: &ReplicaSet) -> Vec<NodeId> {
    let overlay = node.cluster().overlay();
    let mut members: Vec<NodeId> = match overlay.is_on() {
        true => overlay.view.alive().map(|member| member.id.clone()).collect(),
        false => set.status().lag.into_iter().map(|lag| lag.node).collect(),
    };
    members.retain(|member| member != node.id());
    set.missing_from(members)
}

pub(super) fn partial_node(node: &Node, reason: &str) -> Problem {
    let detail = format!("{} {reason}: use a node that stores all data", node.id().name);
    let title = "This node stores only part of the cluster's data";
    Problem::new(StatusCode::CONFLICT, "partial_node", title, detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}
