//! Copies the durable data of a running cluster.

use std::{collections::BTreeSet, time::Duration};

use axum::http::StatusCode;
use purlin::{
    Node,
    consensus::ReadError,
    coordination::machine::{Coordination, limits},
    programs::{ExecRestart, programs::StoredSpec},
    work::{
        Work, WorkError,
        engine::{Query, QueryResult},
        store::ReplicatedStore,
    },
};
use purlin_core::{Advice, Outcome};

use super::format::{self, BackupSummary, Record};
use crate::{coordination::read_problem, host::NodeAdapter, problem::Problem};

/// The timeout of a linearizable read. It covers an election.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// The group that stores keys and sequences.
const MAIN_GROUP: &str = "main";
/// These keys name the first voters of the application's groups. A new cluster chooses its own.
const FOUNDERS_PREFIX: &str = "raft/founders/";

/// A copy of the cluster's data. Values share their memory with the running node.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(super) summary: BackupSummary,
    records: Vec<Record>,
}

impl Snapshot {
    /// Copies the keys at one revision, then the jobs, CRDTs, flags, parts and programs.
    pub(crate) async fn take(host: &NodeAdapter) -> Result<Self, Problem> {
        let node = host.node().clone();
        let reports = host.raft_groups(true).await.nodes.into_iter();
        let mut groups: BTreeSet<_> = reports.flat_map(|it| it.groups).map(|it| it.name).collect();
        if groups.remove(MAIN_GROUP) && node.coordination().is_none() {
            return Err(partial_node(&node, "has no raft.voters"));
        }
        if !node.crdt().status().keeps.is_all() {
            return Err(partial_node(&node, "replicates only some CRDTs (replica.interest)"));
        }
        wait_for_replicas(&node).await?;
        let machine = read_machine(&node, Coordination::clone).await?;
        let has_job_group = groups.remove(ReplicatedStore::GROUP);
        let work = node.jobs_if_used().await;
        if has_job_group && work.is_none() {
            return Err(partial_node(&node, "does not use the replicated job store"));
        }
        let jobs = match work {
            Some(work) => read_jobs(work).await?,
            None => Vec::new(),
        };
        let parts = super::parts::export(&node).await?;
        let summary = BackupSummary {
            cluster: node.config().cluster.name.to_string(),
            node: node.id().name.to_string(),
            taken_at_ms: node.clock().wall().as_millis(),
            omitted_groups: groups.into_iter().collect(),
            ..BackupSummary::default()
        };
        let copy = tokio::task::spawn_blocking(move || {
            let mut snapshot = Self { summary, records: Vec::new() };
            snapshot.add_coordination(&machine.unwrap_or_default());
            let crdts = node.crdt().export().into_iter().map(Record::Crdt);
            let flags = node.flags().set().export().into_iter().map(Record::Flag);
            jobs.into_iter()
                .chain(crdts)
                .chain(flags)
                .chain(parts)
                .for_each(|record| snapshot.push(record));
            snapshot.add_programs(&node)?;
            Ok(snapshot)
        });
        copy.await.expect("the copying task is never aborted")
    }

    /// Encodes the snapshot one chunk at a time.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = Vec<u8>> {
        format::encode(&self.summary, self.records)
    }

    fn push(&mut self, record: Record) {
        self.summary.counts.add(&record);
        self.records.push(record);
    }

    fn add_coordination(&mut self, machine: &Coordination) {
        self.summary.revision = machine.revision();
        self.summary.fencing_token = machine.last_token();
        let mut cursor = None;
        loop {
            let page = machine.scan("", cursor.as_deref(), limits::PAGE_MAX);
            cursor = page.entries.last().map(|(key, _)| key.clone());
            for (key, entry) in page.entries {
                if entry.lease.is_some() {
                    self.summary.omitted_leased_keys += 1;
                } else if !key.starts_with(FOUNDERS_PREFIX) {
                    let expires_at_ms = entry.until.map(|until| {
                        let ttl_ms = until.as_millis().saturating_sub(page.now.as_millis());
                        self.summary.taken_at_ms + ttl_ms
                    });
                    self.push(Record::Key { key, value: entry.value, expires_at_ms });
                }
            }
            if !page.has_more {
                break;
            }
        }
        machine.sequences().for_each(|(name, last)| self.push(Record::Sequence { name, last }));
    }

    fn add_programs(&mut self, node: &Node) -> Result<(), Problem> {
        for program in node.programs().list("", None, usize::MAX) {
            let name = program.child.id.to_string();
            let Some(spec) = program.spec else {
                let reason = format!("cannot read program {name}, which a newer release stored");
                return Err(partial_node(node, &reason));
            };
            if spec.restart == ExecRestart::Never {
                self.summary.omitted_programs.push(name);
            } else {
                let spec = Box::new(StoredSpec::V1(spec));
                let constraints = Box::new(program.child.options.wish.clone());
                self.push(Record::Program { name, spec, constraints });
            }
        }
        Ok(())
    }
}

async fn read_jobs(work: &Work) -> Result<Vec<Record>, WorkError> {
    let total =
        if let QueryResult::Status(it) = work.query(Query::Status).await? { it.jobs } else { 0 };
    let (mut records, mut cursor) = (Vec::new(), None);
    while let QueryResult::Backup { page, next } = work.query(Query::Backup { cursor }).await? {
        let count = if next.is_some() { 0 } else { total };
        records.push(Record::Jobs { page: Vec::from(page).into(), count });
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    Ok(records)
}

/// Waits until this node has synchronised its CRDTs and flags with each neighbour at least once.
/// Before that, a new or wiped node would pass off its empty replicas as the cluster's data.
async fn wait_for_replicas(node: &Node) -> Result<(), Problem> {
    let deadline = tokio::time::Instant::now() + READ_WITHIN;
    loop {
        let mut neighbours = node.crdt().status().lag;
        neighbours.extend(node.flags().set().status().lag);
        let Some(neighbour) = neighbours.iter().find(|it| it.caught_up.is_none()) else {
            return Ok(());
        };
        if tokio::time::Instant::now() >= deadline {
            let reason = format!("has not yet received the data of {}", neighbour.node.name);
            return Err(partial_node(node, &reason));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Reads the coordination machine linearizably. Returns `None` if the node runs without Raft.
pub(super) async fn read_machine<T>(
    node: &Node,
    read: impl FnOnce(&Coordination) -> T,
) -> Result<Option<T>, Problem> {
    let Some(group) = node.coordination() else { return Ok(None) };
    match group.linearizable(READ_WITHIN, read).await {
        Ok(value) => Ok(Some(value.into_inner())),
        Err(ReadError::NotMember { .. }) => {
            Err(partial_node(node, "is not a member of the group main"))
        }
        Err(error) => Err(read_problem(&error)),
    }
}

pub(super) fn partial_node(node: &Node, reason: &str) -> Problem {
    let detail = format!("{} {reason}: use a node that stores all data", node.id().name);
    let title = "This node stores only part of the cluster's data";
    Problem::new(StatusCode::CONFLICT, "partial_node", title, detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}
