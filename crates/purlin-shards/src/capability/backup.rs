//! The stores' part of a backup. A page is a [`Piece`] in CBOR: format 1.
//!
//! Locks, leases and their keys are omitted, because their holders do not survive a restore. Tables and events have their own parts, which follow.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use futures_util::stream;
use minicbor::{Decode, Encode};
use purlin_consensus::{
    LogTime,
    hosted::{decode_whole, encoded},
};
use purlin_coordination::machine::shard::{self, Batch, Import, Position};
use purlin_host::{
    BackupError, BackupPart, BoxFuture, Host, Page, Pages,
    contents::{Contents, Edit},
    cut::{Cut, Source},
    selection::Selection,
};

use crate::{
    Kind, ShardError, Shards,
    copy::{Reader, write},
    layout::{KEY_PREFIX, Layout, StoreId},
    shards::Inner,
};

const FORMAT: u32 = 1;
/// How far revisions and tokens jump if the clock is behind the backup.
const REVISION_GAP: u64 = 1 << 32;
const TOKEN_GAP: u64 = 1 << 40;
/// The batches after a shard's last key within which the export must catch up with its writes.
const CATCH_UP_BATCHES: usize = 1_000;

#[derive(Debug, Encode, Decode)]
enum Piece {
    /// A store's name, whether these are its tables, and its numbers of shards and replicas.
    #[n(0)]
    Store(#[n(0)] String, #[n(1)] bool, #[n(2)] u32, #[n(3)] usize),
    /// Keys of a store. A piece without keys has the counters for all shards.
    #[n(1)]
    Keys(#[n(0)] String, #[n(1)] Import),
}

/// Returns the part that holds the keys of `store`.
pub(crate) fn part_of(store: &str) -> String {
    format!("shards/{store}")
}

/// Whether the keys or the tables of `store` are selected.
fn is_needed(selection: &Selection, store: &str, has_tables: bool) -> bool {
    match has_tables {
        true => selection.may_have(&format!("tables/{store}.")),
        false => selection.has(&part_of(store)),
    }
}

fn layouts_at(cut: &Cut) -> impl Iterator<Item = Layout> {
    let records = cut.placement.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
    records.filter_map(|(_, json)| Layout::decode(json))
}

/// Lists the stores of one kind at a cut, each with the Raft groups of its shards.
#[must_use]
pub fn groups_at(cut: &Cut, kind: Kind) -> Vec<(String, Vec<String>)> {
    let groups = |it: Layout| Some((it.id.name.clone(), it.groups(it.usable()?)));
    layouts_at(cut).filter(|it| it.id.kind == kind).filter_map(groups).collect()
}

/// See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let Some(piece) = decode(&page) else { return Err(page) };
    let is_kept = match piece {
        Piece::Store(name, has_tables, ..) => {
            edit.target(&part_of(&name))
                .filter(|_| !has_tables)
                .inspect(|part| _ = contents.of(part));
            // An empty store would tell its clients that the skipped keys do not exist.
            edit.new_name.is_none()
                && [&edit.selection, &edit.pending]
                    .iter()
                    .all(|it| is_needed(it, &name, has_tables))
        }
        Piece::Keys(name, keys) => edit.target(&part_of(&name)).is_some_and(|part| {
            let tally = contents.of(&part);
            for (key, entry) in
                keys.entries.iter().filter_map(|(key, it)| Some((key, it.as_ref()?)))
            {
                tally.count("key", 1);
                tally.list((key, &entry.value), entry.until.is_none());
            }
            true
        }),
    };
    Ok(is_kept.then_some(page))
}

fn decode(page: &Page) -> Option<Piece> {
    decode_whole(&page.bytes).ok().filter(|_| page.version == FORMAT)
}

/// The reader of one shard.
enum Shard {
    Live(Box<Reader>),
    /// The name of its group, and where the next batch begins.
    AtCut(String, Position),
}

impl Shard {
    /// Returns the next batch, and whether it has passed the last key.
    async fn next(&mut self, source: &Source) -> Result<(Batch, bool), ShardError> {
        let (group, at, cut) = match (self, &source.cut) {
            (Self::AtCut(group, at), Some(cut)) => (group, at, cut),
            (Self::Live(reader), _) => {
                return Ok((reader.next(None).await?, reader.has_all_keys()));
            }
            (Self::AtCut(..), None) => unreachable!("only a source with a cut has such shards"),
        };
        // A re-shard makes new shards the current ones after it has filled them, and before it opens them.
        let request = shard::Export {
            from: at.clone(),
            leases_for: None,
            if_retired: None,
            if_filling: Some(true),
        };
        let store = cut.store(group).map_err(ShardError::Unavailable)?;
        let answer = store.query(request.to_query()).await.map_err(ShardError::Unavailable)?;
        let lost = || {
            ShardError::Unavailable(format!(
                "the shard {group} has lost its keys: see `purlin shards ls`"
            ))
        };
        let mut batch: Batch = decode_whole(&answer).map_err(|_empty| lost())?;
        *at = batch.next.take().ok_or_else(lost)?;
        let idle = batch.now.unwrap_or_default().until(LogTime::from_millis(store.time_ms()));
        let entries = batch.state.entries.iter_mut().filter_map(|(_, entry)| entry.as_mut());
        for left in entries.filter_map(|entry| entry.until.as_mut()) {
            *left = LogTime::ZERO.after(LogTime::ZERO.after(idle).until(*left));
        }
        Ok((batch, false))
    }
}

#[derive(Default)]
struct Export {
    /// `None` until the stores are listed.
    stores: Option<VecDeque<Arc<Layout>>>,
    /// The store whose keys are being read, its unread shards, and the greatest counters so far.
    current: Option<(String, Vec<Shard>, Import)>,
    late_batches: usize,
}

impl Export {
    async fn next(&mut self, inner: &Inner, source: &Source) -> Result<Option<Piece>, ShardError> {
        match self.next_keys(source).await {
            Ok(None) => {}
            Err(error) => source.omit(self.current.take().map(|it| part_of(&it.0)), error)?,
            piece => return piece,
        }
        let stores = match (&mut self.stores, &source.cut) {
            (Some(stores), _) => stores,
            (unlisted, Some(cut)) => {
                let sorted =
                    BTreeMap::from_iter(layouts_at(cut).map(|it| (it.id.clone(), Arc::new(it))));
                unlisted.insert(sorted.into_values().collect())
            }
            (unlisted, None) => {
                unlisted.insert(inner.current_table().await?.layouts.into_values().collect())
            }
        };
        while let Some(layout) = stores.pop_front() {
            let (StoreId { name, kind }, Some(current)) = (layout.id.clone(), layout.usable())
            else {
                continue;
            };
            if kind == Kind::Keys && source.selection.has(&part_of(&name)) {
                let shards = match source.cut {
                    Some(_) => Vec::from_iter(
                        layout
                            .groups(current)
                            .into_iter()
                            .map(|it| Shard::AtCut(it, Position::default())),
                    ),
                    None => Vec::from_iter(
                        inner
                            .coordinators(&layout, current)?
                            .into_iter()
                            .map(|it| Shard::Live(Box::new(Reader::new(it)))),
                    ),
                };
                self.current = Some((name.clone(), shards, Import::default()));
            }
            let has_tables = kind == Kind::Tables;
            if kind != Kind::Events && is_needed(&source.selection, &name, has_tables) {
                return Ok(Some(Piece::Store(name, has_tables, current.count(), layout.replicas)));
            }
        }
        Ok(None)
    }

    async fn next_keys(&mut self, source: &Source) -> Result<Option<Piece>, ShardError> {
        let Some((name, shards, counters)) = &mut self.current else { return Ok(None) };
        while let Some(shard) = shards.last_mut() {
            let (Batch { state: mut keys, is_complete, .. }, is_late) = shard.next(source).await?;
            self.late_batches = if is_late { self.late_batches + 1 } else { 0 };
            if is_complete {
                counters.revision = counters.revision.max(keys.revision);
                counters.token = counters.token.max(keys.token);
                (self.late_batches, _) = (0, shards.pop());
            } else if self.late_batches > CATCH_UP_BATCHES {
                return Err(ShardError::Unavailable(format!(
                    "the store {name} changes faster than it is read"
                )));
            }
            keys.entries
                .iter_mut()
                .for_each(|(_, entry)| _ = entry.take_if(|it| it.lease.is_some()));
            if !keys.entries.is_empty() {
                return Ok(Some(Piece::Keys(name.clone(), keys)));
            }
        }
        Ok(self.current.take().map(|(name, _, counters)| Piece::Keys(name, counters)))
    }
}

/// `is_merged` says that the cluster had sharded keys before the restore.
async fn restore(inner: &Arc<Inner>, piece: Piece, is_merged: bool) -> Result<(), ShardError> {
    match piece {
        Piece::Store(name, has_tables, count, replicas) => {
            let id = StoreId::checked(if has_tables { Kind::Tables } else { Kind::Keys }, &name)?;
            // A smaller cluster must be able to open the backup.
            let (fitting, keys) =
                (replicas.min(inner.default_replicas), StoreId::new(Kind::Keys, &name));
            if has_tables && inner.find(&keys).await?.is_none() {
                Box::pin(inner.create(&keys, count, fitting)).await?;
            }
            Box::pin(inner.create(&id, count, fitting)).await?;
            let wanted = inner.change(&id, |layout, _| {
                layout.replicas = layout.replicas.max(replicas);
                Ok(())
            });
            wanted.await.map(drop)
        }
        Piece::Keys(name, mut keys) => {
            let id = StoreId::checked(Kind::Keys, &name)?;
            let layout =
                inner.directory().table.layouts.get(&id).cloned().ok_or_else(|| id.not_found())?;
            let shards =
                inner.coordinators(&layout, layout.usable().ok_or_else(|| id.not_found())?)?;
            let now = inner.rpc.clock().wall();
            let revision = now.counter_after_gap(keys.revision, REVISION_GAP);
            let token = now.counter_after_gap(keys.token, TOKEN_GAP);
            // A client may hold a version from after the backup. Its compare-and-set must fail.
            for entry in
                keys.entries.iter_mut().filter_map(|it| it.1.as_mut().filter(|_| is_merged))
            {
                entry.version = now.counter_after_gap(entry.version, REVISION_GAP);
            }
            let state =
                Import { step: None, revision, token, entries: keys.entries, leases: Vec::new() };
            let to_all = state.entries.is_empty();
            write(&shards, Batch { state, ..Batch::default() }, to_all).await
        }
    }
}

fn convert(error: ShardError) -> BackupError {
    match error {
        ShardError::Unavailable(why) | ShardError::Unknown(why) => BackupError::Unavailable(why),
        error => BackupError::Refused(error.to_string()),
    }
}

impl BackupPart for Shards {
    fn is_data(&self, page: &Page) -> bool {
        matches!(decode(page), Some(Piece::Keys(_, keys)) if !keys.entries.is_empty())
    }

    fn export<'a>(&'a self, _: &'a Host) -> Pages<'a> {
        self.export_from(Source::live()).expect("this part reads any source")
    }

    fn export_from<'a>(&'a self, source: &'a Source) -> Option<Pages<'a>> {
        let Some(inner) = &self.0 else { return Some(Box::pin(stream::empty())) };
        Some(Box::pin(stream::try_unfold(Export::default(), move |mut export| async move {
            let next: BoxFuture<'_, _> = Box::pin(export.next(inner, source));
            let piece = next.await.map_err(convert)?;
            Ok(piece.map(|piece| (Page::new(FORMAT, encoded(&piece)), export)))
        })))
    }

    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let piece = decode(&page).ok_or_else(|| BackupError::unreadable(&page))?;
            let is_merged = host.restoring().is_merged("shards");
            restore(self.inner().map_err(convert)?, piece, is_merged).await.map_err(convert)
        })
    }
}
