//! One attempt of a transaction: it reads this node's copy, and records what the commit must validate.
//!
//! - `retry`: commits an attempt, and repeats it after a conflict
//! - `turns`: lets the transactions of one node take turns at a busy row
//! - `overlay`: adds a transaction's own writes to a page
//! - `unknown_fields`: keeps the fields that the writer's type does not know

mod overlay;
mod retry;
mod turns;
mod unknown_fields;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::retry::report_effect;
use self::turns::Turn;
pub(crate) use self::{
    retry::{run, run_counted},
    turns::Turns,
    unknown_fields::{KeepUnknown, keep_unknown},
};
use crate::{
    Codec, Consistency, Definition, Entry, Json, Page, Query, Table, TableError, Tables, Write,
    limits::{READ_BYTES_MAX, READS_MAX, TRANSACTION_BYTES_MAX, WRITES_MAX, check_size},
    machine::{
        Header, PREFIX_BYTES, Put, Question, RangeCheck, RawPage, RawRow, Select, Time, Ttl,
        encode, rows_prefix,
    },
    outbox::OutboxItem,
    store::{Freshness, Group},
    write::RowChange,
};

/// The table with the greatest fencing token of each resource.
pub(crate) const FENCES: &str = "_fences";
/// What a read or a write adds to a commit apart from its key and row.
const ITEM_BYTES: usize = 24;

/// Reads and writes that take effect together, or not at all. See [`Tables::transact`].
///
/// Reads include the transaction's own writes. After an error of any method except one that reports a
/// stored row, the transaction cannot commit. A clone refers to the same transaction.
#[derive(Debug, Clone)]
pub struct Transaction(Arc<Mutex<Attempt>>);

#[derive(Debug, Default)]
struct Attempt {
    /// The group of the first table that was used.
    group: Option<Arc<Group>>,
    /// That table.
    first: Option<Table<Json>>,
    items: Vec<OutboxItem>,
    /// The table to which the items were written.
    outbox: Option<Table<Json>>,
    /// The last recovery against which that group's handles had been checked at that time.
    recovery: u64,
    /// The tag of that table, if it is in a sharded store.
    tag: Option<String>,
    reads: BTreeMap<Vec<u8>, (Option<Bytes>, Time)>,
    ranges: Vec<RangeCheck>,
    /// The rows that the ranges have returned, by the prefix of their table and the rest of their key.
    listed: BTreeMap<[u8; PREFIX_BYTES], BTreeMap<Bytes, Bytes>>,
    /// `None` deletes the row.
    writes: BTreeMap<Vec<u8>, Option<Put<Bytes>>>,
    /// The tables that may be written, if that is restricted.
    writable: Option<Arc<[String]>>,
    examined: usize,
    read_bytes: usize,
    commit_bytes: usize,
    /// Why the attempt must not commit.
    failure: Option<TableError>,
    turn: Option<Turn>,
    /// Whether an earlier attempt has reserved rows. It then does not wait for a turn.
    has_reservation: bool,
    /// Whether the first read is linearizable. If it is the only one, it needs no validation.
    starts_fresh: bool,
    requests: usize,
    /// Whether a read has waited for this node's earlier writes. Another wait would only let the rows
    /// that were read become stale.
    has_caught_up: bool,
}

#[derive(Serialize, Deserialize)]
struct Fence {
    name: String,
    token: u64,
}

impl Tables {
    /// Runs `body` on this node, and commits its writes if it returns `Ok`. It runs again whenever another
    /// transaction has changed what it read, so it must have no other effects: use [`Transaction::enqueue`] and
    /// [`Transaction::append`] for jobs and events. A write in `body` that bypasses the
    /// transaction is refused if the transaction has read that row.
    ///
    /// # Limits
    /// All tables must be in one group, or have one tag. The attempts may take 10 s together, and the commit 10 s more.
    ///
    /// # Errors
    /// The error of `body`, or a [`TableError`]. Only [`TableError::Store`] can have an unknown outcome.
    ///
    /// # Guarantees
    /// Transactions are strictly serializable, also for ranges. That covers the result of one that only
    /// reads, and an error of `body`. An attempt whose result is discarded may have seen rows from
    /// different moments, so return an error instead of asserting.
    ///
    /// # Cancel safety
    /// If the future is dropped during the commit, the outcome is unknown.
    pub fn transact<T, E, F>(
        &self,
        body: impl FnMut(Transaction) -> F,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TableError>,
    {
        run(Transaction::WITHIN, body)
    }

    /// As [`Tables::transact`], with another time limit for the attempts.
    ///
    /// # Errors
    /// As [`Tables::transact`].
    pub fn transact_within<T, E, F>(
        &self,
        within: Duration,
        body: impl FnMut(Transaction) -> F,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TableError>,
    {
        run(within, body)
    }
}

impl Transaction {
    pub(crate) const WITHIN: Duration = Duration::from_secs(10);

    /// Reads the row with `key`.
    ///
    /// # Errors
    /// The row does not decode, a limit is reached, or the table is in another group.
    pub async fn get<R: Codec>(
        &self,
        table: &Table<R>,
        key: &R::Lookup,
    ) -> Result<Option<R>, TableError> {
        Ok(self.entry(table, key).await?.map(|entry| entry.row))
    }

    /// As [`Transaction::get`], with the row's revision.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn entry<R: Codec>(
        &self,
        table: &Table<R>,
        key: &R::Lookup,
    ) -> Result<Option<Entry<R>>, TableError> {
        let key = self.record(table.row_key(key))?;
        let own = self.with(table, |attempt| Ok(attempt.writes.get(&key).cloned()))?;
        let (row, time) = match own {
            Some(put) => (put.map(|put| overlay::stored(&put)), Time::default()),
            None => self.stored(table, &key).await?,
        };
        row.map(|row| table.decode(&row, time)).transpose()
    }

    /// Reads one page of `query`. The commit fails if a row of its range has changed, left or entered.
    ///
    /// # Errors
    /// As [`Query::page`] and [`Transaction::get`].
    pub async fn page<R: Codec>(&self, query: &Query<R>) -> Result<Page<R>, TableError> {
        let select = self.record(query.first_page(false))?;
        query.decode(&select, self.select(query, select.clone()).await?)
    }

    /// Reads all pages of `query`.
    ///
    /// # Errors
    /// As [`Transaction::page`].
    pub async fn all<R: Codec>(&self, query: &Query<R>) -> Result<Vec<R>, TableError> {
        query.collect(|select| self.select(query, select)).await
    }

    /// Inserts or replaces `row` at the commit, which also checks the unique indexes.
    ///
    /// If the transaction has read the row, it keeps the stored fields that the Rust type does not know. To drop
    /// them, delete the row first.
    ///
    /// # Errors
    /// The row is invalid, a limit is reached, or the table is in another group.
    pub fn put<R: Codec>(&self, table: &Table<R>, row: &R) -> Result<(), TableError> {
        self.add(table, table.put(row).change)
    }

    /// Deletes the row with `key` at the commit.
    ///
    /// # Errors
    /// As [`Transaction::put`].
    pub fn delete<R: Codec>(&self, table: &Table<R>, key: &R::Lookup) -> Result<(), TableError> {
        self.add(table, table.delete(key).change)
    }

    /// Adds a put or a deletion with options, such as `table.put(&row).ttl(hour)`. A condition refers to
    /// the row as it was before this transaction.
    ///
    /// # Errors
    /// [`TableError::Mismatch`], or as [`Transaction::put`].
    pub async fn write<T>(&self, write: Write<T>) -> Result<(), TableError> {
        self.apply(&write).await
    }

    /// Commits only if no transaction in the group of `table` has used a greater `token` for the resource
    /// `name`. Pass the fencing token of a lock or lease, so that an earlier holder cannot write after a
    /// later one has.
    ///
    /// # Errors
    /// [`TableError::Fenced`], or as [`Transaction::get`].
    pub async fn fence<R>(
        &self,
        table: &Table<R>,
        name: &str,
        token: u64,
    ) -> Result<(), TableError> {
        let fences = self.record(Box::pin(table.beside(FENCES, "name")).await)?;
        let newest = self.get(&fences, &Json::from_value(name)?).await?;
        let newest = newest.map(|row| serde_json::from_str::<Fence>(row.as_str())).transpose();
        let newest = newest
            .map_err(|why| TableError::Undecodable(format!("invalid row in {FENCES}: {why}")));
        let name = name.to_owned();
        match self.record(newest)?.map(|fence| fence.token) {
            Some(newest) if newest > token => {
                self.record(Err(TableError::Fenced { name, token, newest }))
            }
            Some(newest) if newest == token => Ok(()),
            _ => self.put(&fences, &Json::from_value(&Fence { name, token })?),
        }
    }

    /// Refuses later writes to other tables than these. For Purlin's own crates.
    #[doc(hidden)]
    pub fn restrict_writes(&self, tables: Arc<[String]>) {
        self.0.lock().writable = Some(tables);
    }

    pub(crate) fn send(&self, item: OutboxItem) -> Result<(), TableError> {
        let mut attempt = self.0.lock();
        attempt.failure.clone().map_or(Ok(()), Err)?;
        attempt.items.push(item);
        let checked = check_size("the number of jobs and appends", attempt.items.len(), WRITES_MAX);
        drop(attempt);
        self.record(checked)
    }

    /// Writes the items after the body has ended. A failure keeps the attempt from committing.
    fn post_letters(&self) -> Option<BoxFuture<'_, ()>> {
        let mut attempt = self.0.lock();
        let items = std::mem::take(&mut attempt.items);
        if items.is_empty() || attempt.failure.is_some() {
            return None;
        }
        let first = attempt.first.clone().ok_or_else(|| {
            let text =
                "the transaction uses no table, so it has no outbox: enqueue or append directly";
            TableError::Invalid(text.to_owned())
        });
        Some(Box::pin(async move {
            let outbox = self.record(async { self.post(&first?, items).await }.await);
            self.0.lock().outbox = outbox.ok();
        }))
    }

    pub(crate) async fn apply<T>(&self, write: &Write<T>) -> Result<(), TableError> {
        let Write { table, change, expected, .. } = write;
        if let (Ok(change), Some(expected)) = (change, *expected) {
            let (row, _) = self.stored(table, &change.key).await?;
            let actual = row.map_or(0, |row| Header::split(&row).0.revision);
            if actual != expected {
                let (table, key) = (table.name().to_owned(), change.key_text(table.key()));
                return Err(TableError::Mismatch { table, key, expected, actual });
            }
        }
        self.add(table, change.clone())
    }

    fn add<R>(
        &self,
        table: &Table<R>,
        change: Result<RowChange, TableError>,
    ) -> Result<(), TableError> {
        self.with(table, |attempt| {
            let RowChange { key, put, keep_unknown } = change?;
            if table.id() != table.schema.id {
                let text = format!("a recovery has lost {table:?}: open it again");
                return Err(TableError::NotFound(text));
            }
            let is_reserved = table.name().rsplit('.').next().is_some_and(|it| it.starts_with('_'));
            if attempt
                .writable
                .as_ref()
                .is_some_and(|all| !is_reserved && all.iter().all(|it| it != table.name()))
            {
                return Err(TableError::Invalid(format!(
                    "{table:?} is not listed for this projection"
                )));
            }
            let size = |put: &Option<Put<Bytes>>| {
                ITEM_BYTES + key.len() + put.as_ref().map_or(0, |it| it.json.len())
            };
            let (mut put, earlier) = (put.ok(), attempt.writes.get(&key));
            if let (Some(put), Some(earlier)) =
                (put.as_mut().filter(|it| it.ttl == Ttl::Keep), earlier)
            {
                put.ttl = earlier.as_ref().map_or(Ttl::Never, |earlier| earlier.ttl);
            }
            if let Some((put, keep_unknown)) = put.as_mut().zip(keep_unknown)
                && let Some(replaced) = attempt.replaced_row(&key, put.version)
                && let Some(merged) = keep_unknown(put.version, replaced, &put.json)
            {
                put.json = merged.into();
            }
            attempt.commit_bytes = attempt.commit_bytes + size(&put) - earlier.map_or(0, size);
            attempt.writes.insert(key, put);
            Ok(())
        })
    }

    /// Reads a row without the transaction's writes. A second read gives the same result.
    async fn stored<R>(
        &self,
        table: &Table<R>,
        key: &[u8],
    ) -> Result<(Option<Bytes>, Time), TableError> {
        let known = |attempt: &mut Attempt| {
            Ok((attempt.reads.get(key).cloned(), attempt.turn.is_some() || attempt.has_reservation))
        };
        let (known, has_turn) = self.with(table, known)?;
        if let Some(read) = known {
            return Ok(read);
        }
        // A transaction has at most one turn, so turns cannot deadlock.
        if !has_turn && table.group.turns.is_busy(key) {
            let turn = Box::pin(Arc::clone(&table.group.turns).take(key.to_vec())).await;
            let mut attempt = self.0.lock();
            (attempt.turn, attempt.has_caught_up) = (turn, false);
        }
        let age = self.0.lock().next_freshness();
        let read = fetch(age, |age| table.fetch(key, age)).await;
        self.with(table, |attempt| {
            let read = read?;
            attempt.examined += 1;
            attempt.read_bytes += read.0.as_ref().map_or(0, Bytes::len);
            attempt.commit_bytes += ITEM_BYTES + key.len();
            Ok(attempt.reads.entry(key.to_vec()).or_insert(read).clone())
        })
    }

    async fn select<R: Codec>(
        &self,
        query: &Query<R>,
        select: Select,
    ) -> Result<RawPage, TableError> {
        let age = self.with(&query.table, |attempt| Ok(attempt.next_freshness()))?;
        let page = fetch(age, |age| query.fetch(select.clone(), age)).await;
        self.with(&query.table, |attempt| {
            let mut page = page?;
            let (prefix, through, count) =
                (page.prefix.clone(), page.next.clone(), page.rows.len());
            let check = RangeCheck { select, prefix, through, count, revision: page.revision };
            attempt.examined += page.examined;
            attempt.read_bytes += page.rows.iter().map(|row| row.stored.len()).sum::<usize>();
            attempt.commit_bytes += encode(&check).len();
            let key = |row: &RawRow| row.position.slice(row.position.len() - row.key_bytes..);
            let listed = attempt.listed.entry(rows_prefix(check.select.table)).or_default();
            listed.extend(page.rows.iter().map(|row| (key(row), row.stored.clone())));
            overlay::add_writes(&mut page, &check.select, &attempt.writes);
            attempt.ranges.push(check);
            Ok(page)
        })
    }

    /// Runs `change` on the attempt, and checks its group and its limits.
    fn with<R, T>(
        &self,
        table: &Table<R>,
        change: impl FnOnce(&mut Attempt) -> Result<T, TableError>,
    ) -> Result<T, TableError> {
        let mut attempt = self.0.lock();
        let result = attempt.enter(table).and_then(|()| change(&mut attempt));
        let result = result.and_then(|value| attempt.check_limits().map(|()| value));
        drop(attempt);
        self.record(result)
    }

    /// Keeps the attempt from committing if `result` is an error, because the caller may ignore that.
    fn record<T>(&self, result: Result<T, TableError>) -> Result<T, TableError> {
        result.inspect_err(|error| {
            self.0.lock().failure.get_or_insert_with(|| error.clone());
        })
    }
}

/// Repeats a refused read of a stale copy, which may lack a table or an index that was just created.
async fn fetch<T, F>(age: Freshness, read: impl Fn(Freshness) -> F) -> Result<T, TableError>
where
    F: Future<Output = Result<T, TableError>>,
{
    match read(age).await {
        Err(TableError::NotFound(_) | TableError::IndexNotReady(_) | TableError::NeedsScan(_))
            if age != Freshness::LATEST => {}
        other => return other,
    }
    Box::pin(read(Freshness::LATEST)).await
}

impl Attempt {
    fn enter<R>(&mut self, table: &Table<R>) -> Result<(), TableError> {
        self.failure.clone().map_or(Ok(()), Err)?;
        table.check_not_restoring()?;
        // Tags that share a shard in one cluster may not in another.
        let tag = table.name().split_once('{').and_then(|(_, rest)| rest.split_once('}'));
        if let Some((tag, _)) = tag
            && let first = self.tag.get_or_insert_with(|| tag.to_owned())
            && first != tag
        {
            return Err(TableError::CrossGroup(format!(
                "a transaction with the tag {{{first}}} cannot use {table:?}, which may be in another \
                 shard: give tables that change together one tag"
            )));
        }
        let group = self.group.get_or_insert_with(|| {
            self.recovery = table.group.handles.checked();
            self.first = Some(table.with_type());
            Arc::clone(&table.group)
        });
        if Arc::ptr_eq(group, &table.group) {
            return Ok(());
        }
        Err(TableError::CrossGroup(match group.name == table.group.name {
            true => {
                format!("{table:?} was opened on another node than the transaction's other tables")
            }
            false => format!(
                "a transaction in the group {} cannot use {table:?} of the group {}: keep tables that \
                 change together in one group",
                group.name, table.group.name
            ),
        }))
    }

    /// Returns the stored row if a query has returned it.
    fn listed_row(&self, key: &[u8]) -> Option<&Bytes> {
        let (prefix, rest) = key.split_first_chunk::<PREFIX_BYTES>()?;
        self.listed.get(prefix)?.get(rest)
    }

    /// Returns the JSON that a put replaces, if this attempt has read the row and it has this version.
    fn replaced_row(&self, key: &[u8], version: u32) -> Option<&[u8]> {
        let read = self.reads.get(key).and_then(|(row, _)| row.as_ref());
        let (header, stored) = Header::split(read.or_else(|| self.listed_row(key))?);
        match self.writes.get(key) {
            Some(own) => own.as_ref().filter(|it| it.version == version).map(|it| &it.json[..]),
            None => (header.version == version).then_some(stored),
        }
    }

    fn next_freshness(&mut self) -> Freshness {
        self.requests += 1;
        match std::mem::replace(&mut self.has_caught_up, true) {
            true => Freshness::Of(Consistency::Stale),
            false if self.starts_fresh && self.requests == 1 => Freshness::LATEST,
            false => Freshness::Monotonic,
        }
    }

    fn check_limits(&self) -> Result<(), TableError> {
        check_size("the number of rows that the transaction reads", self.examined, READS_MAX)?;
        check_size(
            "the size of the transaction's reads in bytes",
            self.read_bytes,
            READ_BYTES_MAX,
        )?;
        check_size(
            "the number of rows that the transaction writes",
            self.writes.len(),
            WRITES_MAX,
        )?;
        check_size("the size of the transaction in bytes", self.commit_bytes, TRANSACTION_BYTES_MAX)
    }
}

impl<R> Table<R> {
    /// Opens or creates one of Purlin's own tables in this table's group. For Purlin's own crates.
    #[doc(hidden)]
    pub async fn beside(&self, name: &str, key: &str) -> Result<Table<Json>, TableError> {
        if let Some(table) = self.find_beside(name).await? {
            return Ok(table);
        }
        let definition = Definition::new(self.name_beside(name), [key]);
        // The transaction itself has written nothing, even if this outcome is unknown.
        Table::define(Arc::clone(&self.group), definition).await.map_err(retry::not_done)
    }

    pub(crate) async fn find_beside(&self, name: &str) -> Result<Option<Table<Json>>, TableError> {
        let name = self.name_beside(name);
        let (mut found, _) =
            self.group.schemas(&Question::Find(&name), Freshness::Monotonic).await?;
        Ok(found.pop().map(|schema| Table::new(Arc::clone(&self.group), schema)))
    }

    pub(crate) fn name_beside(&self, name: &str) -> String {
        match self.name().rsplit_once('.') {
            Some((group, _)) => format!("{group}.{name}"),
            None => name.to_owned(),
        }
    }
}
