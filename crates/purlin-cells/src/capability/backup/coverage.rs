//! Finds the tenants that have moved between the backups of two cells, so that neither has their writes.
//!
//! Each cell records in a global key what its latest backup has of each tenant. A backup needs the tenant if no other has
//! it from its home, or has all epochs before the present one. Without it, the backup is partial, and so does not replace
//! the earlier file.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::Fnv1a;
use purlin_host::selection::Selection;

use super::{HOMES, part_of};
use crate::{
    CellError, Cells, Store,
    state::{
        copy::Progress,
        directory::{Assignment, COVERAGE_PREFIX, Phase},
        keys::Read,
    },
    wire::{Place, Request},
};

/// A backup does not wait longer for a global group without a majority.
const WRITE_WITHIN: Duration = Duration::from_secs(3);
const FORMAT: u8 = 1;
const ENTRY_BYTES: usize = 10;

/// What a backup has of a tenant. The numbers are the [`short`] epochs at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Saved {
    /// No copy, or a stale one.
    Nothing,
    /// A standby's copy with all earlier epochs.
    Standby(u16),
    Home(u16),
}

/// Returns the lowest bits of `number`, so that the entries of all tenants fit into one value.
fn short(number: u64) -> u16 {
    (number & 0x3fff) as u16
}

/// What one backup has of each tenant that existed then, by its [`id`].
///
/// It is stored as [`FORMAT`], and then for each tenant its id and 16 bits: the variant of [`Saved`] below the epoch.
/// Numbers are little-endian.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Coverage(BTreeMap<u64, Saved>);

/// Distinguishes a tenant from a removed one of the same name.
fn id(tenant: &str, home: &Assignment) -> u64 {
    Fnv1a::new().update(&home.first_epoch.0.to_le_bytes()).update(tenant.as_bytes()).finish()
}

impl Coverage {
    fn encode(&self) -> Vec<u8> {
        let entry = |(id, saved): (&u64, &Saved)| {
            let bits = match saved {
                Saved::Nothing => 0,
                Saved::Standby(epoch) => epoch << 2 | 1,
                Saved::Home(epoch) => epoch << 2 | 2,
            };
            id.to_le_bytes().into_iter().chain(bits.to_le_bytes())
        };
        [FORMAT].into_iter().chain(self.0.iter().flat_map(entry)).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let entry = |&[id @ .., low, high]: &[u8; ENTRY_BYTES]| {
            let bits = u16::from_le_bytes([low, high]);
            let saved = match bits & 3 {
                1 => Saved::Standby(bits >> 2),
                2 => Saved::Home(bits >> 2),
                _ => Saved::Nothing,
            };
            (u64::from_le_bytes(id), saved)
        };
        Some(Self(bytes.strip_prefix(&[FORMAT])?.as_chunks().0.iter().map(entry).collect()))
    }
}

/// Returns the entry of the cell `me`, whose backup has `copy`, and whether the tenant's writes would be in no backup.
///
/// `latest` has the coverage of each cell's latest backup.
fn assess(
    me: &str,
    (tenant, home): (&str, &Assignment),
    copy: Option<&Progress>,
    latest: &BTreeMap<String, Coverage>,
) -> (Option<Saved>, bool) {
    let (id, epoch) = (id(tenant, home), home.epoch());
    let (saved, now) = (|cell: &str| latest.get(cell)?.0.get(&id).copied(), short(epoch.0));
    if copy.is_some_and(|it| it.epoch >= epoch || it.whole.next() >= epoch) {
        return (Some(if home.cell == me { Saved::Home(now) } else { Saved::Standby(now) }), false);
    } else if home.cell == me && epoch == home.first_epoch {
        // The tenant was created after the cut.
        return (None, false);
    }
    let age = |then: u16| short(now.wrapping_sub(then).into());
    let own_age = if let Some(Saved::Home(then)) = saved(me) { Some(age(then)) } else { None };
    let has_writes = |cell: &String| match saved(cell) {
        // An older entry may be of a backup that was replaced while the global group had no majority.
        Some(Saved::Home(then)) => own_age.is_none_or(|own| age(then) <= own),
        other => other == Some(Saved::Standby(now)),
    };
    // A home without any backup gets the tenant into its first, or runs a release that records none.
    let has_moved = home.cell == me
        || saved(&home.cell).is_some()
        || (own_age.is_some() && latest.contains_key(&home.cell));
    let is_lost = has_moved && !latest.keys().filter(|it| *it != me).any(has_writes);
    (saved(me).filter(|_| is_lost).or(Some(Saved::Nothing)), is_lost)
}

/// Records this cell's backup, which has the selected `copies`. Returns the parts that make it partial, each with the explanation.
pub(super) async fn record(
    cells: &Cells,
    copies: &BTreeMap<String, Progress>,
    selection: &Selection,
) -> Result<Vec<(String, String)>, CellError> {
    let (me, mut has_written) = (cells.name().unwrap_or_default(), false);
    loop {
        let (homes, latest) = (homes(cells).await?, latest(cells).await?);
        let (mut own, mut lost) = (Coverage::default(), Vec::new());
        for (tenant, home) in &homes {
            if home.phase() == Some(Phase::Removal) {
                continue;
            } else if !selection.has(&part_of(tenant)) {
                // An entry of the home would make the backups of all other cells partial.
                own.0.extend((home.cell != me).then(|| (id(tenant, home), Saved::Nothing)));
                continue;
            }
            let (saved, is_lost) = assess(me, (tenant, home), copies.get(tenant), &latest);
            own.0.extend(saved.map(|it| (id(tenant, home), it)));
            lost.extend(is_lost.then(|| explain(me, (tenant, home), copies.contains_key(tenant))));
        }
        if has_written || latest.get(me) == Some(&own) {
            return Ok(lost);
        }
        // Another cell may have read the former record just now, so the check is repeated after the write.
        let (global, key) = (cells.within(WRITE_WITHIN).global(), format!("{COVERAGE_PREFIX}{me}"));
        if let Err(error) = global.put(&key, own.encode()).await {
            tracing::warn!(%error, "cannot record which tenants the backup has");
        }
        has_written = true;
    }
}

fn explain(me: &str, (tenant, home): (&str, &Assignment), has_copy: bool) -> (String, String) {
    let why = match &home.cell {
        cell if cell == me => format!("{tenant} has moved to this cell during the backup"),
        cell => format!(
            "{tenant} has moved to the cell {cell} after its latest backup: back {cell} up first"
        ),
    };
    // A restore skips a missing part, and a stale copy is better than none.
    (if has_copy { HOMES.to_owned() } else { part_of(tenant) }, why)
}

/// Lists all tenants. Without the global group, these are the last known ones.
pub(super) async fn homes(cells: &Cells) -> Result<Vec<(String, Assignment)>, CellError> {
    let mut all: Vec<(String, Assignment)> = Vec::new();
    loop {
        let after = all.last().map(|it| it.0.clone()).unwrap_or_default();
        let page: Vec<_> = cells.request(Request::Homes(None, after)).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

async fn latest(cells: &Cells) -> Result<BTreeMap<String, Coverage>, CellError> {
    let (store, mut after) = (Store::new(cells, Place::AnyVoter), String::new());
    let mut all = BTreeMap::new();
    loop {
        let page = store.read(Read::Scan(COVERAGE_PREFIX.to_owned(), after, usize::MAX)).await?;
        after = page.records.last().map(|it| it.key.clone()).unwrap_or_default();
        all.extend(page.records.into_iter().filter_map(|it| {
            let cell = it.key.strip_prefix(COVERAGE_PREFIX)?.to_owned();
            Some((cell, Coverage::decode(&it.value?)?))
        }));
        if page.is_last {
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::Rng;

    use super::*;
    use crate::state::{Epoch, directory::Start};

    const CELLS: [&str; 3] = ["a", "b", "c"];

    fn home(cell: &str, epoch: u64) -> Assignment {
        Assignment {
            cell: cell.to_owned(),
            standbys: Vec::new(),
            lease_ms: 0,
            change: None,
            starts: vec![Start { epoch: Epoch(epoch), ..Start::default() }],
            first_epoch: Epoch(1),
            version: 0,
        }
    }

    #[test]
    fn the_encoding_of_a_coverage_is_fixed() {
        assert_eq!(id("t", &home("a", 1)), 0x529a_58dc_8ff5_7e70);
        let coverage =
            Coverage([(1, Saved::Nothing), (2, Saved::Standby(1)), (3, Saved::Home(2))].into());
        let entry = |id, bits| [id, 0, 0, 0, 0, 0, 0, 0, bits, 0];
        let bytes = [&[1][..], &entry(1, 0), &entry(2, 5), &entry(3, 10)].concat();
        assert_eq!((coverage.encode(), Coverage::decode(&bytes)), (bytes, Some(coverage)));
    }

    #[test]
    fn complete_backups_of_all_cells_have_the_writes_before_the_first_of_them() {
        for seed in 0..20_000 {
            let (mut rng, mut now) = (Rng::from_seed(seed), home("a", 1));
            let (mut latest, mut copies) = (BTreeMap::new(), BTreeMap::<_, Progress>::new());
            // The epoch of each cell's latest backup, the last epoch of its copy, and whether it is complete.
            let mut files = BTreeMap::new();
            for _ in 0..16 {
                let (cell, epoch) = (CELLS[rng.below(CELLS.len())], now.epoch());
                copies.insert(
                    now.cell.clone(),
                    Progress { epoch, whole: epoch, ..Progress::default() },
                );
                if rng.chance(0.3) {
                    now = home(cell, epoch.0 + 1);
                    copies.retain(|_, _| rng.chance(0.5));
                    continue;
                }
                let copy = copies.get(cell);
                let (saved, is_lost) = assess(cell, ("t", &now), copy, &latest);
                latest.insert(
                    cell.to_owned(),
                    Coverage(saved.map(|it| (id("t", &now), it)).into_iter().collect()),
                );
                assert!(!is_lost || now.cell != cell, "{seed}");
                files.insert(cell, (epoch, copy.map(|it| it.whole), !is_lost));
                if files.len() == CELLS.len() && files.values().all(|it| it.2) {
                    let first = files.values().map(|it| it.0).min();
                    assert!(files.values().any(|it| it.1 >= first), "{seed}: {files:?}");
                }
            }
        }
    }

    #[test]
    fn a_new_epoch_makes_no_backup_of_another_cell_partial() {
        let entry = |saved| Coverage([(id("t", &home("a", 1)), saved)].into());
        let latest =
            [("a".to_owned(), entry(Saved::Home(1))), ("b".to_owned(), entry(Saved::Nothing))];
        for now in [home("a", 2), home("b", 2)] {
            assert!(!assess("c", ("t", &now), None, &latest.clone().into()).1);
        }
    }

    #[test]
    fn a_tenant_that_arrives_after_the_cut_is_lost_unless_it_is_new() {
        let is_lost = |epoch| assess("a", ("t", &home("a", epoch)), None, &BTreeMap::new()).1;
        assert_eq!([is_lost(1), is_lost(2)], [false, true]);
    }
}
