//! Read models in tables.
//!
//! All generations use the same tables. The row `SCOPE/NAME` of `_checkpoints` names the generation that
//! owns them, and every transaction reads it, so an earlier one cannot write. `SCOPE/NAME/LANE` is the
//! checkpoint of a lane.

use std::sync::Arc;

use purlin_tables::{CHECKPOINTS, Json, Table, TableError, Tables, Transaction};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Projection, Sink,
    checkpoint::{Checkpoint, Mismatch},
    runner,
};
use crate::{
    Batch, EventError, HandlerError, Running, Scope, StoreError,
    backend::{Commit, Freshness},
};

/// The rows that one transaction deletes before a rebuild.
const CLEAR_ROWS: usize = 1_000;

impl Scope {
    /// Runs `projection` on this node, with its read model in the tables `owned`. They must exist in one
    /// group, and be empty at the first start. Each batch commits with its checkpoint in one transaction.
    ///
    /// A rebuild or a greater [`Projection::VERSION`] deletes all rows of these tables and fills them again,
    /// so readers see a partial read model meanwhile. To avoid that, run the new version under another name,
    /// into other tables.
    ///
    /// # Errors
    /// A table is missing, the setup failed, or a store did not answer. It is safe to repeat.
    pub async fn project_tables<P: Projection<Tx = Transaction>>(
        &self,
        tables: &Tables,
        owned: &[&str],
        projection: P,
    ) -> Result<Running, EventError> {
        let mut opened = Vec::new();
        for name in owned {
            opened.push(tables.table(name).await.map_err(convert)?);
        }
        let first = opened
            .first()
            .ok_or_else(|| EventError::Invalid("a projection needs a table".to_owned()))?;
        let sink = TableSink {
            scope: self.clone(),
            tables: tables.clone(),
            checkpoints: Box::pin(first.beside(CHECKPOINTS, "name")).await.map_err(convert)?,
            names: owned.iter().map(ToString::to_string).collect(),
            owned: opened,
            name: format!("{}/{}", self.name(), P::NAME),
            projection,
        };
        runner::start::<P>(self, sink).await
    }
}

fn convert(error: TableError) -> EventError {
    match error {
        TableError::Store(StoreError::Unknown(why)) => StoreError::Unavailable(why).into(),
        TableError::Store(error) => error.into(),
        error => EventError::Invalid(error.to_string()),
    }
}

struct TableSink<P> {
    scope: Scope,
    tables: Tables,
    checkpoints: Table<Json>,
    owned: Vec<Table<Json>>,
    names: Arc<[String]>,
    /// The key of the [`Owner`].
    name: String,
    projection: P,
}

/// A row of `_checkpoints`.
#[derive(Serialize, Deserialize)]
struct Named<T> {
    name: String,
    state: T,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    generation: u64,
    version: u32,
    /// Whether the rows of the previous generation are deleted, and the setup has run.
    is_ready: bool,
}

enum Handled {
    Done,
    NotOwner,
    Mismatch(Mismatch),
}

impl<P: Projection<Tx = Transaction>> TableSink<P> {
    async fn read<T: DeserializeOwned>(
        &self,
        tx: &Transaction,
        name: &str,
    ) -> Result<Option<T>, HandlerError> {
        let row = tx.get(&self.checkpoints, &Json::from_value(name)?).await?;
        let row = row.map(|row| serde_json::from_str::<Named<T>>(row.as_str())).transpose()?;
        Ok(row.map(|row| row.state))
    }

    fn write(&self, tx: &Transaction, name: &str, state: impl Serialize) -> Result<(), TableError> {
        tx.put(&self.checkpoints, &Json::from_value(&Named { name: name.to_owned(), state })?)
    }

    /// Takes one step towards owning empty tables. Returns whether no further step is needed.
    async fn take_over(&self, mut tx: Transaction, generation: u64) -> Result<bool, HandlerError> {
        let own = |is_ready| Owner { generation, version: P::VERSION, is_ready };
        let owner = self.read::<Owner>(&tx, &self.name).await?;
        if owner == Some(own(true)) {
            return Ok(true);
        }
        // This comes after the read above, so the commit fails if a later generation has taken over since.
        let (control, _) = self.scope.control(P::NAME, Freshness::Latest).await?;
        if control.building.or(control.live).is_none_or(|newest| newest.number != generation) {
            return Ok(true);
        }
        let lanes = self.checkpoints.query().prefix("name", &format!("{}/", self.name));
        let lanes = std::iter::once((&self.checkpoints, lanes));
        for (table, query) in
            lanes.chain(self.owned.iter().map(|it| (it, it.query()))).collect::<Vec<_>>()
        {
            let rows = tx.page(&query.limit(CLEAR_ROWS)).await?.rows;
            if rows.is_empty() {
                continue;
            } else if owner.is_none() && self.names.iter().any(|name| name == table.name()) {
                return Err(format!("{table:?} has rows that this projection did not write").into());
            }
            rows.iter().try_for_each(|entry| tx.delete(table, &table.key_of(&entry.row)?))?;
            self.write(&tx, &self.name, own(false))?;
            return Ok(false);
        }
        for table in &self.owned {
            tx.delete(&self.checkpoints, &Json::from_value(&table.restored_key())?)?;
        }
        tx.restrict_writes(Arc::clone(&self.names));
        self.projection.setup(&mut tx).await?;
        self.write(&tx, &self.name, own(true))?;
        Ok(true)
    }

    async fn apply(
        &self,
        mut tx: Transaction,
        generation: u64,
        batch: &Batch,
    ) -> Result<Handled, HandlerError> {
        if self.read(&tx, &self.name).await?
            != Some(Owner { generation, version: P::VERSION, is_ready: true })
        {
            return Ok(Handled::NotOwner);
        }
        let lane = format!("{}/{}", self.name, batch.lane);
        let checkpoint: Checkpoint = self.read(&tx, &lane).await?.unwrap_or_default();
        if let Some(mismatch) = checkpoint.compare(&self.scope, batch).await? {
            return Ok(Handled::Mismatch(mismatch));
        }
        tx.restrict_writes(Arc::clone(&self.names));
        for event in checkpoint.missing(batch) {
            self.projection.apply(&mut tx, event).await?;
        }
        self.write(&tx, &lane, checkpoint.after(batch))?;
        Ok(Handled::Done)
    }
}

impl<P: Projection<Tx = Transaction>> Sink for TableSink<P> {
    async fn prepare(&self, generation: u64, _: bool) -> Result<Commit, HandlerError> {
        while !self.tables.transact(|tx| Box::pin(self.take_over(tx, generation))).await? {}
        Ok(Commit::default())
    }

    async fn handle(&self, generation: u64, batch: &Batch) -> Result<(), HandlerError> {
        match self.tables.transact(|tx| Box::pin(self.apply(tx, generation, batch))).await? {
            Handled::Done => Ok(batch.commit(&Commit::default()).await.map(drop)?),
            Handled::Mismatch(it) => Box::pin(it.repair::<P>(&self.scope, generation, batch)).await,
            Handled::NotOwner => {
                // The generation that took the tables may have been abandoned.
                self.prepare(generation, false).await?;
                Err(HandlerError::temporary("the tables are being rebuilt"))
            }
        }
    }

    async fn is_restored(&self) -> Result<bool, HandlerError> {
        for table in &self.owned {
            if self.checkpoints.get(&Json::from_value(&table.restored_key())?).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn swap(&self, _: u64) -> Result<(), HandlerError> {
        Ok(())
    }
}
