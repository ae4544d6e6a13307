//! Writes the records of a backup into a running cluster. Every step can be repeated.

use std::{collections::BTreeSet, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use purlin::{
    coordination::{
        client::Coordinator,
        machine::{Operation, Txn, limits},
    },
    host::Page,
    programs::programs::StoredSpec,
    work::{
        Work, WorkError,
        engine::{Command, Query},
        store::StoreError,
    },
};
use purlin_core::Advice;
use purlin_replica::{ExportedEntry, ReplicaSet, StateError};
use tokio::time::{Instant, sleep};

use super::{
    export::{Snapshot, read_machine},
    format::{
        BATCH_BYTES, BackupCounts, BackupSummary, Record, RestoreReport, RestoreRequest, name_of,
    },
};
use crate::{
    coordination::{kv_problem, request_problem},
    host::NodeAdapter,
    problem::Problem,
    state,
};

/// How far revisions jump, to pass those issued after the backup was taken.
const COUNTER_GAP: u64 = 1 << 32;
/// The largest revision or token accepted from a backup. It keeps the counters from overflowing.
const COUNTER_MAX: u64 = 1 << 62;
/// The timeout of one Raft command.
const COMMAND_WITHIN: Duration = Duration::from_secs(30);
/// How long a batch waits for other replicas. They catch up later if it does not suffice.
const REPLICATE_WITHIN: Duration = Duration::from_secs(2);
/// How long a restore waits for a new cluster to found its history.
const HISTORY_WITHIN: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of sequences that are raised concurrently.
const SEQUENCES_IN_FLIGHT: usize = 32;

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
    let existing = Snapshot::take(host).await?.summary.counts;
    if existing != BackupCounts::default() && !request.overwrite {
        let advice = "restore into a new cluster, or pass --overwrite";
        return refuse("not_empty", format!("the cluster already has {existing}: {advice}"));
    }
    if summary.counts.programs > 0 && host.programs().hosts().is_empty() {
        let advice = "set exec.enabled, or pass --skip-programs";
        return refuse("no_program_host", format!("no node can run the programs: {advice}"));
    }
    match coordinator(host) {
        Ok(coordinator) => advance(&coordinator, summary, host.wall().as_millis()).await?,
        Err(_) if summary.counts.keys == 0 && summary.counts.sequences == 0 => {}
        Err(_) => {
            return refuse("raft_off", "the backup has keys or sequences: set raft.voters".into());
        }
    }
    secure_history(host, existing.crdts == 0 && summary.counts.crdts > 0).await;
    Ok(())
}

/// Makes the cluster refuse the disks from before the restore. If the backup `has_first_crdts`,
/// that includes disks without a history, whose replicas would count twice.
async fn secure_history(host: &NodeAdapter, has_first_crdts: bool) {
    let transport = host.node().transport();
    let mut history = transport.history();
    // With Raft the leader founds the history, and a second one would split the cluster. A leader
    // of an earlier release founds none.
    let founded = tokio::time::timeout(HISTORY_WITHIN, history.wait_for(Option::is_some));
    if (coordinator(host).is_err() || founded.await.is_ok()) && has_first_crdts {
        transport.mark_restored();
    }
}

async fn advance(
    coordinator: &Coordinator,
    summary: &BackupSummary,
    now_ms: u64,
) -> Result<(), Problem> {
    let token = token_floor(summary, now_ms);
    let advanced = coordinator.advance(token, summary.revision + COUNTER_GAP).await;
    advanced.map_err(|error| request_problem(&error))
}

/// Returns a number above all tokens of the original cluster, and of earlier restores of the backup.
///
/// Tokens grow more slowly than the time in microseconds. The result is ahead of the clock only if
/// it must be, because programs without a lease take their tokens from the clock.
fn token_floor(summary: &BackupSummary, now_ms: u64) -> u64 {
    let [taken_at, now] = [summary.taken_at_ms, now_ms].map(|ms| ms.saturating_mul(1_000));
    let elapsed = now.checked_sub(taken_at).unwrap_or(COUNTER_GAP);
    summary.fencing_token.max(taken_at).saturating_add(elapsed)
}

/// Writes `records` durably. After an error, some of them may have been written.
pub(crate) async fn write(
    host: &NodeAdapter,
    records: Vec<Record>,
    sequence_gap: u64,
    replace: Replace,
) -> Result<RestoreReport, Problem> {
    let (mut report, now_ms) = (RestoreReport::default(), host.wall().as_millis());
    let (mut puts, mut sequences, mut parts) = (Vec::new(), Vec::new(), Vec::new());
    let (mut crdts, mut flags, mut programs) = (Vec::new(), Vec::new(), Vec::new());
    for record in records {
        match record {
            Record::Key { expires_at_ms: Some(at), .. } if at <= now_ms => report.expired += 1,
            Record::Key { key, value, expires_at_ms } => {
                let (min, max) = limits::TTL_MS;
                let ttl_ms = expires_at_ms.map(|at| (at - now_ms).clamp(min, max));
                puts.push((value.len(), Operation::Put { key, value, ttl_ms, lease: None }));
            }
            Record::Sequence { name, last } => sequences.push((name, last)),
            Record::Jobs { page, .. } => {
                let work = host.node().jobs();
                if let Some(why) = load_jobs(work, page.to_vec()).await? {
                    report.failed.extend(missing_jobs(work, &page, why).await?);
                }
            }
            Record::Part { capability, version, bytes } => {
                parts.push((capability, Page::new(version, bytes)));
            }
            Record::Crdt(entry) => crdts.push(entry),
            Record::Flag(entry) => flags.push(entry),
            Record::Program { name, spec, constraints } => programs.push((name, spec, constraints)),
        }
    }
    put_keys(host, puts).await?;
    stream::iter(sequences)
        .map(|(name, last)| raise_sequence(host, name, last.saturating_add(sequence_gap)))
        .buffer_unordered(SEQUENCES_IN_FLIGHT)
        .try_collect::<()>()
        .await?;
    import_entries(host.crdt(), crdts, replace, &mut report).await?;
    import_entries(host.flags().set(), flags, Replace::None, &mut report).await?;
    for (name, page) in parts {
        let refusal = super::parts::restore(host.node(), &name, page).await?;
        report.failed.extend(refusal.map(|why| (format!("capability {name}"), why)));
    }
    for (name, spec, constraints) in programs {
        let StoredSpec::V1(spec) = *spec;
        if let Err(error) = host.programs().run(&name, spec, *constraints).await {
            report.failed.insert(format!("program {name}"), error.to_string());
        }
    }
    Ok(report)
}

/// Loads one page of jobs. Returns a refusal as text, so that the rest of the backup is restored.
async fn load_jobs(work: &Work, page: Vec<u8>) -> Result<Option<String>, WorkError> {
    // The query waits until the store is open. The store takes larger commands than `Work::execute`.
    work.query(Query::Status).await?;
    Box::pin(work.restore_kinds(&page)).await?;
    let raise = Command::raise_tokens_after_restore(&page, work.clock().wall().as_millis());
    let commands =
        Vec::from_iter([Command::LoadBackup { page: page.into() }].into_iter().chain(raise));
    match work.store().execute(&commands).await {
        Ok(replies) => Ok(replies.into_iter().find_map(|it| Some(it.into_result().err()?.message))),
        Err(error @ StoreError::TooLarge(_)) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Names each job of a refused page that the store does not have, with the reason.
async fn missing_jobs(
    work: &Work,
    page: &[u8],
    why: String,
) -> Result<Vec<(String, String)>, WorkError> {
    let named = |id| (format!("job {id}"), format!("its page of the backup was refused: {why}"));
    Ok(match Box::pin(work.missing_jobs(page)).await? {
        Some(ids) => ids.into_iter().map(named).collect(),
        None => vec![("jobs".to_owned(), why)],
    })
}

fn coordinator(host: &NodeAdapter) -> Result<Coordinator, Problem> {
    Ok(host.coordinator()?.within(COMMAND_WITHIN))
}

/// Runs `puts`, each given with the size of its value, in as few transactions as the limits allow.
async fn put_keys(host: &NodeAdapter, puts: Vec<(usize, Operation)>) -> Result<(), Problem> {
    let mut puts = puts.into_iter();
    while puts.len() > 0 {
        let (mut txn, mut txn_bytes) = (Txn::default(), 0);
        while txn.then.len() < limits::TXN_PARTS_MAX
            && txn_bytes < BATCH_BYTES
            && let Some((bytes, put)) = puts.next()
        {
            txn_bytes += bytes;
            txn.then.push(put);
        }
        coordinator(host)?.kv().txn(txn).await.map_err(|error| kv_problem(&error))?;
    }
    Ok(())
}

/// Takes numbers from the sequence `name` until it has reached `target`.
async fn raise_sequence(host: &NodeAdapter, name: String, target: u64) -> Result<(), Problem> {
    let sequence = coordinator(host)?.sequence(&name);
    let last = read_machine(host.node(), |machine| machine.last_of(&name)).await?;
    let mut last = last.flatten().unwrap_or(0);
    while last < target {
        let taken = sequence.take((target - last).min(limits::NUMBERS_MAX)).await;
        last = *taken.map_err(|error| request_problem(&error))?.end();
    }
    Ok(())
}

/// Imports `entries` and waits until they are on disk. Adds those that it skips to `report`.
async fn import_entries(
    set: &ReplicaSet,
    entries: Vec<ExportedEntry>,
    replace: Replace,
    report: &mut RestoreReport,
) -> Result<(), Problem> {
    if entries.is_empty() {
        return Ok(());
    }
    let target = set.clone();
    let import = tokio::task::spawn_blocking(move || {
        remove_other_entries(&target, &entries, replace)?;
        Ok(entries.into_iter().map(|entry| (target.import(&entry), entry.key)).collect())
    });
    let imported: Result<Vec<_>, StateError> =
        import.await.expect("the importing task is never aborted");
    for (result, key) in imported.map_err(|error| state::refused(&error))? {
        match result {
            Ok(is_live) => report.expired += u64::from(!is_live),
            // One value beyond a limit must not make the rest of the backup unusable.
            Err(error) if error.advice() == Advice::GiveUp => {
                report.failed.insert(format!("value {}", key.escape_ascii()), error.to_string());
            }
            Err(error) => return Err(state::refused(&error)),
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

#[cfg(test)]
mod tests {
    use purlin::work::testing::TestWork;

    use super::*;

    #[test]
    fn restored_tokens_grow_with_time_and_stay_at_the_clock() {
        let floor = |fencing_token, now_ms| {
            let summary =
                BackupSummary { fencing_token, taken_at_ms: 10, ..BackupSummary::default() };
            token_floor(&summary, now_ms)
        };
        assert_eq!([floor(3, 12), floor(9_999, 12)], [12_000; 2]);
        assert_eq!([floor(50_000, 11), floor(50_000, 12)], [51_000, 52_000]);
        assert_eq!(floor(3, 9), 10_000 + COUNTER_GAP, "the clock is behind");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_page_reports_each_job_that_is_missing() {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        for (work, kinds) in [(&old, &["a", "a", "a"][..]), (&new, &["a", "b"][..])] {
            work.enqueue_all(kinds.iter().map(|kind| work.job(kind, &()))).await.unwrap();
        }
        let answer = old.query(Query::Backup { cursor: Some(0) }).await.unwrap();
        let purlin::work::engine::QueryResult::Backup { page, .. } = answer else { panic!() };
        let why = load_jobs(&new, page.to_vec()).await.unwrap().unwrap();
        let missing = missing_jobs(&new, &page, why).await.unwrap();
        assert_eq!(Vec::from_iter(missing.iter().map(|it| &it.0)), ["job 2", "job 3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_page_of_jobs_reaches_the_store_and_never_aborts_the_restore() {
        for (bytes, cause) in [(5 << 19, "format 0"), (4 << 20, "exceeds limit")] {
            let refusal = load_jobs(&TestWork::live(), vec![0; bytes]).await.unwrap().unwrap();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}
