//! The handle of one table, and reads of single rows.

use std::{
    fmt,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use purlin_core::backoff::Backoff;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep};

use crate::{
    Codec, Consistency, Definition, Entry, IndexState, Json, Row, StoreError, TableError,
    TableInfo, Transaction,
    capability::parts::part_of,
    column_types::ColumnTypes,
    definition::owned,
    machine::{self, Answer, Command, Header, Question, Schema, Time, row_key},
    store::{Freshness, Group},
    tables::SYSTEM_GROUP,
    transaction,
    value::Object,
};

/// The delays between the checks of an index build.
const BUILD_POLL: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// The rows that one transaction upgrades.
const UPGRADE_ROWS: usize = 200;

/// A table whose rows are `R`: a type with `#[derive(purlin::Row)]`, or [`Json`]. Cheap to clone.
///
/// # Guarantees
/// An acknowledged write is flushed: on a majority of the voters, or on the disk of a node without
/// voters. It changes the row and its indexes in one step.
pub struct Table<R> {
    pub(crate) group: Arc<Group>,
    /// Only its id, name and key stay current.
    pub(crate) schema: Arc<Schema>,
    /// The declared types that this handle checks.
    pub(crate) types: Option<Arc<ColumnTypes>>,
    is_lost: Arc<AtomicBool>,
    row: PhantomData<fn() -> R>,
}

impl<R> Clone for Table<R> {
    fn clone(&self) -> Self {
        self.with_type()
    }
}

impl<R> fmt::Debug for Table<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table {}", self.name())
    }
}

impl<R> Table<R> {
    pub(crate) fn new(group: Arc<Group>, schema: Schema) -> Self {
        let is_lost = group.handles.add(&schema);
        Self { group, schema: Arc::new(schema), types: None, is_lost, row: PhantomData }
    }

    /// Returns the id, or 0 if a recovery has lost the table. No table has that id.
    pub(crate) fn id(&self) -> u32 {
        if self.is_lost() { 0 } else { self.schema.id }
    }

    /// Whether a request has found that a recovery has lost the table. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Fails while a restore has closed this table. Purlin's own tables close only with their whole group.
    pub(crate) fn check_not_restoring(&self) -> Result<(), TableError> {
        let refusal = self.group.restoring.refusal(|pending| {
            let (group, name) = self.name().rsplit_once('.').unwrap_or_else(|| ("", self.name()));
            group != SYSTEM_GROUP && !name.starts_with('_') && pending.has(&part_of(self.name()))
        });
        refusal.map_or(Ok(()), |why| Err(StoreError::Unavailable(why).into()))
    }

    pub(crate) fn with_type<T>(&self) -> Table<T> {
        let (group, schema) = (Arc::clone(&self.group), Arc::clone(&self.schema));
        let (types, is_lost) = (self.types.clone(), Arc::clone(&self.is_lost));
        Table { group, schema, types, is_lost, row: PhantomData }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.schema.name
    }

    /// Returns the fields of the key.
    #[must_use]
    pub fn key(&self) -> &[String] {
        &self.schema.key
    }

    /// Returns the current definition and size.
    ///
    /// # Errors
    /// The table was removed, or the group did not answer.
    pub async fn info(&self) -> Result<TableInfo, TableError> {
        self.describe().await.map(TableInfo::from)
    }

    /// Waits, without a time limit, until every index is built.
    ///
    /// # Errors
    /// [`TableError::IndexNotReady`] if a build has failed or waits for a row.
    pub async fn indexes_ready(&self) -> Result<(), TableError> {
        let schema = self.builds_ended(|_| true).await?;
        let stopped = schema.indexes.iter().find(|index| index.state != IndexState::Ready);
        stopped.map_or(Ok(()), |index| Err(TableError::IndexNotReady(index.obstacle(&schema))))
    }

    /// Removes the index of `fields`.
    ///
    /// # Errors
    /// There is no such index, or the group did not answer.
    pub async fn remove_index(
        &self,
        fields: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<(), TableError> {
        self.group.execute(&Command::RemoveIndex(self.id(), owned(fields))).await.map(drop)
    }

    async fn describe(&self) -> Result<Schema, TableError> {
        let (mut found, _) =
            self.group.schemas(&Question::Describe(self.id()), Freshness::LATEST).await?;
        found.pop().ok_or_else(TableError::unreadable)
    }

    /// Waits until no index whose fields are `wanted` is being built.
    async fn builds_ended(&self, wanted: impl Fn(&[String]) -> bool) -> Result<Schema, TableError> {
        let (mut backoff, mut logged_at) = (BUILD_POLL, Instant::now());
        let mut schema = self.describe().await?;
        while let Some(index) = schema
            .indexes
            .iter()
            .find(|it| it.state == IndexState::Building && wanted(&it.definition.fields))
        {
            if logged_at.elapsed() >= PROGRESS_EVERY {
                tracing::info!("{}", index.obstacle(&schema));
                logged_at = Instant::now();
            }
            sleep(backoff.advance()).await;
            schema = self.describe().await?;
        }
        Ok(schema)
    }

    /// Returns the stored form of `key`.
    pub(crate) fn row_key(&self, key: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, TableError> {
        let (Schema { key: fields, name, .. }, mut buffer) = (&*self.schema, [0; 64]);
        // Most keys are one short value, which needs no allocation as JSON.
        let mut short = std::io::Cursor::new(&mut buffer[..]);
        if fields.len() == 1 && serde_json::to_writer(&mut short, key).is_ok() {
            let end = usize::try_from(short.position()).expect("it is within the buffer");
            let json = str::from_utf8(&buffer[..end]).expect("JSON is text");
            return Ok(row_key(self.id(), fields.iter().zip([json]))?);
        }
        let json = Json::from_value(key)?;
        if fields.len() == 1 {
            return Ok(row_key(self.id(), fields.iter().zip([json.as_str()]))?);
        }
        let parts = serde_json::from_str::<Vec<&RawValue>>(json.as_str()).ok();
        let Some(parts) = parts.filter(|parts| parts.len() == fields.len()) else {
            let text =
                format!("a key of {name} is an array of {}, not {json:.100}", fields.join(", "));
            return Err(TableError::Invalid(text));
        };
        Ok(row_key(self.id(), fields.iter().zip(parts.into_iter().map(RawValue::get)))?)
    }

    /// Returns the stored row, and the time from which to estimate its expiry.
    pub(crate) async fn fetch(
        &self,
        key: &[u8],
        age: Freshness,
    ) -> Result<(Option<Bytes>, Time), TableError> {
        self.check_not_restoring()?;
        match self.group.ask(&Question::Get(key), age).await? {
            Answer::Row(row, time) => Ok((row, time)),
            _ => Err(TableError::unreadable()),
        }
    }
}

impl Table<Json> {
    /// Returns the key of `row`: one value, or an array of several.
    ///
    /// # Errors
    /// `row` has no valid key.
    pub fn key_of(&self, row: &Json) -> Result<Json, TableError> {
        let row = Object::parse(row.as_str().as_bytes()).map_err(TableError::Invalid)?;
        self.schema.key_of(&row)?;
        Json::parse(row.values(self.key()))
    }
}

impl Group {
    /// Estimates the time until the row with `header` expires. `time` is that of the last log entry.
    pub(crate) fn ttl(&self, header: Header, time: Time) -> Option<Duration> {
        let passed = || time.log_ms + self.clock.wall().as_millis().saturating_sub(time.wall_ms);
        (header.expires_ms > 0)
            .then(|| Duration::from_millis(header.expires_ms.saturating_sub(passed())))
    }
}

impl<R: Codec> Table<R> {
    /// Reads the row with `key`. Await the result.
    pub fn get(&self, key: &R::Lookup) -> Get<'_, R, R> {
        Get {
            table: self,
            key: self.row_key(key),
            consistency: Consistency::default(),
            take: |it| it.row,
        }
    }

    /// As [`Table::get`], with the row's revision for a compare-and-set.
    pub fn entry(&self, key: &R::Lookup) -> Get<'_, R, Entry<R>> {
        Get {
            table: self,
            key: self.row_key(key),
            consistency: Consistency::default(),
            take: |it| it,
        }
    }

    /// Reads the row from this node's copy, which may be arbitrarily old. A row that is not cached blocks
    /// the thread on the disk.
    ///
    /// # Errors
    /// This node has no usable copy, or the row does not decode.
    pub fn get_local(&self, key: &R::Lookup) -> Result<Option<R>, TableError> {
        self.check_not_restoring()?;
        let key = self.row_key(key)?;
        let found =
            self.group.local(|rows| machine::get(rows, &key, |row| self.decode_row(row)))?;
        found.map_err(|rejection| self.group.local_error(rejection))?.transpose()
    }

    pub(crate) fn decode_row(&self, stored: &[u8]) -> Result<R, TableError> {
        let (Header { version, .. }, json) = Header::split(stored);
        let row = || self.schema.describe(json);
        if let Some(known) = R::row_version().filter(|known| version > *known) {
            let text = format!("{} has version {version}, and this code knows 1 to {known}", row());
            return Err(TableError::NewerVersion(text));
        }
        R::decode_row(version, json)
            .map_err(|why| TableError::Undecodable(format!("cannot decode {}: {why:.300}", row())))
    }

    pub(crate) fn decode(&self, stored: &[u8], time: Time) -> Result<Entry<R>, TableError> {
        let (header, row) = (Header::split(stored).0, self.decode_row(stored)?);
        let Header { revision, version, .. } = header;
        Ok(Entry { row, revision, version, ttl: self.group.ttl(header, time) })
    }
}

impl<R: Row> Table<R> {
    /// Rewrites the rows that have an earlier version or lack an indexed field, in many small transactions.
    /// Returns their number.
    ///
    /// An index holds the stored values. Call this after an upgrade that changes an indexed field, once no
    /// older code runs.
    ///
    /// # Errors
    /// A row does not decode, or the group did not answer. It is safe to repeat.
    pub async fn upgrade_rows(&self) -> Result<u64, TableError> {
        let (mut query, mut total) = (self.with_type::<Json>().query().limit(UPGRADE_ROWS), 0);
        loop {
            let step = transaction::run(Transaction::WITHIN, async |tx| {
                let (page, mut count) = (tx.page(&query).await?, 0);
                for Entry { row, version, .. } in page.rows.iter().filter(|it| is_outdated::<R>(it))
                {
                    let header = Header { version: *version, ..Header::default() };
                    tx.put(self, &self.decode_row(&header.join(row.as_str().as_bytes()))?)?;
                    count += 1;
                }
                Ok::<_, TableError>((page.next, count))
            });
            let (next, count) = Box::pin(step).await?;
            total += count;
            let Some(next) = next else { return Ok(total) };
            query = query.after(&next);
        }
    }

    /// Waits for the indexes that `R` declares, and rewrites the rows that their builds wait for.
    pub(crate) async fn complete_indexes(&self) -> Result<(), TableError> {
        let declared = Definition::of::<R>().indexes;
        let wanted = |fields: &[String]| declared.iter().any(|index| index.fields == fields);
        let mut has_upgraded = false;
        loop {
            let schema = self.builds_ended(&wanted).await?;
            let mut own = schema.indexes.iter().filter(|it| wanted(&it.definition.fields));
            match own.find(|index| index.state != IndexState::Ready) {
                None => return Ok(()),
                Some(index)
                    if index.is_maintained() && !std::mem::replace(&mut has_upgraded, true) =>
                {
                    tracing::info!("{}; rewriting such rows", index.obstacle(&schema));
                    self.upgrade_rows().await?;
                }
                Some(index) => return Err(TableError::IndexNotReady(index.obstacle(&schema))),
            }
        }
    }
}

fn is_outdated<R: Row>(entry: &Entry<Json>) -> bool {
    let lacks_field = |row: Object<'_>| {
        R::INDEXES
            .iter()
            .chain(R::UNIQUE)
            .copied()
            .flatten()
            .any(|field| row.get(field) == Ok(None))
    };
    let order = entry.version.cmp(&crate::row::version_of::<R>());
    order.is_lt()
        || (order.is_eq() && Object::parse(entry.row.as_str().as_bytes()).is_ok_and(lacks_field))
}

/// A read of one row. Await it for a `Result<Option<T>, TableError>`.
#[derive(Debug)]
#[must_use = "a read does nothing until it is awaited"]
pub struct Get<'a, R, T> {
    table: &'a Table<R>,
    key: Result<Vec<u8>, TableError>,
    consistency: Consistency,
    take: fn(Entry<R>) -> T,
}

impl<R, T> Get<'_, R, T> {
    /// Sets how recent the row must be. The default is [`Consistency::Linearizable`].
    pub fn read(self, consistency: Consistency) -> Self {
        Self { consistency, ..self }
    }
}

impl<'a, R: Codec, T: 'a> IntoFuture for Get<'a, R, T> {
    type Output = Result<Option<T>, TableError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { table, key, consistency, take } = self;
        Box::pin(async move {
            let (row, time) = table.fetch(&key?, Freshness::Of(consistency)).await?;
            row.map(|row| table.decode(&row, time).map(take)).transpose()
        })
    }
}
