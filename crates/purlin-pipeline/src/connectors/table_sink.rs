//! Puts messages into a table.

use std::time::Duration;

use purlin_host::Host;
use purlin_tables::{
    Definition, Json, MARKERS, Table, TableError, Tables, TablesCapability, Transaction,
};
use serde::{Deserialize, Serialize};

use super::keys::{self, Remember};
use crate::{Batch, BoxFuture, Description, Failure, Message, Sink};

/// Puts each payload, which must be a JSON object, into a table. It replaces the row with the same key.
///
/// # Guarantees
/// A marker commits with each row. While it is [kept](Self::remember), a repeated message changes nothing,
/// and neither does one that precedes the row's last message in the same partition. A message without an
/// [identity](Message::identity) is written at least once.
#[derive(Debug, Clone)]
#[must_use]
pub struct TableSink {
    tables: Tables,
    options: TableSinkOptions,
}

/// A [`TableSink`] in the work file: `{ table = "orders", key = ["id"], version = 2, remember = "24h" }`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableSinkOptions {
    table: String,
    key: Option<Vec<String>>,
    version: Option<u32>,
    #[serde(default)]
    remember: Remember,
}

/// The newest message that a writer has put into one row from one partition. A message that has only an id
/// has a marker of its own, with position 0.
#[derive(Serialize, Deserialize)]
struct Marker {
    /// It begins with the table's name and a slash, unless it is a hash.
    id: String,
    position: u64,
    /// Set if the id is a hash, so that a restore of the table finds the marker.
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<String>,
}

impl TableSinkOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        if self.key.as_ref().is_some_and(Vec::is_empty) {
            return Err("key needs a field".to_owned());
        } else if self.version == Some(0) {
            return Err("version must be at least 1".to_owned());
        } else if self
            .table
            .rsplit('.')
            .next()
            .is_none_or(|it| it.is_empty() || it.starts_with('_'))
        {
            return Err(format!("the table name {:.120?} is empty or reserved", self.table));
        }
        self.remember.check()
    }

    /// Builds the sink.
    ///
    /// # Errors
    /// An option is invalid, or the node has no tables.
    pub fn open(self, host: &Host) -> Result<TableSink, String> {
        self.check()?;
        let service = host.get::<TablesCapability>().map_err(|why| why.to_string())?;
        Ok(TableSink { tables: service.tables().clone(), options: self })
    }
}

impl TableSink {
    /// Writes to `table`. Batches wait while it does not exist.
    pub fn new(tables: &Tables, table: impl Into<String>) -> Self {
        let options = TableSinkOptions { table: table.into(), ..TableSinkOptions::default() };
        Self { tables: tables.clone(), options }
    }

    /// Creates the table with these key fields if it does not exist.
    pub fn key(mut self, fields: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.key = Some(fields.into_iter().map(Into::into).collect());
        self
    }

    /// States the version of the rows. A table whose Rust type has upgrades requires it.
    pub fn version(mut self, version: u32) -> Self {
        self.options.version = Some(version);
        self
    }

    /// Sets how long a marker is kept, from 1 s to 365 days. Default 24 hours.
    pub fn remember(mut self, time: Duration) -> Self {
        self.options.remember = Remember(time);
        self
    }

    /// Returns the table and its markers.
    async fn open(&self) -> Result<[Table<Json>; 2], TableError> {
        let name = &self.options.table;
        let table = match &self.options.key {
            Some(key) => self.tables.create(&Definition::new(name, key)).await?,
            None => self.tables.table(name).await?,
        };
        let markers = table.beside(MARKERS, "id").await?;
        Ok([table, markers])
    }

    async fn put_all(&self, batch: Batch) -> Result<(), Failure> {
        self.options.check().map_err(Failure::unavailable)?;
        let tables = Box::pin(self.open()).await.map_err(Failure::unavailable)?;
        let (mut rows, table) = (Vec::with_capacity(batch.len()), &tables[0]);
        for message in batch.iter() {
            let text = str::from_utf8(message.payload())
                .map_err(|why| Failure::rejected(format!("the payload is not JSON: {why}")))?;
            let row = Json::parse(text).map_err(classify)?;
            let key = table.key_of(&row).map_err(classify)?;
            rows.push((row, marker(&batch, message, table.name(), &key)));
        }
        let written = self.tables.transact(|tx| self.put_new(tx, &tables, &rows));
        Box::pin(written).await.map_err(classify)
    }

    async fn put_new(
        &self,
        tx: Transaction,
        [table, markers]: &[Table<Json>; 2],
        rows: &[(Json, Option<Marker>)],
    ) -> Result<(), TableError> {
        for (row, marker) in rows {
            if let Some(marker) = marker {
                let stored = tx.get(markers, &Json::from_value(&marker.id)?).await?;
                let stored = stored.and_then(|it| serde_json::from_str::<Marker>(it.as_str()).ok());
                if stored.is_some_and(|stored| stored.position >= marker.position) {
                    continue;
                }
                let put = markers.put(&Json::from_value(marker)?);
                tx.write(put.ttl(self.options.remember.0)).await?;
            }
            tx.write(
                self.options.version.into_iter().fold(table.put(row), |put, it| put.version(it)),
            )
            .await?;
        }
        Ok(())
    }
}

impl Sink for TableSink {
    fn describe(&self) -> Description {
        let acknowledgement = format!(
            "the row is flushed, on a majority if the group is replicated; for {} a repeated message, \
             or an older one of the same partition, does not replace it; a message without a position \
             or id may be written twice",
            self.options.remember
        );
        Description::new("table", &self.options.table, acknowledgement)
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.put_all(batch))
    }
}

fn marker(batch: &Batch, message: &Message, table: &str, key: &Json) -> Option<Marker> {
    let (id, position) = match message.origin().filter(|origin| origin.is_stable) {
        // The length keeps the partition apart from the key.
        Some(crate::Origin { partition, position, .. }) => {
            (format!("{}/{}:{partition}:{key}", batch.writer(), partition.len()), *position)
        }
        None => (batch.idempotency_key(message)?, 0),
    };
    let id = keys::stored(format!("{table}/{id}"));
    Some(Marker { table: (!id.contains('/')).then(|| table.to_owned()), id, position })
}

fn classify(error: TableError) -> Failure {
    match error {
        TableError::Invalid(_)
        | TableError::TooLarge(_)
        | TableError::Duplicate(_)
        | TableError::NewerVersion(_) => Failure::rejected(error),
        error => Failure::unavailable(error),
    }
}
