//! Restores CRDTs.

use std::{collections::BTreeSet, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use purlin::{
    Node,
    host::restoring::{self, Disk, Record},
};
use purlin_core::Advice;
use purlin_replica::{ExportedEntry, ReplicaSet, StateError};
use purlin_route::{Problem, replica};
use tokio::time::{Instant, sleep};

use super::{
    export::wait_for_replicas,
    format::{RestoreReport, name_of},
    members::{check_majority, is_down},
    state,
};
use crate::host::compute;

/// How long a batch waits for other replicas. They catch up later if it does not suffice.
const REPLICATE_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The CRDTs of a batch that lose the entries which the batch does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replace {
    None,
    All,
    /// The first CRDT of the batch continues from the previous batch, which has replaced it.
    AllButFirst,
}

/// Restores a batch of CRDTs. An import replaces only the writes that its node has received, so the record of the
/// restore names the node until the other members have them.
pub(super) async fn write(
    node: &Node,
    entries: Vec<ExportedEntry>,
    replace: Replace,
    report: &mut RestoreReport,
) -> Result<(), Problem> {
    let (set, restoring) = (node.crdt(), node.host().restoring());
    let Some((first, record)) = entries.first().zip(restoring.unfinished()) else {
        return import(ReplicaSet::import, node, set, entries, replace, report).await;
    };
    let batch = format!("value {} and its batch", first.key.escape_ascii());
    let me = node.host().disk().await.map_err(state::not_recorded)?;
    let absent = record.importer.clone().filter(|it| is_down(node, &it.node));
    if let Some(Disk { node: other, .. }) = absent.as_ref().filter(|it| !record.is_forgotten(it)) {
        let why = format!(
            "{other} is down and may have restored them, so counters and texts could double: start {other}, or run `purlin forget {other}` and wipe its disk"
        );
        report.failed.insert(batch, why);
        return Ok(());
    }
    wait_for_replicas(node).await?;
    let mut importing = Record { importer: Some(me), ..record.clone() };
    let unaware = state::record(node, importing.clone()).await?;
    if let Err(why) = check_majority(node, &unaware) {
        report.failed.insert(batch, why);
        return state::record(node, record).await.map(drop);
    } else if let Some(forgotten) = absent {
        importing.discard(&forgotten);
        state::record(node, importing).await?;
    }
    import(ReplicaSet::import, node, set, entries, replace, report).await?;
    let is_replicated =
        set.status().lag.iter().all(|lag| lag.writes == 0 || is_down(node, lag.node.name.as_str()));
    match restoring.unfinished().filter(|_| is_replicated) {
        Some(record) => state::record(node, Record { importer: None, ..record }).await.map(drop),
        None => Ok(()),
    }
}

/// Imports `entries` with `write`, and waits until they are on disk. Adds those that it skips to `report`.
pub(super) async fn import(
    write: impl Fn(&ReplicaSet, &ExportedEntry) -> Result<bool, StateError> + Send + 'static,
    node: &Node,
    set: &ReplicaSet,
    entries: Vec<ExportedEntry>,
    replace: Replace,
    report: &mut RestoreReport,
) -> Result<(), Problem> {
    if entries.is_empty() {
        return Ok(());
    }
    let target = set.clone();
    let import = compute(node, move || {
        restoring::exempt_now(|| {
            remove_other_entries(&target, &entries, replace)?;
            Ok(entries.into_iter().map(|entry| (write(&target, &entry), entry.key)).collect())
        })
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
