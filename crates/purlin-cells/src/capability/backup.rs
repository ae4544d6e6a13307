//! A cell's part of a backup: its exports, its copies of tenants, the global keys and the `cells/` CRDTs. A page
//! is the id of the federation and a [`Piece`], in CBOR: format 1.
//!
//! Other cells have later copies of most of this. So a restore into the same federation brings back only the
//! exports and tenants that no longer exist, pauses those exports, and merges the CRDTs.

mod coverage;
mod export;
mod tenant;
mod values;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use minicbor::{Decode, Encode, bytes::ByteVec};
use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_host::{
    BackupError, BackupPart, BoxFuture, Host, Page, Pages,
    contents::{Contents, Edit, Tally},
    cut::Source,
    restoring,
};
use purlin_replica::{ExportedEntry, replica::bridge};
use tokio::time::Instant;

use self::{
    export::Exporter,
    tenant::{Age, End, Plan},
};
use crate::{
    CellError, Cells, Entry, Export, Store,
    export::Kind,
    gateway::restores::KNOWN_WITHIN,
    state::{
        directory::{Closed, RAISE_KEY, RAISED_MIN},
        keys::Record,
    },
    wire::{self, Inventory, Request},
};

const PREFIX: &str = "cells/";
/// The parts other than tenants, whose names cannot begin with `_`.
const EXPORTS: &str = "cells/_exports";
pub(crate) const GLOBAL: &str = "cells/_global";
pub(super) const CRDTS: &str = "cells/_crdts";
const HOMES: &str = "cells/_homes";
/// The start of the global keys that record what was restored of a lost federation. A backup omits them.
const CLAIMS: &str = "purlin/restored/";
const FORMAT: u32 = 1;
const WITHIN: Duration = Duration::from_secs(15);
/// Follows the name of the cell in its claim of the global keys, until it has written the last one.
const UNFINISHED: &str = " unfinished";
const WRITES_AT_ONCE: usize = 64;

#[derive(Debug, Encode, Decode)]
enum Piece {
    #[n(0)]
    Export(#[n(0)] Export),
    /// A tenant and its standbys. Its keys follow. The flag says that a piece without records ends them;
    /// release 0.1.2 has neither. Only a backup with a cut has the age.
    #[n(1)]
    Tenant(#[n(0)] String, #[n(1)] Vec<String>, #[n(2)] Option<bool>, #[n(3)] Option<Age>),
    /// Changes of a tenant, or of the global keys. Together they are the state at one moment. The flag says
    /// whether these are the last global keys; release 0.1.2 lacks it.
    #[n(2)]
    Keys(#[n(0)] Option<String>, #[n(1)] Vec<Record>, #[n(2)] Option<bool>),
    /// The CRDTs in a backup of release 0.1.2. Each is an `ExportedEntry` in postcard.
    #[n(3)]
    Values(#[n(0)] Vec<ByteVec>),
    /// CRDTs, as a page of [`bridge::save`].
    #[n(4)]
    Crdts(#[n(0)] ByteVec),
    /// Tenants without a copy in this backup, each with its home. A restore names those that no backup has brought back.
    #[n(5)]
    Homes(#[n(0)] Vec<(String, String)>),
}

#[derive(Debug)]
pub(super) struct Part {
    cells: Cells,
    restoring: Mutex<BTreeMap<String, Plan>>,
    /// When the restore began for which [`Part::close_federation`] has run.
    closed_for: Mutex<Option<u64>>,
    has_raised: AtomicBool,
}

pub(crate) fn part_of(tenant: &str) -> String {
    format!("{PREFIX}{tenant}")
}

fn decode(page: &Page) -> Option<(u64, Piece)> {
    wire::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
}

/// See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let Some((_, piece)) = decode(&page) else { return Err(page) };
    let part = match &piece {
        Piece::Export(_) => EXPORTS.to_owned(),
        Piece::Tenant(tenant, ..) | Piece::Keys(Some(tenant), ..) => part_of(tenant),
        Piece::Keys(None, ..) => GLOBAL.to_owned(),
        Piece::Values(_) | Piece::Crdts(_) => CRDTS.to_owned(),
        Piece::Homes(_) => HOMES.to_owned(),
    };
    let Some(tally) = edit.target(&part).map(|part| contents.of(&part)) else { return Ok(None) };
    match piece {
        Piece::Tenant(.., Some(Age { is_home: false, .. })) => tally.count("standby tenant", 1),
        Piece::Tenant(..) => tally.count("tenant", 1),
        Piece::Keys(tenant, records, _) => {
            for Record { key, value, .. } in records.into_iter().filter(|it| it.value.is_some()) {
                tally.count(if tenant.is_some() { "tenant key" } else { "global key" }, 1);
                tally.list((key, value), true);
            }
        }
        Piece::Values(entries) => {
            list_crdts(entries.iter().filter_map(|it| postcard::from_bytes(it).ok()), tally)
        }
        Piece::Crdts(saved) => list_crdts(bridge::saved_values(&saved).into_iter(), tally),
        Piece::Export(export) => {
            // A restore can change the pause.
            let export = Export { is_paused: false, ..export };
            tally.list(wire::encode(&export), export != Export::tenants());
        }
        Piece::Homes(homes) => tally.elsewhere.extend(homes),
    }
    Ok(Some(page))
}

fn list_crdts(entries: impl Iterator<Item = ExportedEntry>, tally: &mut Tally) {
    for entry in entries {
        tally.count("`cells/` value", 1);
        tally.list(entry.comparable(), entry.lasts());
    }
}

impl Part {
    pub(super) fn new(cells: &Cells) -> Self {
        Self {
            cells: cells.within(WITHIN),
            restoring: Mutex::default(),
            closed_for: Mutex::default(),
            has_raised: AtomicBool::new(false),
        }
    }

    /// A command of release 0.1.2 records no `restore`.
    async fn restore_piece(
        &self,
        federation: u64,
        piece: Piece,
        restore: Option<&restoring::Record>,
    ) -> Result<(), CellError> {
        if matches!(piece, Piece::Homes(_)) {
            return Ok(());
        }
        Box::pin(self.close_federation(federation, restore)).await?;
        // Programs of release 0.1.2 rely on the numbers after the restore of its backups.
        if matches!(piece, Piece::Tenant(.., Some(_)) | Piece::Keys(None, _, Some(_))) {
            Box::pin(self.raise_numbers(federation)).await?;
        }
        match piece {
            Piece::Export(export) => {
                Box::pin(self.restore_export(federation, export, restore)).await
            }
            Piece::Tenant(tenant, standbys, has_end, age) => {
                let end = if has_end.is_some() {
                    End::Page
                } else {
                    End::Restore(restore.map(|it| it.began_at))
                };
                let plan =
                    Box::pin(self.begin_tenant(federation, &tenant, standbys, (end, age), restore))
                        .await?;
                self.restoring.lock().insert(tenant, plan);
                Ok(())
            }
            Piece::Keys(Some(tenant), records, _) => {
                let plan = self.restoring.lock().get(&tenant).cloned();
                match plan {
                    None => Err(CellError::unavailable(format!(
                        "this node has restarted during the restore of the tenant {tenant}"
                    ))),
                    Some(Plan::Skip) => Ok(()),
                    Some(plan) if records.is_empty() => {
                        Box::pin(self.end_tenant(&tenant, plan)).await
                    }
                    Some(plan) => plan.write(self.cells.tenant(&tenant), records).await,
                }
            }
            Piece::Keys(None, records, is_last) if self.is_new(federation).await? => {
                Box::pin(self.restore_global(federation, records, is_last, restore)).await
            }
            Piece::Crdts(page) => Box::pin(self.restore_crdts(federation, &page)).await,
            Piece::Values(entries) if self.is_new(federation).await? => {
                let entries =
                    entries.iter().map(|it| postcard::from_bytes(it)).collect::<Result<_, _>>();
                let entries = entries.map_err(|it| CellError::Invalid(it.to_string()))?;
                Box::pin(self.restore_values(federation, entries, restore)).await
            }
            Piece::Keys(None, ..) | Piece::Values(_) | Piece::Homes(_) => Ok(()),
        }
    }

    /// Declares `export`, unless one of the cell's exports overlaps it. That one is newer, and may exclude a cell on purpose.
    async fn restore_export(
        &self,
        federation: u64,
        mut export: Export,
        restore: Option<&restoring::Record>,
    ) -> Result<(), CellError> {
        let mut is_first = self.is_new(federation).await?;
        if let Some(restore) = restore.filter(|_| is_first) {
            let cell = self.cells.name().unwrap_or_default();
            let (key, own) =
                (claim_key(federation, &format!("/exports/{cell}")), restore.began_at.to_string());
            is_first = claim(&self.cells.global(), &key, &own).await?.value == own;
        }
        let present = self.cells.request::<Inventory>(Request::Inventory).await?.exports;
        let is_declared =
            |it: &Export| Export { is_paused: false, ..it.clone() } != Export::tenants();
        if present.iter().any(|it| is_declared(it) && it.overlaps(&export)) {
            return Ok(());
        }
        // If this federation has had the export, an operator may have removed it. The restores of all cells need `tenants`.
        export.is_paused = export.kind != Kind::Tenants && (export.is_paused || !is_first);
        self.cells.export(export).await
    }

    /// Makes the epochs and versions of a new federation differ from those that the lost one has issued after the backup.
    async fn raise_numbers(&self, federation: u64) -> Result<(), CellError> {
        if self.has_raised.load(Ordering::Relaxed) || !self.is_new(federation).await? {
            return Ok(());
        }
        let (global, until) = (self.cells.global(), Instant::now() + WITHIN);
        while global.put(RAISE_KEY, "").await? < RAISED_MIN {
            if Instant::now() >= until {
                return Err(CellError::Invalid(
                    "a voter of the global group is down or runs release 0.1.2: start or upgrade it".to_owned(),
                ));
            }
            tokio::time::sleep(KNOWN_WITHIN / 8).await;
        }
        global.delete(RAISE_KEY, None).await?;
        self.has_raised.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn restore_crdts(&self, federation: u64, page: &[u8]) -> Result<(), CellError> {
        let set = self.cells.crdt()?;
        let joined = if self.is_new(federation).await? {
            bridge::join_saved(set, page)
        } else {
            let exports = self.cells.request::<Inventory>(Request::Inventory).await?.exports;
            let exported = exports.iter().filter(|it| it.kind == Kind::Crdt);
            bridge::rejoin_saved(set, page, &Vec::from_iter(exported.map(|it| &*it.pattern)))
        };
        joined.map_err(CellError::unavailable)?;
        set.persisted().await.map_err(CellError::unavailable)
    }

    /// Only the first cell restores the global keys, and only once, so that they are those of one moment.
    async fn restore_global(
        &self,
        federation: u64,
        records: Vec<Record>,
        is_last: Option<bool>,
        restore: Option<&restoring::Record>,
    ) -> Result<(), CellError> {
        let (global, key) = (self.cells.global(), claim_key(federation, "/keys"));
        let me = self.cells.name().unwrap_or_default();
        let own = format!("{me}{}", if is_last.is_some() { UNFINISHED } else { "" });
        let holder = claim(&global, &key, &own).await?;
        if holder.value != own {
            let holder = String::from_utf8_lossy(&holder.value);
            return holder.strip_suffix(UNFINISHED).map_or(Ok(()), |cell| {
                Err(CellError::Invalid(format!(
                    "the cell {cell} has not finished restoring the global keys: finish that restore first; if it was \
                     abandoned or {cell} is lost, run `purlin cells delete --global {key}`"
                )))
            });
        }
        if self.close(GLOBAL, restore).await? {
            tokio::time::sleep(KNOWN_WITHIN).await;
        }
        let replaces = restore.is_none_or(|it| it.merged.iter().any(|it| it == "cells"));
        // Clients can have written between an earlier attempt and the closing for this one.
        let closed_at = global.get(&self.closed_key(GLOBAL)).await?.filter(|_| is_last.is_some());
        let (claimed_at, closed_at) = (holder.version, closed_at.map_or(0, |it| it.version));
        let on_present = move |key: &str, version| match version {
            _ if key.starts_with("purlin/") => Present::Replace,
            _ if version < claimed_at && !replaces => Present::Refuse,
            _ if (claimed_at..closed_at).contains(&version) => Present::Keep,
            _ => Present::Replace,
        };
        write_all(global.clone(), records, Some(Arc::new(on_present))).await?;
        if is_last == Some(true) {
            global.put(&key, me).await?;
        }
        Ok(())
    }

    fn is_own(&self, claim: &[u8]) -> bool {
        let cell = claim.strip_suffix(UNFINISHED.as_bytes()).unwrap_or(claim);
        Some(cell) == self.cells.name().map(str::as_bytes)
    }

    /// Makes the other cells refuse `part` while this cell's restore has it closed. Returns whether it was open.
    ///
    /// Fails if another cell has closed it first.
    async fn close(
        &self,
        part: &str,
        restore: Option<&restoring::Record>,
    ) -> Result<bool, CellError> {
        if restore.is_none_or(|it| !it.pending.has(part)) {
            return Ok(false);
        }
        let (global, key) = (self.cells.global(), self.closed_key(part));
        let was_open = match global.put_if(&key, "", 0).await {
            Err(CellError::Conflict(_)) => false,
            written => written.map(|_| true)?,
        };
        let closed = Closed::first_of_each(&global.read(Closed::scan()).await?.records);
        match closed.iter().find(|it| it.part == part && Some(&*it.cell) != self.cells.name()) {
            None => Ok(was_open),
            Some(first) => {
                global.delete(&key, None).await?;
                Err(CellError::Unavailable(first.explain()))
            }
        }
    }

    fn closed_key(&self, part: &str) -> String {
        Closed::key(self.cells.name().unwrap_or_default(), part)
    }

    /// Closes the global keys, and with them the tenants without a home, if this cell is the first in a new federation.
    async fn close_federation(
        &self,
        federation: u64,
        restore: Option<&restoring::Record>,
    ) -> Result<(), CellError> {
        let began_at = restore.map(|it| it.began_at);
        if *self.closed_for.lock() == began_at {
            return Ok(());
        }
        if self.is_new(federation).await? {
            let claim = self.cells.global().get(&claim_key(federation, "/keys")).await?;
            if claim.is_none_or(|it| self.is_own(&it.value)) && self.close(GLOBAL, restore).await? {
                tokio::time::sleep(KNOWN_WITHIN).await;
            }
        }
        *self.closed_for.lock() = began_at;
        Ok(())
    }

    async fn is_new(&self, federation: u64) -> Result<bool, CellError> {
        match self.cells.request::<Inventory>(Request::Inventory).await?.federation {
            0 => Err(CellError::unavailable(
                "this cell has not joined its federation yet: if it replaces a lost one, run `purlin cells forget` in another cell",
            )),
            current => Ok(current != federation),
        }
    }
}

fn claim_key(federation: u64, suffix: &str) -> String {
    format!("{CLAIMS}{federation:x}{suffix}")
}

/// Writes `key` unless it exists, and returns its entry.
async fn claim(global: &Store, key: &str, value: &str) -> Result<Entry, CellError> {
    match global.put_if(key, value, 0).await {
        Ok(_) | Err(CellError::Conflict(_)) => {}
        Err(error) => return Err(error),
    }
    global
        .get(key)
        .await?
        .ok_or_else(|| CellError::unavailable(format!("{key} was deleted meanwhile")))
}

/// What a restore does with a key that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Present {
    Replace,
    Keep,
    /// It fails, unless the key has the backup's value.
    Refuse,
}

/// Decides by the key and its version.
type OnPresent = Arc<dyn Fn(&str, u64) -> Present + Send + Sync>;

/// Without `on_present`, it replaces each key.
fn write_all(
    store: Store,
    records: Vec<Record>,
    on_present: Option<OnPresent>,
) -> BoxFuture<'static, Result<(), CellError>> {
    let write = move |Record { key, value, .. }| {
        let (store, on_present) = (store.clone(), on_present.clone());
        async move {
            let written = store.write(&key, value.clone(), on_present.as_ref().map(|_| 0)).await;
            let (Err(CellError::Conflict(version)), Some(on_present)) = (&written, on_present)
            else {
                return written.map(drop);
            };
            match on_present(&key, *version) {
                Present::Replace => store.write(&key, value, None).await.map(drop),
                Present::Refuse
                    if value.is_some()
                        && store.get(&key).await?.map(|it| it.value.to_vec()) != value =>
                {
                    Err(CellError::Invalid(format!(
                        "another cell has written the global key {key:.80?} since the restore began: abandon \
                         the restore, and repeat it with --overwrite"
                    )))
                }
                Present::Keep | Present::Refuse => Ok(()),
            }
        }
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
    fn export<'a>(&'a self, _: &'a Host) -> Pages<'a> {
        self.export_from(Source::live()).expect("this part reads any source")
    }

    fn export_from<'a>(&'a self, source: &'a Source) -> Option<Pages<'a>> {
        if self.cells.name().is_none() || !source.selection.may_have(PREFIX) {
            return Some(Box::pin(stream::empty()));
        }
        let next = move |exporter: Option<Exporter>| -> BoxFuture<'a, Result<_, CellError>> {
            Box::pin(async move {
                let mut exporter = match exporter {
                    Some(exporter) => exporter,
                    None => Exporter::begin(self, source).await?,
                };
                let piece = exporter.next(self, source).await?;
                Ok(piece.map(|it| {
                    (Page::new(FORMAT, wire::encode(&(exporter.federation, it))), Some(exporter))
                }))
            })
        };
        Some(Box::pin(stream::try_unfold(None, next).map_err(convert)))
    }

    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let (federation, piece) =
                decode(&page).ok_or_else(|| BackupError::unreadable(&page))?;
            let restore = host.restoring().unfinished();
            self.restore_piece(federation, piece, restore.as_ref()).await.map_err(convert)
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
        let piece = Piece::Tenant("acme".to_owned(), Vec::new(), Some(true), None);
        assert!(matches!(
            wire::decode(&wire::encode(&earlier)),
            Ok(Piece::Tenant(_, _, None, None))
        ));
        assert_eq!(wire::decode::<EarlierPiece>(&wire::encode(&piece)).unwrap(), earlier);
    }
}
