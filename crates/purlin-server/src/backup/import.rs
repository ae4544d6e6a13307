//! Writes the records of a backup into a running cluster. Every step can be repeated.

use std::{collections::BTreeSet, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use purlin::host::Page;
use purlin_core::Advice;
use purlin_replica::{ExportedEntry, ReplicaSet, StateError};
use purlin_route::{Problem, replica};
use tokio::time::{Instant, sleep};

use super::{
    export::{Snapshot, partial_node},
    format::{BackupCounts, BackupSummary, Record, RestoreReport, RestoreRequest, name_of},
};
use crate::{
    groups,
    host::{NodeAdapter, compute},
};

/// The largest revision or token accepted from a backup. It keeps the counters from overflowing.
const COUNTER_MAX: u64 = 1 << 62;
/// How long a batch waits for other replicas. They catch up later if it does not suffice.
const REPLICATE_WITHIN: Duration = Duration::from_secs(2);
/// How long a restore waits for a new cluster to found its history.
const HISTORY_WITHIN: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The CRDTs of a batch that lose the entries which the batch does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replace {
    None,
    All,
    /// The first CRDT of the batch continues from the previous batch, which has replaced it.
    AllButFirst,
}

/// Checks that the cluster can take the backup, then raises its revision and fencing tokens.
pub(crate) async fn begin(host: &NodeAdapter, request: &RestoreRequest) -> Result<(), Problem> {
    let refuse = |code, detail: String| {
        Err(Problem::new(StatusCode::CONFLICT, code, "The cluster cannot take the backup", detail))
    };
    let summary = &request.summary;
    let highest = summary.revision.max(summary.fencing_token);
    if highest > COUNTER_MAX {
        let detail = format!("revision or fencing token {highest} exceeds limit {COUNTER_MAX}");
        return Err(Problem::bad_input("summary", &highest.to_string(), "at most 2^62", detail));
    }
    let mut kinds = super::kinds(&summary.counts).into_iter();
    if let Some((name, ..)) = kinds.find(|(_, is_on, count)| !is_on && *count > 0) {
        let reason = format!("lacks the feature {name}, which the backup needs");
        return Err(partial_node(host.node(), &reason));
    }
    let BackupSummary { counts: existing, parts, .. } = Snapshot::take(host).await?.summary;
    let mut contents: Vec<_> = parts.iter().map(|name| format!("data of {name}")).collect();
    if existing != BackupCounts::default() {
        contents.insert(0, existing.to_string());
    }
    if !contents.is_empty() && !request.overwrite {
        let contents = contents.join(", ");
        let advice = "restore into a new cluster, or pass --overwrite";
        return refuse("not_empty", format!("the cluster already has {contents}: {advice}"));
    }
    #[cfg(feature = "programs")]
    if summary.counts.programs > 0 && host.node().programs().hosts().is_empty() {
        let advice = "set exec.enabled, or pass --skip-programs";
        return refuse("no_program_host", format!("no node can run the programs: {advice}"));
    }
    // The next step needs all members of `main`, so each has the history before it is marked. One that lacked it
    // would be refused as a disk from before the restore.
    let may_mark = has_history(host).await;
    #[cfg(feature = "coordination")]
    if !super::keys::begin(host.node(), summary).await?
        && summary.counts.keys.max(summary.counts.sequences) > 0
    {
        return refuse("raft_off", "the backup has keys or sequences: set raft.voters".into());
    }
    // The cluster then also refuses disks without a history, whose replicas would count twice.
    if may_mark && existing.crdts == 0 && summary.counts.crdts > 0 {
        host.node().transport().mark_restored();
    }
    Ok(())
}

/// Waits for the history by which the cluster refuses the disks from before the restore. Without Raft,
/// the restore founds it.
async fn has_history(host: &NodeAdapter) -> bool {
    let mut history = host.node().transport().history();
    // With Raft the leader founds the history, and a second one would split the cluster. A leader
    // of an earlier release founds none.
    let founded = tokio::time::timeout(HISTORY_WITHIN, history.wait_for(Option::is_some));
    !groups::has_main(host.node()) || founded.await.is_ok()
}

/// Writes `records` durably. After an error, some of them may have been written.
pub(crate) async fn write(
    host: &NodeAdapter,
    records: Vec<Record>,
    #[cfg_attr(not(feature = "coordination"), expect(unused, reason = "there are no sequences"))]
    sequence_gap: u64,
    replace: Replace,
) -> Result<RestoreReport, Problem> {
    let (mut report, now_ms) = (RestoreReport::default(), host.wall().as_millis());
    #[cfg(feature = "flags")]
    let mut flags = Vec::new();
    let (mut crdts, mut parts) = (Vec::new(), Vec::new());
    #[cfg(feature = "coordination")]
    let (mut puts, mut sequences) = (Vec::new(), Vec::new());
    #[cfg(feature = "programs")]
    let mut programs = Vec::new();
    for record in records {
        match record {
            Record::Key { expires_at_ms: Some(at), .. } if at <= now_ms => report.expired += 1,
            #[cfg(feature = "coordination")]
            Record::Key { key, value, expires_at_ms } => {
                puts.push(super::keys::put(key, value, expires_at_ms.map(|at| at - now_ms)));
            }
            #[cfg(feature = "coordination")]
            Record::Sequence { name, last } => {
                sequences.push((name, last.saturating_add(sequence_gap)));
            }
            #[cfg(feature = "work")]
            Record::Jobs { page, .. } => {
                report.failed.extend(super::jobs::write(host.node(), &page).await?);
            }
            // A backup without jobs may still have a page, with queues and cron entries.
            #[cfg(not(feature = "work"))]
            Record::Jobs { .. } => {
                report
                    .failed
                    .insert("jobs".to_owned(), "this node lacks the feature work".to_owned());
            }
            Record::Part { capability, version, bytes } => {
                parts.push((capability, Page::new(version, bytes)));
            }
            Record::End { error, .. } => {
                report.failed.extend(error.map(|why| ("backup".to_owned(), why)));
            }
            Record::Crdt(entry) => crdts.push(entry),
            #[cfg(feature = "flags")]
            Record::Flag(entry) => flags.push(entry),
            #[cfg(feature = "programs")]
            Record::Program { name, spec, constraints } => programs.push((name, spec, constraints)),
            #[cfg(not(all(feature = "coordination", feature = "flags", feature = "programs")))]
            _ => return Err(partial_node(host.node(), "lacks a feature that the backup needs")),
        }
    }
    #[cfg(feature = "coordination")]
    super::keys::write(host.node(), puts, sequences).await?;
    import_entries(host, host.node().crdt(), crdts, replace, &mut report).await?;
    #[cfg(feature = "flags")]
    import_entries(host, host.node().flags().set(), flags, Replace::None, &mut report).await?;
    for (name, page) in parts {
        let refusal = super::parts::restore(host.node(), &name, page).await?;
        report.failed.extend(refusal.map(|why| (format!("capability {name}"), why)));
    }
    #[cfg(feature = "programs")]
    for (name, spec, constraints) in programs {
        let purlin::programs::programs::StoredSpec::V1(spec) = *spec;
        if let Err(error) = host.node().programs().run(&name, spec, *constraints).await {
            report.failed.insert(format!("program {name}"), error.to_string());
        }
    }
    Ok(report)
}

/// Imports `entries` and waits until they are on disk. Adds those that it skips to `report`.
async fn import_entries(
    host: &NodeAdapter,
    set: &ReplicaSet,
    entries: Vec<ExportedEntry>,
    replace: Replace,
    report: &mut RestoreReport,
) -> Result<(), Problem> {
    if entries.is_empty() {
        return Ok(());
    }
    let target = set.clone();
    let import = compute(host.node(), move || {
        remove_other_entries(&target, &entries, replace)?;
        Ok(entries.into_iter().map(|entry| (target.import(&entry), entry.key)).collect())
    });
    let imported: Result<Vec<_>, StateError> = import.await;
    for (result, key) in imported.map_err(|error| replica::refused(&error))? {
        match result {
            Ok(is_live) => report.expired += u64::from(!is_live),
            // One value beyond a limit must not make the rest of the backup unusable.
            Err(error) if error.advice() == Advice::GiveUp => {
                report.failed.insert(format!("value {}", key.escape_ascii()), error.to_string());
            }
            Err(error) => return Err(replica::refused(&error)),
        }
    }
    set.persisted().await.map_err(|error| {
        let title = "The restored data is not on disk";
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "not_persisted", title, error.to_string())
    })?;
    let deadline = Instant::now() + REPLICATE_WITHIN;
    while set.status().lag.iter().any(|lag| lag.writes > 0) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Removes what `set` stores under the names of `entries`, unless `entries` has the same key.
fn remove_other_entries(
    set: &ReplicaSet,
    entries: &[ExportedEntry],
    replace: Replace,
) -> Result<(), StateError> {
    let skipped = match replace {
        Replace::None => return Ok(()),
        Replace::All => 0,
        Replace::AllButFirst => 1,
    };
    let kept: BTreeSet<&Bytes> = entries.iter().map(|entry| &entry.key).collect();
    let mut names: Vec<Bytes> = entries.iter().map(|entry| name_of(&entry.key)).collect();
    names.dedup();
    for name in names.into_iter().skip(skipped) {
        let prefix = [&name[..], &[0]].concat();
        let stored = set.entries(&prefix).map(|(key, _)| key).filter(|key| name_of(key) == name);
        for key in stored.chain([name.clone()]).filter(|key| !kept.contains(key)) {
            set.remove(key)?;
        }
    }
    Ok(())
}
