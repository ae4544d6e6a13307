//! Reads a cell for a backup. The copies of tenants are read at the cut, and the global keys and CRDTs after it.

use std::collections::{BTreeMap, VecDeque};

use purlin_host::cut::{Cut, Source};
use purlin_replica::replica::bridge;
use tokio::time::{Instant, sleep};

use super::{
    CLAIMS, CRDTS, EXPORTS, GLOBAL, HOMES, Part, Piece, coverage, part_of,
    tenant::{Age, RESTORED},
};
use crate::{
    CellError, Cells, Export, Store,
    gateway::{GROUP, restores::KNOWN_WITHIN},
    state::{
        cell::Question,
        copy::Progress,
        directory::{COVERAGE_PREFIX, Closed},
        keys::{Batch, Cursor, PAGE_BYTES, Read},
    },
    wire::{self, Inventory, Place, Request},
};

/// What remains to be exported.
enum Step {
    Piece(Piece),
    Keys(Option<String>, Cursor),
    Crdts,
    /// Records that the backup has these copies.
    Coverage(BTreeMap<String, Progress>),
}

/// The state of one export.
pub(super) struct Exporter {
    pub(super) federation: u64,
    /// Each step with its part.
    steps: VecDeque<(String, Step)>,
}

async fn ask<T: for<'a> minicbor::Decode<'a, ()>>(
    cut: &Cut,
    question: &Question,
) -> Result<T, CellError> {
    let store = cut.store(GROUP).map_err(CellError::Unavailable)?;
    wire::decode(&store.query(wire::encode(question).into()).await.map_err(CellError::Unavailable)?)
}

/// Waits briefly for closed parts, because a cell opens them only just after its restore has ended.
async fn inventory(part: &Part) -> Result<Inventory, CellError> {
    let until = Instant::now() + 2 * KNOWN_WITHIN;
    loop {
        let inventory: Inventory = part.cells.request(Request::Inventory).await?;
        if inventory.closed.as_ref().is_none_or(Vec::is_empty) || Instant::now() >= until {
            return Ok(inventory);
        }
        sleep(KNOWN_WITHIN / 8).await;
    }
}

/// Lists the tenants that are not among `saved`, each with its home.
async fn homes_elsewhere(
    part: &Part,
    saved: &BTreeMap<String, Option<Age>>,
) -> Result<Vec<Piece>, CellError> {
    let others = coverage::homes(&part.cells).await?.into_iter();
    let others =
        others.filter(|it| !saved.contains_key(&it.0)).map(|(tenant, it)| (tenant, it.cell));
    let others = Vec::from_iter(others);
    Ok(others.chunks(Cells::HOMES_PER_PAGE).map(|it| Piece::Homes(it.to_vec())).collect())
}

/// Makes the backup partial if it leaves the writes of a tenant in no backup.
async fn check_coverage(
    part: &Part,
    source: &Source,
    copies: &BTreeMap<String, Progress>,
) -> Result<Vec<Step>, CellError> {
    for (name, why) in coverage::record(&part.cells, copies, &source.selection).await? {
        source.omit([name], CellError::Invalid(why))?;
    }
    Ok(Vec::new())
}

impl Exporter {
    pub(super) async fn begin(part: &Part, source: &Source) -> Result<Self, CellError> {
        let Inventory { federation, exports, tenants, copies, closed, versions, refusal } =
            Box::pin(inventory(part)).await?;
        if let Some(why) = refusal.filter(|_| source.may_be_partial) {
            return Err(CellError::Invalid(why));
        }
        let mut steps = VecDeque::new();
        let declared = exports.into_iter().filter(|export| *export != Export::tenants());
        steps.extend(declared.map(|it| (EXPORTS.to_owned(), Step::Piece(Piece::Export(it)))));
        // They follow the exports, which decide whether a removed value returns in the same federation.
        steps.push_back((CRDTS.to_owned(), Step::Crdts));
        let (homed, versions) = (BTreeMap::from_iter(tenants), versions.unwrap_or_default());
        let mut at_cut = match &source.cut {
            Some(cut) if federation != 0 => Some(BTreeMap::from_iter(
                ask::<Vec<(String, Progress)>>(cut, &Question::Copies).await?,
            )),
            _ => None,
        };
        // The cell is about to drop a copy that it must no longer have.
        at_cut.iter_mut().for_each(|it| it.retain(|tenant, _| versions.get(tenant) != Some(&None)));
        let age = |(tenant, it): (&String, &Progress)| {
            let (version, is_home) =
                (versions.get(tenant).copied().flatten(), homed.contains_key(tenant));
            (tenant.clone(), Some(Age { epoch: it.epoch.0, head: it.head, version, is_home }))
        };
        let saved: BTreeMap<String, Option<Age>> = match &at_cut {
            Some(at_cut) => at_cut.iter().map(age).collect(),
            None => homed.keys().map(|tenant| (tenant.clone(), None)).collect(),
        };
        // Only a command of release 0.1.3 or later accepts a partial backup, and reads these pages.
        let mut coverage = None;
        if source.may_be_partial && federation != 0 && source.selection.has(HOMES) {
            match Box::pin(homes_elsewhere(part, &saved)).await {
                Ok(pages) => {
                    steps.extend(pages.into_iter().map(|it| (HOMES.to_owned(), Step::Piece(it))));
                    // A restore that reads its parts back writes no file.
                    let restore = part.cells.inner()?.restoring.unfinished();
                    coverage = at_cut.filter(|_| restore.is_none_or(|it| it.is_paused));
                }
                Err(error) => source.omit([HOMES.to_owned()], error)?,
            }
        }
        let mut others = BTreeMap::from_iter(copies.into_iter().flatten().chain(homed));
        for (tenant, age) in saved {
            let standbys = others.remove(&tenant).unwrap_or_default();
            let first = Step::Piece(Piece::Tenant(tenant.clone(), standbys, Some(true), age));
            let last = Step::Piece(Piece::Keys(Some(tenant.clone()), Vec::new(), None));
            let keys = Step::Keys(Some(tenant.clone()), Cursor::default());
            steps.extend([first, keys, last].map(|step| (part_of(&tenant), step)));
        }
        let global = (federation != 0).then_some(Step::Keys(None, Cursor::default()));
        steps.extend(global.map(|step| (GLOBAL.to_owned(), step)));
        steps.extend(coverage.map(|copies| (HOMES.to_owned(), Step::Coverage(copies))));
        steps.retain(|(name, _)| source.selection.has(name));
        // A half-restored copy would count as newer than the complete one in the backup that it comes from.
        for (closed, why) in closed.into_iter().flatten() {
            let count = steps.len();
            steps.retain(|(name, _)| *name != closed);
            if steps.len() < count {
                source.omit([closed], CellError::Unavailable(why))?;
            }
        }
        Ok(Self { federation, steps })
    }

    pub(super) async fn next(
        &mut self,
        part: &Part,
        source: &Source,
    ) -> Result<Option<Piece>, CellError> {
        while let Some((name, step)) = self.steps.pop_front() {
            let read = match step {
                Step::Piece(piece) => return Ok(Some(piece)),
                Step::Keys(tenant, cursor) => read_keys(part, source, tenant, cursor).await,
                Step::Crdts => read_crdts(part),
                Step::Coverage(copies) => Box::pin(check_coverage(part, source, &copies)).await,
            };
            match read {
                Ok(next) => {
                    next.into_iter().rev().for_each(|it| self.steps.push_front((name.clone(), it)))
                }
                Err(error) => {
                    // The coverage is among the global keys, and would wait for them again.
                    let is_lost = |step: &Step| name == GLOBAL && matches!(step, Step::Coverage(_));
                    self.steps.retain(|(other, step)| *other != name && !is_lost(step));
                    source.omit([name], error)?;
                }
            }
        }
        Ok(None)
    }
}

async fn read_keys(
    part: &Part,
    source: &Source,
    tenant: Option<String>,
    cursor: Cursor,
) -> Result<Vec<Step>, CellError> {
    let mut batch: Batch = match (&tenant, &source.cut) {
        (Some(tenant), Some(cut)) => ask(cut, &Question::Changes(tenant.clone(), cursor)).await?,
        _ => {
            let place = tenant.clone().map_or(Place::AnyVoter, Place::Copy);
            Store::new(&part.cells, place).read(Read::Changes(cursor)).await?
        }
    };
    if tenant.is_none() && batch.history.is_some_and(|(federation, _)| federation == 0) {
        return Err(CellError::unavailable(
            "the global group has no majority, and the voter that replied has a new disk",
        ));
    } else if batch.after != cursor.position {
        return Err(CellError::unavailable("too many keys were deleted during the backup"));
    }
    let is_of_restore = |key: &str| {
        [CLAIMS, RESTORED, Closed::PREFIX, COVERAGE_PREFIX].iter().any(|it| key.starts_with(it))
    };
    batch.records.retain(|it| tenant.is_some() || !is_of_restore(&it.key));
    let rest = (!batch.is_last).then(|| Step::Keys(tenant.clone(), batch.next));
    let is_last = tenant.is_none().then_some(batch.is_last);
    // An empty last page only ends earlier ones.
    let is_needed =
        !batch.records.is_empty() || (is_last == Some(true) && cursor != Cursor::default());
    let piece = is_needed.then_some(Step::Piece(Piece::Keys(tenant, batch.records, is_last)));
    Ok(piece.into_iter().chain(rest).collect())
}

/// Those that are not exported take the same form, because other cells may have them from an earlier or later export.
fn read_crdts(part: &Part) -> Result<Vec<Step>, CellError> {
    let pages = bridge::save(part.cells.crdt()?, PAGE_BYTES).into_iter();
    Ok(pages.map(|it| Step::Piece(Piece::Crdts(it.into()))).collect())
}
