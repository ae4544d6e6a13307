//! The durable state of pipelines: five tables in the system group, so backups include it.
//!
//! | table `purlin.` | one row for each |
//! |---|---|
//! | `pipelines` | pipeline: its source and sinks, its limits, and the totals of its dead letters |
//! | `pipeline-ledgers` | partition |
//! | `pipeline-marks` | partition and minute in which it changed |
//! | `pipeline-letters` | dead letter |
//! | `pipeline-chunks` | piece of a dead letter's message |
//!
//! All rows have version 1.

mod ledgers;
mod letters;

use std::{sync::Arc, time::Duration};

use purlin_core::Clock;
use purlin_tables::{Reopened, Row, Table, TableError, Tables, Transaction};
use serde::{Deserialize, Serialize};

use self::{
    ledgers::{LedgerRow, MarkRow},
    letters::{ChunkRow, LetterRow},
};
pub(crate) use self::{
    ledgers::{Mark, minute_of},
    letters::Burial,
};
use crate::{BoxFuture, Description, Notation, Overrides, PipelineError, SinkInfo, error::Result};

pub(crate) const PIPELINES_MAX: usize = 256;
/// The estimated size after which a transaction takes no further row. A row has at most 1 MiB.
const TRANSACTION_BYTES: usize = 768 << 10;
/// No name of a pipeline or a partition is longer.
const NAME_BYTES_MAX: usize = 300;

/// The values of the keys in `[pipelines]`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Config {
    pub(crate) retention: Duration,
    pub(crate) partitions_max: u64,
    pub(crate) letters_max: u64,
    pub(crate) letter_bytes_max: u64,
}

/// The store, before and after it is opened.
pub(crate) struct Storage {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) config: Config,
    tables: Tables,
    opened: Reopened<Store>,
}

/// The open tables.
pub(crate) struct Store {
    clock: Arc<dyn Clock>,
    config: Config,
    pub(crate) tables: Tables,
    ledgers: Table<LedgerRow>,
    marks: Table<MarkRow>,
    letters: Table<LetterRow>,
    chunks: Table<ChunkRow>,
    pipelines: Table<PipelineRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Row, Serialize, Deserialize)]
#[row(crate = purlin_tables, table = "purlin.pipelines")]
pub(crate) struct PipelineRow {
    #[row(key)]
    pub(crate) name: String,
    pub(crate) source: Description,
    pub(crate) notation: Notation,
    pub(crate) sinks: Vec<SinkInfo>,
    pub(crate) overrides: Overrides,
    pub(crate) is_paused: bool,
    /// The number and the size of the stored dead letters, and the last id that one got.
    pub(crate) letters: u64,
    pub(crate) letter_bytes: u64,
    pub(crate) last_letter: u64,
    /// The number of dead letters that were deleted after a successful replay.
    #[serde(default)]
    pub(crate) replayed: u64,
}

/// Hides the type of a request to the tables, whose depth would exceed the recursion limit of callers.
fn erased<'a, T>(request: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(request)
}

impl Storage {
    pub(crate) fn new(tables: Tables, clock: Arc<dyn Clock>, config: Config) -> Self {
        Self { clock, config, tables, opened: Reopened::new(|it| it.pipelines.is_lost()) }
    }

    /// Returns the store as a backup reads it.
    pub(crate) fn at(&self, source: &purlin_host::cut::Source) -> Self {
        Self::new(self.tables.at(source), Arc::clone(&self.clock), self.config)
    }

    pub(crate) fn restoring(&self) -> &purlin_host::restoring::Restoring {
        self.tables.restoring()
    }

    /// Whether all members use the same store.
    pub(crate) fn is_shared(&self) -> bool {
        self.tables.store() == "replicated"
    }

    /// Opens the store, and creates it if necessary.
    pub(crate) async fn create(&self) -> Result<&Store> {
        self.opened.cell().get_or_try_init(|| erased(self.open())).await
    }

    /// Opens the store if any member has created it.
    #[purlin_macros::compiled_once]
    pub(crate) async fn find(&self) -> Result<Option<&Store>> {
        if !self.opened.cell().initialized() {
            match erased(self.tables.table(PipelineRow::TABLE)).await {
                Err(TableError::NotFound(_)) => return Ok(None),
                found => drop(found?),
            }
        }
        self.create().await.map(Some)
    }

    /// Counts the partitions of all pipelines.
    pub(crate) async fn partitions(&self) -> Result<u64> {
        match self.find().await? {
            Some(store) => Ok(erased(store.ledgers.info()).await?.rows),
            None => Ok(0),
        }
    }

    #[purlin_macros::compiled_once]
    async fn open(&self) -> Result<Store> {
        Ok(Store {
            clock: Arc::clone(&self.clock),
            config: self.config,
            tables: self.tables.clone(),
            ledgers: self.tables.open().await?,
            marks: self.tables.open().await?,
            letters: self.tables.open().await?,
            chunks: self.tables.open().await?,
            // It is last, so that it proves that the others exist.
            pipelines: self.tables.open().await?,
        })
    }
}

impl Store {
    pub(crate) async fn names(&self) -> Result<Vec<String>> {
        Ok(erased(self.pipelines.query().all()).await?.into_iter().map(|row| row.name).collect())
    }

    pub(crate) async fn pipeline(&self, name: &str) -> Result<Option<PipelineRow>> {
        if name.len() > NAME_BYTES_MAX {
            return Ok(None);
        }
        Ok(self.pipelines.get(name).await?)
    }

    /// Stores the source and the sinks of `new`, and returns the whole row.
    #[purlin_macros::compiled_once]
    pub(crate) async fn register(&self, new: &PipelineRow) -> Result<PipelineRow> {
        let register = |tx: Transaction| async move {
            let stored = tx.get(&self.pipelines, &new.name).await?;
            if stored.is_none() && self.pipelines.info().await?.rows >= PIPELINES_MAX as u64 {
                return Err(PipelineError::Full(format!(
                    "the stored pipelines exceed limit {PIPELINES_MAX}: remove those that are not used"
                )));
            }
            let PipelineRow { name, source, notation, sinks, .. } = new.clone();
            let earlier = stored.clone().unwrap_or_default();
            let row = PipelineRow { name, source, notation, sinks, ..earlier };
            if stored.as_ref() != Some(&row) {
                tx.put(&self.pipelines, &row)?;
            }
            Ok(row)
        };
        erased(self.tables.transact(register)).await
    }

    pub(crate) async fn change(
        &self,
        name: &str,
        change: &(dyn Fn(&mut PipelineRow) + Sync),
    ) -> Result<()> {
        let change = |tx: Transaction| async move {
            let mut row = self.pipeline_in(&tx, name).await?;
            change(&mut row);
            Ok(tx.put(&self.pipelines, &row)?)
        };
        erased(self.tables.transact(change)).await
    }

    /// Deletes the pipeline's row last, so that an interrupted removal can be repeated.
    pub(crate) async fn remove(&self, name: &str) -> Result<()> {
        self.remove_ledgers(name).await?;
        let remove = |tx: Transaction| async move {
            match tx.get(&self.pipelines, name).await?.map_or(0, |row| row.letters) {
                0 => Ok(tx.delete(&self.pipelines, name)?),
                _ => Err(PipelineError::Conflict(format!("the pipeline {name} has started again"))),
            }
        };
        erased(self.tables.transact(remove)).await
    }

    async fn pipeline_in(&self, tx: &Transaction, name: &str) -> Result<PipelineRow> {
        tx.get(&self.pipelines, name).await?.ok_or_else(|| PipelineError::no_pipeline(name))
    }
}
