//! Copies the durable data of a running cluster.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::http::StatusCode;
use futures_util::{Stream, StreamExt as _, stream};
use purlin::{
    Node,
    host::{Host, cut::Source, selection::Selection},
};
use purlin_core::{Advice, Fnv1a, NodeId, Outcome};
use purlin_replica::ReplicaSet;
use purlin_route::Problem;

use super::{
    contents::{CRDTS, FLAGS, JOBS, TABLES},
    format::{self, BackupCounts, BackupSummary, Record},
};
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
    source: Arc<Source>,
}

impl Snapshot {
    /// Takes a cut, and copies the keys and jobs at it, and then the CRDTs, flags and programs. Reads only the first
    /// page of each part, to name the parts that have data. `restore` is the id of a restore that reads its parts back.
    pub(crate) async fn take(
        host: &NodeAdapter,
        mut selection: Selection,
        may_be_partial: bool,
        restore: Option<&str>,
    ) -> Result<Self, Problem> {
        let (node, Selection { only, skip }) = (host.node(), selection.clone());
        let unfinished = node
            .host()
            .restoring()
            .unfinished()
            .filter(|it| !it.is_paused && Some(&*it.id) != restore);
        let mut closed = Vec::new();
        if let Some(record) = &unfinished {
            if record.pending.only.is_empty() || !may_be_partial {
                return Err(super::state::unfinished(StatusCode::CONFLICT, record.explain()));
            }
            let is_closed = |it: &&String| selection.may_have(it) && !record.pending.skips(it);
            closed.extend(record.pending.only.iter().filter(is_closed).cloned());
            selection.skip.extend_from_slice(&closed);
        }
        let groups = match check_node(node, &selection).await {
            Err(refusal) => {
                check_embedded(node, &selection, refusal).await.map(|()| BTreeSet::new())?
            }
            Ok(groups) => groups,
        };
        let live = Source::new(None, selection.clone(), may_be_partial);
        let early = super::parts::read_early(node, &live, false).await?;
        let source = Source::new(super::cut::take(node).await?, selection, may_be_partial);
        unfinished.inspect(|record| _ = source.omit(closed, record.explain()));
        let mut snapshot = Self::read(node, source, groups, early).await?;
        snapshot.records.extend(live.take_omissions().into_iter().map(Record::from));
        (snapshot.summary.only, snapshot.summary.skip) = (only, skip);
        if !groups::has_main(node) || !super::embedded::kinds(node, &snapshot.summary).is_empty() {
            let disk = node.host().disk().await.ok();
            snapshot.summary.disk = disk.map(|it| format!("{:016x}", it.id));
        }
        if [CRDTS, FLAGS].iter().any(|it| snapshot.source.selection.has(it)) {
            let absent = super::members::absent_half(node, &Vec::new()).unwrap_or_default();
            snapshot.summary.absent = absent.iter().map(ToString::to_string).collect();
        }
        Ok(snapshot)
    }

    /// Finds out which of the selected parts have data.
    pub(super) async fn survey(
        node: &Node,
        mut selection: Selection,
        needs_cut: bool,
    ) -> Result<BackupSummary, Problem> {
        // A restore does not write to the outbox.
        selection.skip.push("jobs/outbox".to_owned());
        let groups = check_node(node, &selection).await?;
        let cut = if needs_cut { super::cut::take(node).await? } else { None };
        let source = Source::new(cut, selection, false);
        let Self { mut summary, source, .. } =
            Self::read(node, source, groups, super::parts::Early::new()).await?;
        for name in std::mem::take(&mut summary.parts) {
            if super::parts::has_data(node, &source, &name).await? {
                summary.parts.push(name);
            }
        }
        Ok(summary)
    }

    /// `groups` are the Raft groups other than `main`.
    async fn read(
        node: &Node,
        source: Source,
        mut groups: BTreeSet<String>,
        mut early: super::parts::Early,
    ) -> Result<Self, Problem> {
        let (node, source, taken_at_ms) =
            (node.clone(), Arc::new(source), node.clock().wall().as_millis());
        early.extend(super::parts::read_early(&node, &source, true).await?);
        #[cfg(feature = "coordination")]
        let keys = super::keys::read(&node, &source).await?;
        #[cfg(feature = "work")]
        let jobs = super::jobs::read(&node, &source, &mut groups).await?;
        let parts = super::parts::with_data(&node, &source, &early).await?;
        // A partial backup names the groups that it lacks in its records.
        let is_read = |name: &str| {
            source.cut.as_ref().is_some_and(|cut| source.may_be_partial || cut.store(name).is_ok())
        };
        groups.retain(|name| !is_in_a_part(node.host(), name) && !is_read(name));
        let summary = BackupSummary {
            cluster: node.config().cluster.name.to_string(),
            cell: node.host().settings().text("cells.name"),
            history: [history(&node), databases(&source).await].concat(),
            #[cfg(feature = "work")]
            job_store: super::jobs::store_name(&node, &source).await.filter(|_| !jobs.is_empty()),
            node: node.id().name.to_string(),
            taken_at_ms,
            omitted_groups: groups.into_iter().collect(),
            parts,
            is_cut: source.cut.is_some(),
            ..BackupSummary::default()
        };
        compute(&node.clone(), move || {
            let mut snapshot =
                Self { summary, records: Vec::new(), early, source: Arc::clone(&source) };
            let has = |part| source.selection.has(part);
            #[cfg(feature = "coordination")]
            snapshot.add_keys(node.host(), keys, has(super::contents::KEYS));
            #[cfg(feature = "work")]
            jobs.into_iter().for_each(|record| snapshot.push(record));
            let crdts =
                has(CRDTS).then(|| node.crdt().export()).into_iter().flatten().map(Record::Crdt);
            // Only a command of release 0.1.3 or later accepts a partial backup, and reads flags with dots.
            let flags = has(FLAGS).then(|| super::flags::export(&node, source.may_be_partial));
            let flags = flags.into_iter().flatten().map(Record::Flag);
            crdts.chain(flags).for_each(|record| snapshot.push(record));
            #[cfg(feature = "programs")]
            if has(super::contents::PROGRAMS) {
                snapshot.add_programs(&node)?;
            }
            snapshot.records.extend(source.take_omissions().into_iter().map(Record::from));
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
        let pages = super::parts::export(node, Arc::clone(&self.source), names, early);
        stream::iter(self.into_chunks()).chain(pages)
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

/// Returns the value of [`BackupSummary::history`] for the cluster of `node`.
pub(super) fn history(node: &Node) -> Vec<String> {
    let history = node.transport().history().borrow().clone();
    history.iter().flat_map(|it| it.numbers()).map(|it| format!("{it:016x}")).collect()
}

/// Returns the entries of [`BackupSummary::history`] for the PostgreSQL databases of a backup.
async fn databases(source: &Source) -> Vec<String> {
    let mut all = BTreeSet::new();
    for (name, store) in source.cut.iter().flat_map(|it| &it.stores) {
        if let Some(store) = store.as_ref().ok().filter(|_| name.ends_with("(PostgreSQL)")) {
            let ids = store.query(Vec::new()).await.unwrap_or_default();
            let ids = ids.split(|it| *it == b'\n').filter(|it| !it.is_empty());
            all.extend(ids.map(|it| format!("db-{:016x}", Fnv1a::hash(it))));
        }
    }
    all.into_iter().collect()
}

/// Checks that `node` has all selected data. Returns the cluster's Raft groups other than `main`.
async fn check_node(node: &Node, selection: &Selection) -> Result<BTreeSet<String>, Problem> {
    let mut kinds = super::kinds(&BackupCounts::default()).into_iter();
    if let Some((name, ..)) = kinds.find(|(name, is_on, _)| !is_on && has_capability(node, name)) {
        let reason = format!("has the capability {name}, but its server lacks that feature");
        return Err(partial_node(node, &reason));
    }
    let reports = groups::everywhere(node).await.into_iter();
    let mut groups: BTreeSet<_> = reports.flat_map(|it| it.groups).map(|it| it.name).collect();
    if groups.remove(MAIN_GROUP) && !groups::has_main(node) {
        return Err(partial_node(node, "has no raft.voters"));
    }
    if [CRDTS, FLAGS, super::contents::PROGRAMS].iter().any(|part| selection.has(part)) {
        if !node.crdt().status().keeps.is_all() {
            return Err(partial_node(node, "replicates only some CRDTs (replica.interest)"));
        }
        wait_for_replicas(node).await?;
    }
    super::parts::check_capabilities(node, selection).await.map(|()| groups)
}

/// Returns the `refusal` of [`check_node`], which sends the client to another member, unless this node has selected data
/// in embedded stores. A backup of only those stores needs nothing else.
#[cfg_attr(not(feature = "tables"), expect(clippy::unused_async, reason = "no store is embedded"))]
async fn check_embedded(
    node: &Node,
    selection: &Selection,
    refusal: Problem,
) -> Result<(), Problem> {
    #[cfg_attr(not(feature = "tables"), expect(unused_mut, reason = "no store is embedded"))]
    let mut own = Vec::<&str>::new();
    #[cfg(feature = "work")]
    own.extend((selection.has(JOBS) && super::jobs::has_embedded(node).await).then_some(JOBS));
    #[cfg(feature = "tables")]
    if node
        .host()
        .started::<purlin::tables::TablesCapability>()
        .is_some_and(|it| it.tables().store() == "embedded")
    {
        let source = Source::new(None, selection.clone(), false);
        own.extend(super::parts::has_data(node, &source, TABLES).await?.then_some(TABLES));
    }
    let is_own = |it: &String| matches!(it.split('/').next(), Some(JOBS | TABLES));
    if own.is_empty() {
        return Err(refusal);
    } else if !selection.only.is_empty() && selection.only.iter().all(is_own) {
        return Ok(());
    }
    let (name, parts) = (&node.id().name, own.join(" and "));
    let detail = format!(
        "{name} cannot read all data of the cluster, and only it has its embedded {parts}: back it up with --only jobs,tables, and the rest through another member"
    );
    let title = "No node has all selected data";
    Err(Problem::new(StatusCode::CONFLICT, "embedded_stores", title, detail))
}

/// Whether a capability reserves the Raft group `name` and copies its data with a part.
fn is_in_a_part(host: &Host, name: &str) -> bool {
    let parts = host.backup_parts();
    let with_part = host.declarations().filter(|it| parts.iter().any(|(part, _)| *part == it.name));
    with_part.flat_map(|it| it.reserved).any(|it| it.group(name).is_some())
}

/// Waits until this node has synchronised its CRDTs and flags with each member at least once.
/// Before that, a new or wiped node would pass off its empty replicas as the cluster's data.
pub(super) async fn wait_for_replicas(node: &Node) -> Result<(), Problem> {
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
