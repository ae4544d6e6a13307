//! The stores' part of a backup. A page is a [`Piece`] in CBOR: format 1.
//!
//! Each shard is restored as it was at one moment. Locks, leases and their keys are omitted, because their
//! holders do not survive a restore. Tables and events have their own parts, which follow.

use std::{collections::VecDeque, sync::Arc};

use futures_util::stream;
use minicbor::{Decode, Encode};
use purlin_consensus::hosted::{decode_whole, encoded};
use purlin_coordination::machine::shard::{Batch, Import};
use purlin_host::{BackupError, BackupPart, BoxFuture, BoxStream, Host, Page};

use crate::{
    Kind, ShardError, Shards,
    copy::{Reader, write},
    layout::{Layout, StoreId},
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

#[derive(Default)]
struct Export {
    /// `None` until the stores are listed.
    stores: Option<VecDeque<Arc<Layout>>>,
    /// The store whose keys are being read, its unread shards, and the greatest counters so far.
    current: Option<(String, Vec<Reader>, Import)>,
    late_batches: usize,
}

impl Export {
    async fn next(&mut self, inner: &Inner) -> Result<Option<Piece>, ShardError> {
        if let Some(piece) = self.next_keys().await? {
            return Ok(Some(piece));
        }
        let stores = match &mut self.stores {
            Some(stores) => stores,
            unlisted => {
                unlisted.insert(inner.current_table().await?.layouts.into_values().collect())
            }
        };
        while let Some(layout) = stores.pop_front() {
            let (StoreId { name, kind }, Some(current)) = (layout.id.clone(), layout.usable())
            else {
                continue;
            };
            if kind == Kind::Keys {
                let readers = inner.coordinators(&layout, current)?.into_iter().map(Reader::new);
                self.current = Some((name.clone(), readers.collect(), Import::default()));
            }
            if kind != Kind::Events {
                return Ok(Some(Piece::Store(
                    name,
                    kind == Kind::Tables,
                    current.count(),
                    layout.replicas,
                )));
            }
        }
        Ok(None)
    }

    async fn next_keys(&mut self) -> Result<Option<Piece>, ShardError> {
        let Some((name, readers, counters)) = &mut self.current else { return Ok(None) };
        while let Some(reader) = readers.last_mut() {
            let mut keys = reader.next(None).await?.state;
            self.late_batches = if reader.has_all_keys() { self.late_batches + 1 } else { 0 };
            if reader.is_complete {
                counters.revision = counters.revision.max(keys.revision);
                counters.token = counters.token.max(keys.token);
                (self.late_batches, _) = (0, readers.pop());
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

async fn restore(inner: &Arc<Inner>, piece: Piece) -> Result<(), ShardError> {
    match piece {
        Piece::Store(name, has_tables, count, replicas) => {
            let id = StoreId::checked(if has_tables { Kind::Tables } else { Kind::Keys }, &name)?;
            // A smaller cluster must be able to open the backup.
            let found =
                Box::pin(inner.create(&id, count, replicas.min(inner.default_replicas))).await?;
            if has_tables && found != count {
                return Err(ShardError::Invalid(format!("{id} have {found} shards, not {count}")));
            }
            let wanted = inner.change(&id, |layout, _| {
                layout.replicas = layout.replicas.max(replicas);
                Ok(())
            });
            wanted.await.map(drop)
        }
        Piece::Keys(name, keys) => {
            let id = StoreId::checked(Kind::Keys, &name)?;
            let layout =
                inner.directory().table.layouts.get(&id).cloned().ok_or_else(|| id.not_found())?;
            let shards =
                inner.coordinators(&layout, layout.usable().ok_or_else(|| id.not_found())?)?;
            let now = inner.rpc.clock().wall();
            let revision = now.counter_after_gap(keys.revision, REVISION_GAP);
            let token = now.counter_after_gap(keys.token, TOKEN_GAP);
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
    fn export<'a>(&'a self, _: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let Some(inner) = &self.0 else { return Box::pin(stream::empty()) };
        Box::pin(stream::try_unfold(Export::default(), move |mut export| async move {
            let next: BoxFuture<'_, _> = Box::pin(export.next(inner));
            let piece = next.await.map_err(convert)?;
            Ok(piece.map(|piece| (Page::new(FORMAT, encoded(&piece)), export)))
        }))
    }

    fn restore<'a>(&'a self, _: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let Some(piece) = decode_whole(&page.bytes).ok().filter(|_| page.version == FORMAT)
            else {
                let text =
                    format!("a page of format {} is damaged or from a newer release", page.version);
                return Err(BackupError::Refused(text));
            };
            restore(self.inner().map_err(convert)?, piece).await.map_err(convert)
        })
    }
}
