//! Reads the changes of a table.

use std::convert::Infallible;

use futures_util::FutureExt as _;
use purlin_host::Host;
use purlin_tables::{Change, ChangeKind, Json, Table, TableError, Tables, TablesCapability};
use serde::Deserialize;
use tokio::time::sleep;

use super::log::Log;
use crate::{
    Acks, BoxFuture, CHUNK_BYTES, CHUNK_MESSAGES, Description, Failure, Feed, Message, Numbering,
    PROGRESS_EVERY, Placement, Source,
};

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

    async fn session(&self, feed: &Feed) -> Result<Infallible, Failure> {
        let table = self.tables.table(&self.table).await.map_err(Failure::unavailable)?;
        let partition = feed.assign(table.name(), Numbering::Log).await?;
        let start = match partition.resume() {
            Some(start) => start,
            None => oldest(&table, 0).await.map_err(Failure::unavailable)? + 1,
        };
        let log = Log::new(partition, start);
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
        Description::new("table", &self.table, acknowledgement)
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
                let kept = oldest(table, after).await?;
                log.lose_until(kept + 1, DROPPED);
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

/// Searches for the least revision above `refused` from which a watch can start.
async fn oldest(table: &Table<Json>, mut refused: u64) -> Result<u64, TableError> {
    // A watch can always start at the table's last change.
    let mut accepted = table.info().await?.revision;
    if accepted <= refused {
        return Err(TableError::Invalid(format!(
            "revision {refused} is beyond the last change of {table:?}: rewind the pipeline to {accepted}"
        )));
    }
    while accepted - refused > 1 {
        let middle = refused.midpoint(accepted);
        match table.watch(middle).next().await {
            Ok(_) => accepted = middle,
            Err(TableError::Gap(_)) => refused = middle,
            Err(error) => return Err(error),
        }
    }
    Ok(accepted)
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
