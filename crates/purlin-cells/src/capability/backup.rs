//! A cell's part of a backup: its exports, the tenants homed in it, the global keys and the exported
//! CRDTs. A page is the id of the federation and a [`Piece`], in CBOR: format 1.
//!
//! Other cells have later copies of most of this. So a restore into the same federation brings back only the
//! exports, and tenants that no longer exist. A global key marks such a tenant until its last page, so that a
//! repeated restore completes it.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use minicbor::{Decode, Encode, bytes::ByteVec};
use parking_lot::Mutex;
use purlin_host::{BackupError, BackupPart, BoxFuture, BoxStream, Host, Page};
use purlin_replica::ExportedEntry;

use crate::{
    CellError, Cells, Export, Store,
    state::{
        directory::{Assignment, Phase},
        keys::{Cursor, PAGE_BYTES, Read, Record},
    },
    wire::{self, Inventory, Place, Request},
};

const FORMAT: u32 = 1;
const WITHIN: Duration = Duration::from_secs(15);
const WRITES_AT_ONCE: usize = 64;

#[derive(Debug, Encode, Decode)]
enum Piece {
    #[n(0)]
    Export(#[n(0)] Export),
    /// A tenant and its standbys. Its keys follow. The flag says that a piece without records ends them;
    /// release 0.1.2 has neither.
    #[n(1)]
    Tenant(#[n(0)] String, #[n(1)] Vec<String>, #[n(2)] Option<bool>),
    /// Changes of a tenant, or of the global keys. Together they are the state at one moment.
    #[n(2)]
    Keys(#[n(0)] Option<String>, #[n(1)] Vec<Record>),
    /// Each is an `ExportedEntry` in postcard.
    #[n(3)]
    Crdts(#[n(0)] Vec<ByteVec>),
}

#[derive(Debug)]
pub(super) struct Part {
    cells: Cells,
    /// Whether the keys of each tenant are restored.
    restoring: Mutex<BTreeMap<String, bool>>,
}

/// What remains to be exported.
enum Todo {
    Inventory,
    Piece(Piece),
    Keys(Option<String>, Cursor),
}

impl Part {
    pub(super) fn new(cells: &Cells) -> Self {
        Self { cells: cells.within(WITHIN), restoring: Mutex::default() }
    }

    async fn next(
        &self,
        todo: &mut VecDeque<Todo>,
        federation: &mut u64,
    ) -> Result<Option<Piece>, CellError> {
        loop {
            match todo.pop_front() {
                None => return Ok(None),
                Some(Todo::Piece(piece)) => return Ok(Some(piece)),
                Some(Todo::Inventory) => *federation = self.plan(todo).await?,
                Some(Todo::Keys(tenant, cursor)) => {
                    let place = tenant.clone().map_or(Place::AnyVoter, Place::Copy);
                    let batch = Store::new(&self.cells, place).read(Read::Changes(cursor)).await?;
                    if batch.after != cursor.position {
                        return Err(CellError::unavailable(
                            "too many keys were deleted during the backup",
                        ));
                    } else if !batch.is_last {
                        todo.push_front(Todo::Keys(tenant.clone(), batch.next));
                    }
                    if !batch.records.is_empty() {
                        return Ok(Some(Piece::Keys(tenant, batch.records)));
                    }
                }
            }
        }
    }

    async fn plan(&self, todo: &mut VecDeque<Todo>) -> Result<u64, CellError> {
        let Inventory { federation, exports, tenants } =
            self.cells.request(Request::Inventory).await?;
        let declared = exports.into_iter().filter(|export| *export != Export::tenants());
        todo.extend(declared.map(|export| Todo::Piece(Piece::Export(export))));
        for (tenant, standbys) in tenants {
            todo.push_back(Todo::Piece(Piece::Tenant(tenant.clone(), standbys, Some(true))));
            todo.push_back(Todo::Keys(Some(tenant.clone()), Cursor::default()));
            todo.push_back(Todo::Piece(Piece::Keys(Some(tenant), Vec::new())));
        }
        todo.extend((federation != 0).then_some(Todo::Keys(None, Cursor::default())));
        let mut bytes = PAGE_BYTES;
        for entry in self.cells.crdt()?.export() {
            let entry = postcard::to_stdvec(&entry).map_err(CellError::unavailable)?;
            if bytes >= PAGE_BYTES {
                bytes = 0;
                todo.push_back(Todo::Piece(Piece::Crdts(Vec::new())));
            }
            bytes += entry.len();
            if let Some(Todo::Piece(Piece::Crdts(entries))) = todo.back_mut() {
                entries.push(entry.into());
            }
        }
        Ok(federation)
    }

    async fn restore_piece(&self, federation: u64, piece: Piece) -> Result<(), CellError> {
        match piece {
            Piece::Export(export) => self.cells.export(export).await,
            Piece::Tenant(tenant, standbys, has_end) => {
                let is_restored =
                    self.begin_tenant(federation, &tenant, standbys, has_end.is_some()).await?;
                self.restoring.lock().insert(tenant, is_restored);
                Ok(())
            }
            Piece::Keys(Some(tenant), records) => {
                let is_restored = self.restoring.lock().get(&tenant).copied();
                match is_restored {
                    None => Err(CellError::unavailable(format!(
                        "this node has restarted during the restore of the tenant {tenant}"
                    ))),
                    Some(false) => Ok(()),
                    Some(true) if records.is_empty() => {
                        self.cells.global().delete(&unfinished_key(&tenant), None).await.map(drop)
                    }
                    Some(true) => write_all(self.cells.tenant(&tenant), records).await,
                }
            }
            Piece::Keys(None, records) if self.claims(federation).await? => {
                write_all(self.cells.global(), records).await
            }
            Piece::Crdts(entries) if self.claims(federation).await? => {
                let set = self.cells.crdt()?;
                for entry in entries {
                    let entry: ExportedEntry = postcard::from_bytes(&entry)
                        .map_err(|it| CellError::Invalid(it.to_string()))?;
                    set.import(&entry).map_err(CellError::unavailable)?;
                }
                set.persisted().await.map_err(CellError::unavailable)
            }
            Piece::Keys(None, _) | Piece::Crdts(_) => Ok(()),
        }
    }

    async fn is_new(&self, federation: u64) -> Result<bool, CellError> {
        match self.cells.request::<Inventory>(Request::Inventory).await?.federation {
            0 => Err(CellError::unavailable("this cell has not joined its federation yet")),
            current => Ok(current != federation),
        }
    }

    /// Whether this cell restores the data that the backups of all cells have. Counters would add up if several did.
    async fn claims(&self, federation: u64) -> Result<bool, CellError> {
        if !self.is_new(federation).await? {
            return Ok(false);
        }
        let (global, key, me) = (
            self.cells.global(),
            format!("purlin/restored/{federation:x}"),
            self.cells.name().unwrap_or_default(),
        );
        match global.put_if(&key, me, 0).await {
            Err(CellError::Conflict(_)) => {
                Ok(global.get(&key).await?.is_some_and(|it| it.value == me))
            }
            result => result.map(|_| true),
        }
    }

    /// Creates `tenant` if it is missing. Returns whether its keys are restored.
    async fn begin_tenant(
        &self,
        federation: u64,
        tenant: &str,
        mut standbys: Vec<String>,
        has_end: bool,
    ) -> Result<bool, CellError> {
        let (me, global) = (self.cells.name().unwrap_or_default(), self.cells.global());
        let (key, is_new) = (unfinished_key(tenant), self.is_new(federation).await?);
        // A tenant that is removed and created again has another first epoch.
        let mark = |home: &Assignment| format!("{federation:x} {}", home.first_epoch.0);
        let home = match self.cells.assignment(tenant).await {
            Err(CellError::NotFound(_)) => {
                let known = self.cells.status().await?.cells;
                standbys.retain(|standby| known.iter().any(|cell| cell.name == *standby));
                self.cells.place(tenant, Some(me), Some(&standbys)).await?;
                self.cells.assignment(tenant).await?
            }
            Err(error) => return Err(error),
            Ok(home) => {
                let is_restored = home.cell == me
                    && home.phase() != Some(Phase::Removal)
                    && (is_new
                        || global.get(&key).await?.is_some_and(|it| it.value == mark(&home))
                        || self.is_unwritten(tenant).await?);
                if !is_restored {
                    tracing::warn!(
                        tenant,
                        "the restore skips a tenant that exists: remove it first to go back to the backup"
                    );
                    return Ok(false);
                }
                home
            }
        };
        if has_end && !is_new {
            global.put(&key, mark(&home)).await?;
        }
        Ok(true)
    }

    /// Whether `tenant` has never had a key, as after a restore that was interrupted before its mark.
    async fn is_unwritten(&self, tenant: &str) -> Result<bool, CellError> {
        let changes = self.cells.tenant(tenant).read(Read::Changes(Cursor::default())).await?;
        Ok(changes.next.position == 0)
    }
}

/// Returns the global key that exists from the first page of `tenant` to its last.
fn unfinished_key(tenant: &str) -> String {
    format!("purlin/restoring/{tenant}")
}

fn write_all(store: Store, records: Vec<Record>) -> BoxFuture<'static, Result<(), CellError>> {
    let write = move |Record { key, value, .. }| {
        let store = store.clone();
        async move { store.write(&key, value, None).await.map(drop) }
    };
    Box::pin(stream::iter(records).map(write).buffer_unordered(WRITES_AT_ONCE).try_collect())
}

fn convert(error: CellError) -> BackupError {
    match error {
        CellError::Invalid(_) | CellError::Disabled => BackupError::Refused(error.to_string()),
        _ => BackupError::Unavailable(error.to_string()),
    }
}

impl BackupPart for Part {
    fn export<'a>(&'a self, _: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let todo: VecDeque<_> = self.cells.name().map(|_| Todo::Inventory).into_iter().collect();
        Box::pin(stream::try_unfold((todo, 0), move |(mut todo, mut federation)| async move {
            let next: BoxFuture<'_, _> = Box::pin(self.next(&mut todo, &mut federation));
            let piece = next.await.map_err(convert)?;
            Ok(piece.map(|piece| {
                (Page::new(FORMAT, wire::encode(&(federation, piece))), (todo, federation))
            }))
        }))
    }

    fn restore<'a>(&'a self, _: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let Some((federation, piece)) =
                wire::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
            else {
                let text =
                    format!("a page of format {} is damaged or from a newer release", page.version);
                return Err(BackupError::Refused(text));
            };
            self.restore_piece(federation, piece).await.map_err(convert)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Encode, Decode)]
    enum EarlierPiece {
        #[n(1)]
        Tenant(#[n(0)] String, #[n(1)] Vec<String>),
    }

    #[test]
    fn this_release_and_0_1_2_read_each_others_tenants() {
        let earlier = EarlierPiece::Tenant("acme".to_owned(), Vec::new());
        let piece = Piece::Tenant("acme".to_owned(), Vec::new(), Some(true));
        assert!(matches!(wire::decode(&wire::encode(&earlier)), Ok(Piece::Tenant(_, _, None))));
        assert_eq!(wire::decode::<EarlierPiece>(&wire::encode(&piece)).unwrap(), earlier);
    }
}
