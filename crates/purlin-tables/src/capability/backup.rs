//! The tables' part of a backup. A page is a group's name and a [`Piece`] in postcard: format 1.
//!
//! Without a cut, each page of rows follows the changes up to its moment. After the last, a group is therefore
//! restored as it was at one revision. Indexes come last, because earlier states may have duplicates.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use purlin_core::postcard;
use purlin_host::{
    BackupError, BackupPart, BoxFuture, Host, Page, Pages,
    cut::{Pinning, Source},
    selection::Selection,
};
use serde::{Deserialize, Serialize};

use super::{
    parts::{self, part_of},
    tail::{RESTORED, TailExport, TailPiece},
};
use crate::{
    ChangeKind, Consistency, Definition, Json, StoreError, Table, TableError, Tables,
    column_types::{ColumnTypes, TYPES_TABLE},
    definition::{as_shard, is_group},
    limits::{PAGE_ROWS_MAX, TABLES_MAX, TTL_MAX},
    machine::{Changes, Command, Header, Question, Schema, Time, encode},
    outbox::{OUTBOX, OutboxRow},
    store::{Freshness, Group},
};

pub(super) const FORMAT: u32 = 1;
/// How far revisions jump if the clock is behind the backup. No group reaches this number without a jump.
pub(super) const REVISION_GAP: u64 = 1 << 36;
/// A transaction of a restore ends with the row that reaches this size.
const RESTORE_BYTES: usize = 256 << 10;
/// The rows that a restore compares with a table at once.
const LOOKUPS_MAX: usize = 64;
/// An outbox is read whole, and exported in pages of this size.
const OUTBOX_PAGE_BYTES: usize = 1 << 20;
/// How long a restore waits for each table's indexes. Longer builds continue in the background.
const INDEXES_WITHIN: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
pub(super) enum Piece {
    /// The group's revision, and its tables without their indexes.
    Tables(u64, Vec<Definition>),
    Rows(Vec<Saved>),
    Indexes(Definition),
    Tail(TailPiece),
    /// A table's declared types. They replace its row in `_types`, which a selection or a new name would lose.
    Types(String, ColumnTypes),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Saved {
    pub(super) table: String,
    /// The row. If `version` is 0, this is the key of a deleted row.
    pub(super) json: String,
    pub(super) version: u32,
    pub(super) ttl_ms: Option<u64>,
}

impl Saved {
    fn is_of_outbox(&self) -> bool {
        self.table.rsplit('.').next() == Some(OUTBOX)
    }

    /// Returns the row as a restore writes it.
    pub(super) fn restored(&self) -> Cow<'_, str> {
        let marked = self.is_of_outbox().then(|| OutboxRow::mark_restored(&self.json)).flatten();
        marked.map_or(Cow::Borrowed(&self.json), Cow::Owned)
    }
}

/// The export of one group.
struct Export {
    group: Arc<Group>,
    schemas: Vec<Schema>,
    /// The table whose rows are read next, and the cursor in it.
    at: (usize, Option<bytes::Bytes>),
    /// The changes up to `copied` are exported. Those up to `needed` come before the rows in `held`.
    copied: u64,
    needed: u64,
    held: VecDeque<Saved>,
    /// The revision at which the export began.
    begun: u64,
    /// The tail that is being exported. Tails follow the last row.
    tail: Option<TailExport>,
}

impl Schema {
    fn holds_types(&self) -> bool {
        self.is_beside(TYPES_TABLE)
    }

    /// It includes a failed index, so that the restored cluster has its alarm too.
    fn definition(&self, with_indexes: bool) -> Definition {
        let indexes = self.indexes.iter().filter(|_| with_indexes);
        let indexes = indexes.map(|index| index.definition.clone()).collect();
        Definition {
            name: self.name.clone(),
            key: self.key.clone(),
            version: self.version,
            indexes,
        }
    }
}

/// With jobs or events, a table brings the rows of its outbox. Its last transactions would otherwise lack theirs.
fn selected(schemas: &[Schema], selection: &Selection) -> Vec<Schema> {
    let is_named = |it: &Schema| selection.has(&part_of(&it.name));
    let start = |it: &Schema| it.name.rsplit_once('.').map(|(start, _)| start.to_owned());
    let is_needed = |outbox: &Schema| {
        outbox.is_beside(OUTBOX)
            && outbox.rows > 0
            && (selection.has("jobs") || selection.may_have("events/"))
            && !selection.skips(&part_of(&outbox.name))
            && schemas.iter().any(|it| is_named(it) && start(it) == start(outbox))
    };
    schemas.iter().filter(|it| is_named(it) || is_needed(it)).cloned().collect()
}

impl Export {
    async fn begin(
        group: Arc<Group>,
        selection: &Selection,
    ) -> Result<(Self, Vec<Piece>), TableError> {
        let (mut schemas, revision) = group.schemas(&Question::List, Freshness::LATEST).await?;
        // The pieces of types and tails replace these two tables.
        schemas.retain(|it| !it.holds_types() && !it.is_beside(RESTORED));
        let schemas = selected(&schemas, selection);
        let definitions: Vec<_> = schemas.iter().map(|it| it.definition(false)).collect();
        let first = (!schemas.is_empty()).then_some(Piece::Tables(revision, definitions));
        Ok((
            Self {
                group,
                schemas,
                at: (0, None),
                copied: revision,
                needed: revision,
                held: VecDeque::new(),
                begun: revision,
                tail: None,
            },
            Vec::from_iter(first),
        ))
    }

    /// Returns `None` after the last row and change.
    async fn next_rows(&mut self) -> Result<Option<Vec<Saved>>, TableError> {
        if self.copied < self.needed {
            let request = Changes { table: None, after: self.copied, through: self.needed };
            let page = self.group.changes(request, Freshness::Monotonic).await?;
            self.copied = page.position;
            let saved = page.changes.iter().filter_map(|(table, kind, row)| {
                let saved =
                    self.save(self.schemas.iter().find(|it| it.id == *table)?, row, page.time);
                Some(Saved {
                    version: if *kind == ChangeKind::Put { saved.version } else { 0 },
                    ..saved
                })
            });
            return Ok(Some(saved.collect()));
        }
        if !self.held.is_empty() {
            let mut bytes = 0;
            let fits = |it: &&Saved| {
                bytes += it.json.len();
                !it.is_of_outbox() || bytes <= OUTBOX_PAGE_BYTES
            };
            let count = self.held.iter().take(PAGE_ROWS_MAX).take_while(fits).count().max(1);
            return Ok(Some(self.held.drain(..count).collect()));
        }
        let Some(schema) = self.schemas.get(self.at.0) else { return Ok(None) };
        let query = Table::<Json>::new(Arc::clone(&self.group), schema.clone())
            .query()
            .limit(PAGE_ROWS_MAX);
        let first_page = query.first_page(false)?;
        let fetch = |after| {
            query
                .fetch(crate::machine::Select { after, ..first_page.clone() }, Freshness::Monotonic)
        };
        let mut page = fetch(self.at.1.take()).await?;
        // An outbox is delivered in the order of its commits, and a restore writes rows in the order of the backup.
        if schema.is_beside(OUTBOX) {
            while page.next.is_some()
                && let later = fetch(page.next.clone()).await?
                && later.revision == page.revision
            {
                page.rows.extend(later.rows);
                page.next = later.next;
            }
            page.rows.sort_by_cached_key(|row| {
                let (header, json) = Header::split(&row.stored);
                OutboxRow::rank(&String::from_utf8_lossy(json), header.revision)
            });
        }
        self.held = page.rows.iter().map(|row| self.save(schema, &row.stored, page.time)).collect();
        (self.at, self.needed) =
            ((self.at.0 + usize::from(page.next.is_none()), page.next), page.revision);
        Ok(Some(Vec::new()))
    }

    /// Returns `None` after the last piece of the last tail.
    async fn next_tail(&mut self, tables: &Tables) -> Result<Option<TailPiece>, TableError> {
        for schema in &self.schemas {
            if self.tail.is_none() {
                self.tail = Box::pin(TailExport::requested(tables, &self.group, schema)).await?;
            }
        }
        let Some(tail) = &mut self.tail else { return Ok(None) };
        let (piece, is_last) = Box::pin(tail.next(&self.group, (self.begun, self.copied))).await?;
        self.tail.take_if(|_| is_last);
        Ok(Some(piece))
    }

    fn save(&self, schema: &Schema, stored: &[u8], time: Time) -> Saved {
        let (header, json) = Header::split(stored);
        let ttl_ms =
            self.group.ttl(header, time).map(|ttl| ttl.as_millis().try_into().unwrap_or(u64::MAX));
        let (table, json) = (schema.name.clone(), String::from_utf8_lossy(json).into_owned());
        Saved { table, json, version: header.version, ttl_ms }
    }

    async fn end(&self) -> Result<Vec<Piece>, TableError> {
        let (now, _) = self.group.schemas(&Question::List, Freshness::Monotonic).await?;
        // A table that was created meanwhile may have rows from the transactions that were copied.
        let is_new = |it: &&Schema| {
            (self.begun + 1..=self.copied).contains(&it.created)
                && self.schemas.iter().all(|old| old.id != it.id)
        };
        let is_raised = |it: &&Schema| {
            self.schemas.iter().any(|old| old.id == it.id && old.version < it.version)
        };
        if let Some(schema) = now.iter().find(|it| is_new(it) || is_raised(it)) {
            return Err(TableError::NotFound(format!(
                "the table {} was created or upgraded",
                schema.name
            )));
        }
        let indexed =
            self.schemas.iter().map(|it| it.definition(true)).filter(|it| !it.indexes.is_empty());
        let mut pieces = Vec::from_iter(indexed.map(Piece::Indexes));
        if now.iter().any(Schema::holds_types) {
            for schema in &self.schemas {
                let table = Table::<Json>::new(Arc::clone(&self.group), schema.clone());
                let types = table.read_types(Freshness::Monotonic).await?;
                pieces
                    .extend((!types.is_empty()).then(|| Piece::Types(schema.name.clone(), types)));
            }
        }
        Ok(pieces)
    }
}

/// The state of the whole export.
#[derive(Default)]
struct Progress {
    /// `None` until the groups are listed.
    groups: Option<VecDeque<String>>,
    current: Option<Export>,
    ready: VecDeque<Page>,
}

impl Progress {
    async fn next(&mut self, tables: &Tables, source: &Source) -> Result<Option<Page>, TableError> {
        let groups = match &mut self.groups {
            Some(groups) => groups,
            unlisted
                if !["tables/", "jobs/history", "pipelines"]
                    .iter()
                    .any(|it| source.selection.may_have(it)) =>
            {
                unlisted.insert(VecDeque::new())
            }
            unlisted => {
                let names = tables.group_names().await?.into_iter();
                unlisted.insert(names.filter(|it| parts::may_have(&source.selection, it)).collect())
            }
        };
        while self.ready.is_empty() {
            let Some(name) = groups.front().cloned() else { return Ok(None) };
            let pieces = match step(&mut self.current, tables, &name, &source.selection).await {
                Ok(pieces) => pieces,
                Err(error) => {
                    let parts = match self.current.take() {
                        Some(export) => {
                            BTreeSet::from_iter(export.schemas.iter().map(|it| part_of(&it.name)))
                        }
                        None => parts::unread(&name, &source.selection),
                    };
                    source.omit(parts, error).map(|()| Vec::new())?
                }
            };
            if self.current.is_none() {
                groups.pop_front();
            }
            self.ready
                .extend(pieces.iter().map(|piece| Page::new(FORMAT, encode(&(&name, piece)))));
        }
        Ok(self.ready.pop_front())
    }
}

/// Reads the next pieces of the group `name`. After its last, `current` is `None` again.
async fn step(
    current: &mut Option<Export>,
    tables: &Tables,
    name: &str,
    selection: &Selection,
) -> Result<Vec<Piece>, TableError> {
    let Some(export) = current else {
        let (export, pieces) = Export::begin(tables.open_group(name), selection).await?;
        *current = Some(export);
        return Ok(pieces);
    };
    if let Some(rows) = export.next_rows().await? {
        return Ok(Vec::from_iter((!rows.is_empty()).then_some(Piece::Rows(rows))));
    } else if let Some(piece) = export.next_tail(tables).await? {
        return Ok(vec![Piece::Tail(piece)]);
    }
    export.end().await.inspect(|_| *current = None)
}

/// Waits until `group` has formed, and fails unless it can take all `definitions`. Otherwise some tables would exist without rows.
async fn check_room(group: &Group, definitions: &[Definition]) -> Result<(), TableError> {
    for _ in 0..10 {
        let Ok((own, _)) = group.schemas(&Question::List, Freshness::LATEST).await else {
            continue;
        };
        let is_new = |new: &&Definition| own.iter().all(|it| it.name != new.name);
        let count = own.len() + definitions.iter().filter(is_new).count();
        if count <= TABLES_MAX {
            break;
        }
        return Err(TableError::Invalid(format!(
            "the group {} would have {count} tables, and its limit is {TABLES_MAX}: drop some, or give a sharded store as many shards as the backup has",
            group.name
        )));
    }
    Ok(())
}

/// Creates the tables of one group, whose revisions then continue above the backup's `revision`.
async fn define(
    tables: &Tables,
    group: Arc<Group>,
    revision: u64,
    definitions: Vec<Definition>,
) -> Result<(), TableError> {
    if revision > 0 {
        let floor = tables.inner.clock.wall().counter_after_gap(revision, REVISION_GAP);
        group.execute(&Command::Raise(floor)).await?;
    }
    let mut defined = Vec::new();
    for definition in definitions {
        defined.push(Table::define(Arc::clone(&group), definition).await?);
    }
    let is_merged = tables.restoring().is_merged("tables");
    // Each tag of a shard has its own markers and checkpoints.
    defined.sort_by_cached_key(|it| it.name_beside(""));
    for beside in Vec::from_iter(defined.chunk_by(|a, b| a.name_beside("") == b.name_beside(""))) {
        Box::pin(super::markers::delete(tables, beside)).await?;
        Box::pin(super::markers::outdate_checkpoints(beside, is_merged)).await?;
    }
    Ok(())
}

async fn restore(tables: &Tables, group: &str, piece: Piece) -> Result<(), TableError> {
    match piece {
        Piece::Tables(revision, definitions) => {
            // The store may have another number of shards than in the backup.
            let mut groups = BTreeMap::new();
            for definition in definitions {
                let shard = match as_shard(group) {
                    Some(_) => Box::pin(tables.shard_of(&definition.name, true)).await?,
                    None => None,
                };
                let group = shard.unwrap_or_else(|| tables.open_group(group));
                let entry = groups.entry(group.name.clone()).or_insert((group, Vec::new()));
                entry.1.push(definition);
            }
            for (group, definitions) in groups.values() {
                Box::pin(check_room(group, definitions)).await?;
            }
            for (group, definitions) in groups.into_values() {
                Box::pin(define(tables, group, revision, definitions)).await?;
            }
        }
        Piece::Rows(mut rows) => {
            let mut opened = BTreeMap::new();
            for saved in &rows {
                if !opened.contains_key(&saved.table) {
                    opened.insert(
                        saved.table.clone(),
                        tables.find(&saved.table, Consistency::Leased).await?,
                    );
                }
            }
            if tables.restoring().is_merged("tables") {
                rows = Box::pin(without_unchanged(&opened, rows)).await?;
            }
            let mut bytes = 0;
            let is_full = |saved: &Saved| {
                bytes = if bytes >= RESTORE_BYTES { 0 } else { bytes } + saved.json.len() + 32;
                bytes >= RESTORE_BYTES
            };
            let (parts, opened): (Vec<_>, _) = (rows.split_inclusive(is_full).collect(), &opened);
            // A transaction has one tag, and its rows get their revisions in the order of their keys.
            let is_sharded = as_shard(group).is_some();
            let may_share = |a: &Saved, b: &Saved| match a.table == b.table {
                true => !a.is_of_outbox() || a.json < b.json,
                false => !is_sharded,
            };
            let parts = parts.into_iter().flat_map(|it| it.chunk_by(may_share));
            for part in Vec::from_iter(parts) {
                tables
                    .transact(|tx| write_rows(tx, opened, part))
                    .await
                    .map_err(with_remedy_for_duplicate)?;
            }
        }
        Piece::Tail(piece) => Box::pin(piece.restore(tables)).await?,
        Piece::Types(table, types) => {
            let table = tables.find(&table, Consistency::Leased).await?;
            table.update_types(&|_| Ok(types.clone())).await?;
        }
        Piece::Indexes(definition) => {
            let table = tables.create_reserved(&definition).await?;
            // A build that stops raises an alarm.
            tokio::time::timeout(INDEXES_WITHIN, table.indexes_ready()).await.ok();
        }
    }
    Ok(())
}

/// Two rows may have exchanged a unique value since the backup, which only one transaction of both could undo.
fn with_remedy_for_duplicate(error: TableError) -> TableError {
    match error {
        TableError::Duplicate(why) if why.ends_with("must be unique") => {
            TableError::Duplicate(format!(
                "{why}; if the backup has that row too, remove the index and repeat the restore, which builds it again"
            ))
        }
        error => error,
    }
}

/// Omits the rows that their tables already have. Watches and pipelines would take their writes for changes.
async fn without_unchanged(
    tables: &BTreeMap<String, Table<Json>>,
    rows: Vec<Saved>,
) -> Result<Vec<Saved>, TableError> {
    // A backup without a cut can have deletions, and several states of one row.
    if rows.iter().any(|it| it.version == 0) {
        return Ok(rows);
    }
    let compare = async |saved: &Saved| {
        let (table, json) = (&tables[&saved.table], Json::parse(&*saved.restored())?);
        let key = table.key_of(&json)?;
        let is_same = saved.ttl_ms.is_none()
            && table.entry(&key).await?.is_some_and(|own| {
                (own.row.as_str(), own.version, own.ttl) == (json.as_str(), saved.version, None)
            });
        Ok::<_, TableError>(((saved.table.clone(), key.to_string()), is_same))
    };
    let lookups = Vec::from_iter(rows.iter().map(compare));
    let compared: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).try_collect().await?;
    let changed = BTreeSet::from_iter(compared.iter().filter(|it| !it.1).map(|it| &it.0));
    let kept = rows.into_iter().zip(&compared).filter(|(_, (key, _))| changed.contains(key));
    Ok(kept.map(|(saved, _)| saved).collect())
}

async fn write_rows(
    tx: crate::Transaction,
    tables: &BTreeMap<String, Table<Json>>,
    rows: &[Saved],
) -> Result<(), TableError> {
    for saved @ Saved { table, version, ttl_ms, .. } in rows {
        let (table, json) = (&tables[table], Json::parse(&*saved.restored())?);
        let put = || table.put(&json).version(*version);
        if *version > 0 {
            super::markers::check_letter(&tx, table, &json).await?;
        }
        match ttl_ms {
            _ if *version == 0 => tx.delete(table, &json)?,
            _ if super::markers::is_outdated(&tx, table, &json).await? => {}
            Some(ms) => {
                tx.write(put().ttl(Duration::from_millis(*ms.max(&1)).min(TTL_MAX))).await?
            }
            None => tx.write(put().permanent()).await?,
        }
    }
    Ok(())
}

fn convert(error: TableError) -> BackupError {
    match error {
        TableError::Store(StoreError::Unusable(why)) => BackupError::Refused(why),
        TableError::Store(_) | TableError::TimedOut(_) => {
            BackupError::Unavailable(error.to_string())
        }
        error => BackupError::Refused(error.to_string()),
    }
}

impl BackupPart for Tables {
    fn pin(&self) -> Pinning<'_> {
        Box::pin(async { Ok(Vec::from_iter(Box::pin(self.pin_embedded()).await)) })
    }

    fn export<'a>(&'a self, _: &'a Host) -> Pages<'a> {
        self.export_from(Source::live()).expect("this part reads any source")
    }

    fn export_from<'a>(&'a self, source: &'a Source) -> Option<Pages<'a>> {
        Some(Box::pin(stream::try_unfold(Progress::default(), move |mut progress| async move {
            let tables = self.at(source);
            let next: BoxFuture<'_, _> = Box::pin(progress.next(&tables, source));
            match next.await {
                Ok(page) => Ok(page.map(|page| (page, progress))),
                Err(error @ (TableError::Gap(_) | TableError::NotFound(_))) => {
                    Err(BackupError::Unavailable(format!(
                        "the tables have changed too much during the backup, so repeat it ({error})"
                    )))
                }
                Err(error) => Err(convert(error)),
            }
        })))
    }

    fn restore<'a>(&'a self, _: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let decoded = postcard::from_bytes::<(String, Piece)>(&page.bytes).ok();
            let Some((group, piece)) = decoded.filter(|(name, _)| {
                page.version == FORMAT && is_group(as_shard(name).map_or(name, |it| it.0))
            }) else {
                return Err(BackupError::unreadable(&page));
            };
            Box::pin(restore(self, &group, piece)).await.map_err(convert)
        })
    }
}
