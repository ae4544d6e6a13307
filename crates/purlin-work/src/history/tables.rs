//! The history of the embedded and replicated stores: the table `purlin.jobs`.
//!
//! A row has the job as `page`, and as text the values by which it can be found. Each argument is a
//! field whose name is a hash of its path, so an index that is declared later covers earlier rows.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use purlin_core::Fnv1a;
use purlin_tables::{
    Definition, IndexState, Json, Query, Reopened, Table, TableError, Tables, Transaction,
    limits::TTL_MAX,
};
use purlin_work_engine::{JobId, JobRecord, JobState};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Field, History, Moved, Rows};
use crate::store::{StoreError, StoreFuture};

const TABLE: &str = "purlin.jobs";
/// The fields of a job's arguments that a row has.
const ARGUMENTS_MAX: usize = 256;
/// A longer value is stored as its hash.
const VALUE_BYTES_MAX: usize = 64;
/// The size after which a transaction takes no further row. A row has less than 1 MiB.
const TRANSACTION_BYTES: usize = 900 * 1024;
/// The rows of one deletion, and the reads that run at once.
const ROWS_AT_ONCE: usize = 64;

type Result<T, E = TableError> = std::result::Result<T, E>;

#[derive(Serialize)]
struct Row<'a> {
    id: JobId,
    kind: String,
    queue: String,
    state: JobState,
    key: Option<String>,
    #[serde(flatten)]
    arguments: BTreeMap<String, String>,
    page: &'a str,
}

#[derive(Deserialize)]
struct Stored<'a> {
    id: JobId,
    page: &'a str,
}

struct TableRows {
    tables: Tables,
    definition: Definition,
    table: Reopened<Table<Json>>,
    /// The first fields of the indexes that are known to be built.
    ready: Mutex<Vec<String>>,
    is_mover: Box<dyn Fn() -> bool + Send + Sync>,
}

impl History {
    /// Moves ended jobs to `tables`, and keeps `keep` of them in memory.
    pub(crate) fn in_tables(
        tables: Tables,
        keep: u64,
        indexed: Vec<String>,
        is_mover: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Self {
        let columns = ["kind", "queue", "state"].map(Field::Column).into_iter();
        let fields = columns.chain(indexed.iter().map(|path| Field::Argument(path)));
        let definition = Definition::new(TABLE, ["id"]).index(["key", "state", "id"]);
        let definition = fields.fold(definition, |it, field| it.index([&*name(field), "id"]));
        let (table, ready) = (Reopened::new(Table::is_lost), Mutex::default());
        Self::new(TableRows { tables, definition, table, ready, is_mover }, keep, indexed)
    }
}

impl TableRows {
    async fn table(&self) -> Result<&Table<Json>> {
        self.table.cell().get_or_try_init(|| Box::pin(self.tables.create(&self.definition))).await
    }

    async fn is_ready(&self, field: &String) -> Result<bool> {
        if !self.ready.lock().contains(field) {
            let indexes = self.table().await?.info().await?.indexes.into_iter();
            let built = indexes.filter(|index| index.state == IndexState::Ready);
            *self.ready.lock() = built.filter_map(|it| it.fields.into_iter().next()).collect();
        }
        Ok(self.ready.lock().contains(field))
    }

    async fn write(&self, jobs: &[JobRecord], now_ms: u64) -> Result<()> {
        let (table, mut jobs) = (self.table().await?, jobs.iter().peekable());
        while jobs.peek().is_some() {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while let Some(job) = jobs.next_if(|_| bytes < TRANSACTION_BYTES) {
                let left_ms = job.expires_at.unwrap_or(u64::MAX).saturating_sub(now_ms);
                let row = row(job)?;
                // Encoding a page of jobs takes milliseconds, so let other tasks run meanwhile.
                tokio::task::coop::consume_budget().await;
                bytes += row.as_str().len();
                rows.push((row, Duration::from_millis(left_ms.max(1)).min(TTL_MAX)));
            }
            let rows = &rows;
            let put = |tx: Transaction| async move {
                for (row, ttl) in rows {
                    tx.write(table.put(row).ttl(*ttl)).await?;
                }
                Ok::<_, TableError>(())
            };
            Box::pin(self.tables.transact(put)).await?;
        }
        Ok(())
    }

    async fn remove(&self, ids: &[JobId]) -> Result<Vec<JobId>> {
        let (table, mut removed) = (self.table().await?, Vec::new());
        for ids in ids.chunks(ROWS_AT_ONCE) {
            let delete = |tx: Transaction| async move {
                let mut found = Vec::new();
                for id in ids {
                    let key = Json::from_value(id)?;
                    if tx.get(table, &key).await?.is_some() {
                        tx.delete(table, &key)?;
                        found.push(*id);
                    }
                }
                Ok::<_, TableError>(found)
            };
            removed.extend(Box::pin(self.tables.transact(delete)).await?);
        }
        Ok(removed)
    }

    async fn job(&self, id: JobId) -> Result<Vec<Moved>> {
        self.table().await?.get(&Json::from_value(&id)?).await?.iter().map(moved).collect()
    }

    async fn holders_of(&self, key: String) -> Result<Vec<Moved>> {
        let query = self.table().await?.query().eq("key", &key).backward().limit(1);
        // Most keys are new, and need only this read.
        match first_rows(query.clone()).await? {
            (only, false) => Ok(only),
            (_, true) => {
                let mut jobs = Vec::new();
                for state in JobState::ALL.into_iter().filter(|state| state.is_ended()) {
                    jobs.extend(first_rows(query.clone().eq("state", &state)).await?.0);
                }
                Ok(jobs)
            }
        }
    }

    async fn newest(
        &self,
        index: Option<(Field<'_>, &str)>,
        below: JobId,
        limit: u32,
    ) -> Result<(Vec<Moved>, Option<JobId>)> {
        let mut query = self.table().await?.query().lt("id", &below);
        if let Some((field, value)) = index
            && self.is_ready(&name(field)).await?
        {
            query = query.eq(&name(field), &shortened(value));
        }
        let (jobs, has_more) =
            first_rows(query.by(&["id"]).backward().limit(limit as usize)).await?;
        let next = jobs.last().filter(|_| has_more).map(|(id, _)| *id);
        Ok((jobs, next))
    }
}

impl Rows for TableRows {
    fn is_mover(&self) -> bool {
        (self.is_mover)()
    }

    fn open(&self) -> StoreFuture<'_, ()> {
        boxed(async { self.table().await.map(drop) })
    }

    fn put<'a>(&'a self, jobs: &'a [JobRecord], now_ms: u64) -> StoreFuture<'a, ()> {
        boxed(self.write(jobs, now_ms))
    }

    fn get<'a>(&'a self, ids: &'a [JobId]) -> StoreFuture<'a, Vec<Moved>> {
        let reads = stream::iter(ids.to_vec()).map(|id| self.job(id));
        boxed(reads.buffer_unordered(ROWS_AT_ONCE).try_concat())
    }

    fn holders<'a>(&'a self, keys: &'a [(&'a str, &'a str)]) -> StoreFuture<'a, Vec<Moved>> {
        let keys = Vec::from_iter(keys.iter().map(|(kind, key)| unique_key(kind, key)));
        let reads = stream::iter(keys).map(|key| self.holders_of(key));
        boxed(reads.buffer_unordered(ROWS_AT_ONCE).try_concat())
    }

    fn page<'a>(
        &'a self,
        index: Option<(Field<'a>, &'a str)>,
        below: JobId,
        limit: u32,
    ) -> StoreFuture<'a, (Vec<Moved>, Option<JobId>)> {
        boxed(self.newest(index, below, limit))
    }

    fn delete<'a>(&'a self, ids: &'a [JobId]) -> StoreFuture<'a, Vec<JobId>> {
        boxed(self.remove(ids))
    }
}

fn boxed<'a, T>(request: impl Future<Output = Result<T>> + Send + 'a) -> StoreFuture<'a, T> {
    Box::pin(async {
        request.await.map_err(|error| match error {
            TableError::Store(error) => error,
            other => StoreError::Unavailable(format!("table {TABLE}: {other}")),
        })
    })
}

/// Returns the first page that has rows, and whether more may follow.
async fn first_rows(mut query: Query<Json>) -> Result<(Vec<Moved>, bool)> {
    loop {
        let page = Box::pin(query.page()).await?;
        match &page.next {
            Some(next) if page.rows.is_empty() => query = query.after(next),
            next => {
                let jobs = page.rows.iter().map(|entry| moved(&entry.row));
                return Ok((jobs.collect::<Result<_>>()?, next.is_some()));
            }
        }
    }
}

fn row(record: &JobRecord) -> Result<Json> {
    let (job, mut arguments) = (&record.detail.job, BTreeMap::new());
    add_arguments("", &job.args, &mut arguments);
    Json::from_value(&Row {
        id: job.id,
        kind: shortened(&job.kind),
        queue: shortened(&job.queue),
        state: job.state,
        key: job.unique_key.as_ref().map(|key| unique_key(&job.kind, key)),
        arguments,
        page: &STANDARD.encode(record.page.as_ref().map_or(&[][..], |page| page.as_slice())),
    })
}

fn moved(row: &Json) -> Result<Moved> {
    parse(row.as_str())
}

pub(super) fn parse(row: &str) -> Result<Moved> {
    let damaged = || TableError::Undecodable("a row does not hold a job".to_owned());
    let Stored { id, page } = serde_json::from_str(row).ok().ok_or_else(damaged)?;
    Ok((id, STANDARD.decode(page).ok().ok_or_else(damaged)?))
}

/// Adds the scalars of the object `json`. No index can name the only field of encrypted arguments.
fn add_arguments(prefix: &str, json: &str, fields: &mut BTreeMap<String, String>) {
    let object: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    for (field, value) in object {
        let (path, value) = ([prefix, &field].concat(), value.get());
        if fields.len() >= ARGUMENTS_MAX || !super::is_indexable(&path) {
            continue;
        } else if value.starts_with('{') {
            add_arguments(&format!("{path}."), value, fields);
        } else if !value.starts_with('[') {
            // A failed parse builds an error message, so try only strings.
            let text = value.starts_with('"').then(|| serde_json::from_str::<String>(value).ok());
            let text = shortened(text.flatten().as_deref().unwrap_or(value));
            fields.insert(name(Field::Argument(&path)), text);
        }
    }
}

fn name(field: Field<'_>) -> String {
    match field {
        Field::Column(name) => name.to_owned(),
        Field::Argument(path) => format!("arg{:016x}", Fnv1a::hash(path.as_bytes())),
    }
}

fn unique_key(kind: &str, key: &str) -> String {
    shortened(&format!("{kind}\n{key}"))
}

fn shortened(value: &str) -> String {
    match value.len() > VALUE_BYTES_MAX {
        true => STANDARD.encode(digest(&SHA256, value.as_bytes())),
        false => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_scalars_outside_arrays_are_indexed() {
        let mut fields = BTreeMap::new();
        let args = r#"{"$encrypted": "x", "a": 7.0, "b": {"c": "\u0041", "d": [1]}}"#;
        add_arguments("", args, &mut fields);
        assert_eq!(fields["argaf63dc4c8601ec8c"], "7.0");
        assert_eq!((&*fields[&name(Field::Argument("b.c"))], fields.len()), ("A", 2));
    }
}
