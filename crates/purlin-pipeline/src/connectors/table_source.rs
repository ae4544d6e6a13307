//! Reads the changes of a table.

use std::convert::Infallible;

use futures_util::FutureExt as _;
use purlin_host::Host;
use purlin_tables::{Change, ChangeKind, Json, Table, TableError, Tables, TablesCapability, Tail};
use serde::Deserialize;
use tokio::time::sleep;

use super::log::Log;
use crate::{
    Acks, BoxFuture, CHUNK_BYTES, CHUNK_MESSAGES, Description, Failure, Feed, Ledger, Message,
    Numbering, PROGRESS_EVERY, Placement, Progress, Source,
};

const KIND: &str = "table";
const TOO_LARGE: &str = "the row of this change was too large for a restore to keep the change";
const DROPPED: &str = "the group has dropped any changes at these revisions, because it keeps only \
                       the newest, or the table was created again or restored";

/// Reads the changes of a table in order, on one node, from the oldest that its group has kept.
///
/// A payload is `{"change": "put", "key": 7, "row": {…}}`. If the change is `deleted` or `expired`, the row
/// is null. The message's key is the row's key.
#[derive(Debug, Clone)]
#[must_use]
pub struct TableSource {
    tables: Tables,
    table: String,
}

/// A [`TableSource`] in the work file: `{ table = "orders" }`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableSourceOptions {
    table: String,
}

impl TableSourceOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        if self.table.is_empty() { Err("table needs a name".to_owned()) } else { Ok(()) }
    }

    /// Builds the source.
    ///
    /// # Errors
    /// An option is invalid, or the node has no tables.
    pub fn open(self, host: &Host) -> Result<TableSource, String> {
        self.check()?;
        let service = host.get::<TablesCapability>().map_err(|why| why.to_string())?;
        Ok(TableSource::new(service.tables(), self.table))
    }
}

impl TableSource {
    /// Reads the changes of `table`. The source connects when the table exists.
    pub fn new(tables: &Tables, table: impl Into<String>) -> Self {
        Self { tables: tables.clone(), table: table.into() }
    }

    /// If `source` reads a table, makes the next backup include the changes that `ledger` lacks.
    pub(crate) fn back_up_unread(tables: &Tables, source: &Description, ledger: &Ledger) {
        if let Some(next) = position(ledger).filter(|_| source.kind == KIND) {
            tables.back_up_tail(&source.target, next.saturating_sub(1));
        }
    }

    async fn session(&self, feed: &Feed) -> Result<Infallible, Failure> {
        let table = self.tables.table(&self.table).await.map_err(Failure::unavailable)?;
        let partition = feed.assign(table.name(), Numbering::Log).await?;
        let ledger = feed.ledgers().await?.into_iter().find(|it| it.0 == table.name());
        let ledger = ledger.unwrap_or_default().1;
        let start = match position(&ledger) {
            Some(start) => start,
            None => table.oldest_after(0).await.map_err(Failure::unavailable)? + 1,
        };
        let log = Log::new(partition, start);
        // To a pipeline that began after the restore, the restored rows are new.
        let is_due = |tail: &Tail| {
            start <= tail.rewritten && ledger.start.is_some_and(|first| first <= tail.through + 1)
        };
        if let Some(tail) = table.tail().await.map_err(Failure::unavailable)?.filter(is_due)
            // The restored rows are also new to a pipeline that has read the dropped table beyond the backup.
            && (start <= tail.through + 1
                || start > table.oldest_after(0).await.map_err(Failure::unavailable)?)
        {
            Box::pin(cross_restore(&table, &tail, &log)).await.map_err(Failure::unavailable)?;
        }
        let Err(error) = tokio::select! {
            biased;
            ended = read(&table, &log) => ended,
            ended = report(&table, &log) => ended,
        };
        Err(Failure::unavailable(error))
    }
}

impl Source for TableSource {
    fn describe(&self) -> Description {
        let acknowledgement =
            "the ledger has the revision; the group keeps its newest 64 MiB of changes in any case";
        Description::new(KIND, &self.table, acknowledgement)
    }

    fn placement(&self) -> Placement {
        Placement::Leased(vec!["changes".to_owned()])
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = acks.closed() => Ok(()),
                Err(failure) = Box::pin(self.session(&feed)) => Err(failure),
            }
        })
    }
}

/// Returns the revision at which the source continues.
fn position(ledger: &Ledger) -> Option<u64> {
    // Unless changes are being read again, the revisions up to the floor have none.
    let is_at_end = |next| !ledger.is_rewound && next >= ledger.read_end;
    ledger.next.map(|next| if is_at_end(next) { next.max(ledger.floor) } else { next })
}

/// Delivers the unread changes of a backup at their original revisions, so that a sink recognises those that
/// it has. Then passes over the writes of the restore.
async fn cross_restore(table: &Table<Json>, tail: &Tail, log: &Log) -> Result<(), TableError> {
    if log.next() <= tail.after {
        log.lose_until(tail.after + 1, DROPPED);
    }
    while log.next() <= tail.through {
        let (changes, mut messages) = (table.tail_changes(tail, log.next() - 1).await?, Vec::new());
        if changes.is_empty() {
            break;
        }
        for change in changes {
            match change {
                Ok(change) => messages.push((change.revision, message(&change))),
                Err(revision) => {
                    log.deliver(std::mem::take(&mut messages)).await;
                    log.pass_until(revision);
                    log.lose_until(revision + 1, TOO_LARGE);
                }
            }
        }
        log.deliver(messages).await;
    }
    // A row may have expired while the restore was still writing others.
    let mut watch = table.watch(table.oldest_after(0).await?.max(log.next() - 1));
    while watch.position() < tail.rewritten {
        let change = watch.next().await?;
        if change.kind == ChangeKind::Expired {
            log.deliver(vec![(change.revision, message(&change))]).await;
        } else if change.revision % CHUNK_MESSAGES as u64 == 0 {
            log.partition.progress(Progress::new());
        }
    }
    log.pass_until(tail.rewritten + 1);
    Ok(())
}

async fn read(table: &Table<Json>, log: &Log) -> Result<Infallible, TableError> {
    let mut watch = table.watch(log.next().saturating_sub(1));
    loop {
        let (mut messages, mut bytes, mut result) = (Vec::new(), 0, Some(watch.next().await));
        while let Some(Ok(change)) = &result {
            let message = message(change);
            bytes += message.size();
            messages.push((change.revision, message));
            let is_full = messages.len() == CHUNK_MESSAGES || bytes >= CHUNK_BYTES;
            result = if is_full { None } else { watch.next().now_or_never() };
        }
        log.deliver(messages).await;
        match result {
            Some(Err(TableError::Gap(after))) => {
                let (kept, has_dropped) = table.start_after(after).await?;
                match has_dropped {
                    true => log.lose_until(kept + 1, DROPPED),
                    false => log.pass_until(kept + 1),
                }
                watch = table.watch(kept);
            }
            Some(Err(error)) => return Err(error),
            _ => {}
        }
    }
}

async fn report(table: &Table<Json>, log: &Log) -> Result<Infallible, TableError> {
    let mut reported = 0;
    loop {
        let head = table.query().limit(1).page().await?.revision;
        let end = table.info().await?.revision + 1;
        log.report(end);
        // Without this, a later reader could not tell that the dropped changes were of other tables.
        if end <= log.next() && head > reported {
            log.partition.empty(log.next()..head + 1);
            reported = head;
        }
        sleep(PROGRESS_EVERY).await;
    }
}

fn message(Change { kind, key, row, .. }: &Change<Json>) -> Message {
    let change = match kind {
        ChangeKind::Put => "put",
        ChangeKind::Expired => "expired",
        _ => "deleted",
    };
    let row = row.as_ref().map_or("null", Json::as_str);
    let text = serde_json::from_str::<String>(key.as_str()).unwrap_or_else(|_| key.to_string());
    Message::new(format!(r#"{{"change":"{change}","key":{key},"row":{row}}}"#)).with_key(text)
}
