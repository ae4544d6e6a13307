//! The tail of a table: its last changes before a backup, with their revisions.
//!
//! A restore writes each row as a new change. A reader whose position is in the same backup continues with
//! the tail, and then passes over those writes. The restore stores tails in the table `_restored`: a
//! [`Tail`] under the table's name, and each [`TailChange`] under `NAME/REVISION`.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::backup::REVISION_GAP;
use crate::{
    Change, ChangeKind, Json, Table, TableError, Tables,
    limits::{ROW_BYTES_MAX, TABLES_MAX},
    machine::{Changes, Header, Question, Schema},
    store::{Freshness, Group},
};

pub(super) const RESTORED: &str = "_restored";
/// How long a restored tail is kept. Its changes are kept twice as long, so that none expires before it.
const KEPT_FOR: Duration = Duration::from_hours(30 * 24);
/// The changes in one transaction of a restore, and in one read.
const CHANGES_MAX: usize = 1_000;
/// The greatest row that fits into a row of `_restored`.
const JSON_BYTES_MAX: usize = ROW_BYTES_MAX - 512;

/// The revisions of a restored tail. For Purlin's own crates.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tail {
    id: String,
    /// It has the changes after this revision.
    pub after: u64,
    /// The revision of the backup.
    pub through: u64,
    /// The last change that the restore has made to the table.
    pub rewritten: u64,
}

#[derive(Serialize, Deserialize)]
struct TailChange {
    id: String,
    revision: u64,
    kind: ChangeKind,
    /// The row of a put, or else the key. `None` if it is too large.
    json: Option<Json>,
}

/// One page of a tail in a backup. The last has no changes.
#[derive(Serialize, Deserialize)]
pub(super) struct TailPiece {
    pub(super) table: String,
    /// The group's revision when its export began.
    begun: u64,
    after: u64,
    through: u64,
    changes: Vec<Saved>,
}

/// A change with its revision, and its row or key. That is empty if an earlier restore could not keep it.
type Saved = (u64, ChangeKind, String);

/// The export of one tail.
pub(super) struct TailExport {
    schema: Schema,
    after: u64,
    copied: u64,
    /// The tail of the restore that has created the table, if a reader has not passed it. It replaces that restore's writes.
    earlier: Option<Tail>,
}

impl Tables {
    /// Makes the next backup of this node include the changes of `table` after `revision`. For Purlin's
    /// own crates.
    #[doc(hidden)]
    pub fn back_up_tail(&self, table: &str, revision: u64) {
        self.inner.tails.lock().entry(table.to_owned()).or_default().insert(revision);
    }
}

impl TailExport {
    /// Takes the request for the tail of a table, if there is one.
    pub(super) async fn requested(
        tables: &Tables,
        group: &Arc<Group>,
        schema: &Schema,
    ) -> Result<Option<Self>, TableError> {
        let readers = tables.inner.tails.lock().remove(&schema.name).unwrap_or_default();
        let Some(mut after) = readers.first().copied() else { return Ok(None) };
        let mut earlier = None;
        if after < schema.created {
            let tail = Table::<Json>::new(Arc::clone(group), schema.clone()).tail().await?;
            // A reader that began after that restore needs its writes.
            let is_common =
                |it: &Tail| readers.iter().all(|at| *at <= it.through || *at >= it.rewritten);
            // Otherwise the changes of the earlier table with this name are gone.
            let Some(tail) = tail.filter(|it| after <= it.through && is_common(it)) else {
                return Ok(None);
            };
            (after, earlier) = (after.max(tail.after), Some(tail));
        }
        Ok(Some(Self { schema: schema.clone(), after, copied: after, earlier }))
    }

    /// Reads the next changes of the earlier tail. After its last, the export continues with the table's own.
    async fn next_earlier(&mut self, table: &Table<Json>) -> Result<Vec<Saved>, TableError> {
        let Some(tail) = self.earlier.as_ref().filter(|_| self.copied < self.schema.created) else {
            return Ok(Vec::new());
        };
        let saved = |change: Result<Change<Json>, u64>| match change {
            Ok(Change { revision, kind, key, row }) => {
                (revision, kind, row.unwrap_or(key).to_string())
            }
            Err(revision) => (revision, ChangeKind::Put, String::new()),
        };
        let changes =
            Vec::from_iter(table.tail_changes(tail, self.copied).await?.into_iter().map(saved));
        self.copied = changes.last().map_or(self.schema.created, |it| it.0);
        Ok(changes)
    }

    /// Returns the next piece, and whether it is the last.
    pub(super) async fn next(
        &mut self,
        group: &Arc<Group>,
        (begun, through): (u64, u64),
    ) -> Result<(TailPiece, bool), TableError> {
        let table = Table::<Json>::new(Arc::clone(group), self.schema.clone());
        let mut changes = self.next_earlier(&table).await?;
        let rewritten = self.earlier.as_ref().map_or(0, |it| it.rewritten);
        while changes.is_empty() && self.copied < through {
            let request = Changes { table: Some(self.schema.id), after: self.copied, through };
            match group.changes(request, Freshness::Monotonic).await {
                Ok(page) => {
                    self.copied = page.position;
                    changes.extend(page.changes.iter().map(|(_, kind, stored)| {
                        let (header, json) = Header::split(stored);
                        (header.revision, *kind, String::from_utf8_lossy(json).into_owned())
                    }));
                    changes.retain(|it| it.0 > rewritten || it.1 == ChangeKind::Expired);
                }
                Err(TableError::Gap(refused)) => {
                    let (start, has_dropped) = table.start_after(refused).await?;
                    self.copied = start.min(through);
                    self.after =
                        if has_dropped && start > rewritten { self.copied } else { self.after };
                }
                Err(error) => return Err(error),
            }
        }
        let (table, is_last) = (self.schema.name.clone(), changes.is_empty());
        Ok((TailPiece { table, begun, after: self.after, through, changes }, is_last))
    }
}

impl TailPiece {
    /// Stores the piece. The table's rows must be restored.
    pub(super) async fn restore(self, tables: &Tables) -> Result<(), TableError> {
        let Self { table: name, begun, after, through, changes } = self;
        let table = tables.table(&name).await?;
        let (restore, is_merged) =
            (tables.restoring().unfinished(), tables.restoring().is_merged("tables"));
        // In a table that was in use before this restore, the restore's writes are real changes.
        let is_new = table.schema.created > begun.max(REVISION_GAP)
            && !restore.as_ref().is_some_and(|it| is_merged && table.schema.created < it.began_at);
        // A repeated restore has written the rows again. If the table was closed to clients, the tail must cover those writes.
        let is_closed = restore.is_some() && !is_merged;
        if !is_new || (!is_closed && table.tail().await?.is_some()) {
            return Ok(());
        }
        if table.find_beside(RESTORED).await?.is_none() {
            // Each tag needs its own table of tails, and still has to get one for its types.
            let tables_max = if name.contains(".{") { TABLES_MAX / 2 } else { TABLES_MAX - 1 };
            if table.group.schemas(&Question::List, Freshness::Monotonic).await?.0.len()
                >= tables_max
            {
                tracing::warn!(
                    table = name,
                    "the group has too many tables: pipelines will take the restored rows for changes"
                );
                return Ok(());
            }
        }
        let restored = &table.beside(RESTORED, "id").await?;
        if changes.is_empty() {
            let tail = Tail { id: name, after, through, rewritten: table.info().await?.revision };
            return restored.put(&Json::from_value(&tail)?).ttl(KEPT_FOR).await.map(drop);
        }
        let row = |(revision, kind, json): &Saved| {
            let json = (1..=JSON_BYTES_MAX)
                .contains(&json.len())
                .then(|| Json::parse(json))
                .transpose()?;
            let id = table.tail_id(*revision);
            Json::from_value(&TailChange { id, revision: *revision, kind: *kind, json })
        };
        for part in changes.chunks(CHANGES_MAX) {
            let rows = &part.iter().map(row).collect::<Result<Vec<_>, _>>()?;
            let put_all = |tx: crate::Transaction| async move {
                for row in rows {
                    tx.write(restored.put(row).ttl(2 * KEPT_FOR)).await?;
                }
                Ok::<_, TableError>(())
            };
            tables.transact(put_all).await?;
        }
        Ok(())
    }
}

#[doc(hidden)]
impl Table<Json> {
    /// Returns the tail of the restore that has created this table.
    pub async fn tail(&self) -> Result<Option<Tail>, TableError> {
        let Some(restored) = self.find_beside(RESTORED).await? else { return Ok(None) };
        let row = restored.get(&Json::from_value(&self.name())?).await?;
        let tail = row.as_ref().map(decode::<Tail>).transpose()?;
        Ok(tail.filter(|tail| tail.rewritten >= self.schema.created))
    }

    /// Returns the next changes of `tail` after `revision`, or none at its end. An `Err` is the revision of
    /// a change that was too large to keep.
    pub async fn tail_changes(
        &self,
        tail: &Tail,
        revision: u64,
    ) -> Result<Vec<Result<Change<Json>, u64>>, TableError> {
        let Some(restored) = self.find_beside(RESTORED).await? else { return Ok(Vec::new()) };
        let query = restored.query().limit(CHANGES_MAX);
        let query = query.gt("id", &self.tail_id(revision)).le("id", &self.tail_id(tail.through));
        let mut changes = Vec::new();
        for entry in query.page().await?.rows {
            let TailChange { revision, kind, json, .. } = decode(&entry.row)?;
            changes.push(match json {
                Some(row) if kind == ChangeKind::Put => {
                    Ok(Change { revision, kind, key: self.key_of(&row)?, row: Some(row) })
                }
                Some(key) => Ok(Change { revision, kind, key, row: None }),
                None => Err(revision),
            });
        }
        Ok(changes)
    }

    fn tail_id(&self, revision: u64) -> String {
        format!("{}/{revision:020}", self.name())
    }
}

fn decode<T: serde::de::DeserializeOwned>(row: &Json) -> Result<T, TableError> {
    serde_json::from_str(row.as_str())
        .map_err(|why| TableError::Undecodable(format!("cannot decode a row of {RESTORED}: {why}")))
}
