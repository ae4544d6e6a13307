//! The ledger of each partition, and the marks from which an audit counts an interval.

use std::{sync::Arc, time::Duration};

use purlin_core::WallTime;
use purlin_pipeline_engine::runner::Change;
use purlin_tables::{Query, Row, Table, Transaction};
use serde::{Deserialize, Serialize};

use super::{NAME_BYTES_MAX, Store, TRANSACTION_BYTES, erased};
use crate::{Counts, Ledger, Numbering, PipelineError, error::Result};

const MINUTE: Duration = Duration::from_secs(60);
/// The rows that one transaction of a removal deletes.
const DELETIONS_MAX: usize = 1_000;

#[derive(Clone, Default, Row, Serialize, Deserialize)]
#[row(crate = purlin_tables, table = "purlin.pipeline-ledgers")]
pub(super) struct LedgerRow {
    #[row(key)]
    pipeline: String,
    #[row(key)]
    partition: String,
    /// The minute of the mark that was written last.
    marked: WallTime,
    ledger: Ledger,
}

/// The state of a partition before its first change in one minute.
#[derive(Row, Serialize, Deserialize)]
#[row(crate = purlin_tables, table = "purlin.pipeline-marks")]
pub(super) struct MarkRow {
    #[row(key)]
    pipeline: String,
    #[row(key)]
    partition: String,
    #[row(key)]
    minute: WallTime,
    mark: Mark,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) counts: Counts,
    pub(crate) floor: u64,
}

impl Mark {
    pub(crate) fn of(ledger: &Ledger) -> Self {
        Self { counts: ledger.counts, floor: ledger.floor }
    }
}

/// Returns the start of the minute that contains the time `earlier` before `now`.
pub(crate) fn minute_of(now: WallTime, earlier: Duration) -> WallTime {
    let seconds = Duration::from_millis(now.as_millis()).saturating_sub(earlier).as_secs();
    WallTime::from_millis((seconds - seconds % MINUTE.as_secs()) * 1_000)
}

/// Returns an upper bound of the size of a ledger's row and mark.
fn estimate(ledger: &Ledger) -> usize {
    8_192 + 42 * ledger.closed.as_slice().len() + 2_048 * ledger.holes.len()
}

impl Store {
    pub(crate) async fn ledgers(&self, pipeline: &str) -> Result<Vec<(String, Ledger)>> {
        let rows = erased(self.ledgers.query().eq("pipeline", pipeline).all()).await?;
        Ok(rows.into_iter().map(|row| (row.partition, row.ledger)).collect())
    }

    /// Returns the state before the first change since `minute`, if there was a change.
    pub(crate) async fn mark(
        &self,
        pipeline: &str,
        partition: &str,
        minute: WallTime,
    ) -> Result<Option<Mark>> {
        let first = erased(self.first_mark(pipeline, partition, minute).all()).await?.pop();
        Ok(first.map(|row| row.mark))
    }

    /// Changes the ledgers in as few transactions as their sizes allow.
    pub(crate) async fn update(
        &self,
        pipeline: &str,
        partitions: &[Arc<str>],
        change: Change<'_>,
    ) -> Result<Vec<Ledger>> {
        let mut all = Vec::with_capacity(partitions.len());
        while all.len() < partitions.len() {
            let first = all.len();
            let update = |tx: Transaction| async move {
                let (mut ledgers, mut bytes, now) = (Vec::new(), 0, self.clock.wall());
                for (at, partition) in partitions.iter().enumerate().skip(first) {
                    let stored = self.ledger_or_new(&tx, pipeline, partition).await?;
                    let mut ledger = stored.ledger.clone();
                    change(at, &mut ledger, now);
                    bytes += estimate(&ledger);
                    ledgers.push(self.replace(&tx, stored, ledger, now).await?);
                    if bytes >= TRANSACTION_BYTES {
                        break;
                    }
                }
                Ok::<_, PipelineError>(ledgers)
            };
            all.extend(erased(self.tables.transact(update)).await?);
        }
        Ok(all)
    }

    pub(crate) async fn rewind(
        &self,
        pipeline: &str,
        partition: &str,
        position: u64,
    ) -> Result<()> {
        let missing = || {
            PipelineError::NotFound(format!(
                "the pipeline {pipeline} has no partition {partition:.300}: its audit lists them"
            ))
        };
        if partition.len() > NAME_BYTES_MAX {
            return Err(missing());
        }
        let key = &(pipeline.to_owned(), partition.to_owned());
        let rewind = |tx: Transaction| async move {
            let stored = tx.get(&self.ledgers, key).await?.ok_or_else(missing)?;
            let (mut ledger, now) = (stored.ledger.clone(), self.clock.wall());
            check_rewind(&ledger, partition, position)?;
            ledger.rewind(position, now);
            self.replace(&tx, stored, ledger, now).await.map(drop)
        };
        erased(self.tables.transact(rewind)).await
    }

    pub(crate) async fn remove_ledgers(&self, pipeline: &str) -> Result<()> {
        let key = |row: LedgerRow| (row.pipeline, row.partition);
        self.delete_all(&self.ledgers, self.ledgers.query().eq("pipeline", pipeline), key).await?;
        let key = |row: MarkRow| (row.pipeline, row.partition, row.minute);
        self.delete_all(&self.marks, self.marks.query().eq("pipeline", pipeline), key).await
    }

    fn first_mark(&self, pipeline: &str, partition: &str, since: WallTime) -> Query<MarkRow> {
        let marks = self.marks.query().eq("pipeline", pipeline).eq("partition", partition);
        marks.ge("minute", &since).limit(1)
    }

    async fn delete_all<R: Row<Key: Sized + Send + Sync>>(
        &self,
        table: &Table<R>,
        query: Query<R>,
        key: fn(R) -> R::Key,
    ) -> Result<()> {
        let query = query.limit(DELETIONS_MAX);
        loop {
            let keys =
                &Vec::from_iter(erased(query.page()).await?.rows.into_iter().map(|it| key(it.row)));
            if keys.is_empty() {
                return Ok(());
            }
            let delete = |tx: Transaction| async move {
                keys.iter().try_for_each(|key| tx.delete(table, key))
            };
            erased(self.tables.transact(delete)).await?;
        }
    }

    async fn ledger_or_new(
        &self,
        tx: &Transaction,
        pipeline: &str,
        partition: &str,
    ) -> Result<LedgerRow> {
        let (key, limit) =
            ((pipeline.to_owned(), partition.to_owned()), self.config.partitions_max);
        match tx.get(&self.ledgers, &key).await? {
            Some(row) => Ok(row),
            // Partitions that are added at the same moment can exceed the limit by their number.
            None if erased(self.ledgers.info()).await?.rows >= limit => {
                Err(PipelineError::Full(format!(
                    "the partitions of all pipelines exceed limit {limit} (pipelines.partitions_max)"
                )))
            }
            None => Ok(LedgerRow { pipeline: key.0, partition: key.1, ..LedgerRow::default() }),
        }
    }

    /// Writes `ledger` if it differs from that of `row`, with a mark if one is due.
    async fn replace(
        &self,
        tx: &Transaction,
        mut row: LedgerRow,
        ledger: Ledger,
        now: WallTime,
    ) -> Result<Ledger> {
        if ledger == row.ledger {
            return Ok(ledger);
        }
        let (minute, mark) = (minute_of(now, Duration::ZERO), Mark::of(&row.ledger));
        // An interval begins up to a minute before its length says.
        let retention = self.config.retention + 2 * MINUTE;
        if minute != row.marked && mark != Mark::of(&ledger) {
            // After a clock has jumped back, an interval from this minute includes the later minutes too.
            let later =
                tx.all(&self.first_mark(&row.pipeline, &row.partition, minute)).await?.pop();
            let (pipeline, partition) = (row.pipeline.clone(), row.partition.clone());
            let mark = later.map_or(mark, |later| later.mark);
            let first = MarkRow { pipeline, partition, minute, mark };
            tx.write(self.marks.put(&first).ttl(retention)).await?;
            row.marked = minute;
        }
        row.ledger = ledger;
        let (put, expires) = (self.ledgers.put(&row), row.ledger.is_finished);
        let expires = expires && row.ledger.holes.is_empty();
        tx.write(if expires { put.ttl(retention) } else { put.permanent() }).await?;
        Ok(row.ledger)
    }
}

fn check_rewind(ledger: &Ledger, partition: &str, position: u64) -> Result<()> {
    let end = ledger.source_end.unwrap_or(0).max(ledger.read_end).max(ledger.floor);
    if ledger.numbering != Numbering::Log {
        Err(PipelineError::Invalid(format!(
            "the partition {partition} is not a log, so it has no position to move: publish the \
             messages again, or use the broker's tools"
        )))
    } else if ledger.is_finished {
        Err(PipelineError::Conflict(format!(
            "the partition {partition} has ended, so no node reads it: send its messages again"
        )))
    } else if position > end {
        let [position, end] = [position, end].map(|it| ledger.notation.format(it));
        Err(PipelineError::Invalid(format!(
            "the position {position} is after {end}, the known end of the partition {partition}"
        )))
    } else {
        Ok(())
    }
}
