//! Finds the tenants that have moved between the backups of two cells, so that neither has them.
//!
//! Each cell records in a global key which tenants its latest backup has, and which it lacks. A backup that would leave a
//! tenant in none is partial, and so does not replace the earlier file.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::Fnv1a;

use crate::{
    CellError, Cells, Store,
    state::{
        directory::{Assignment, COVERAGE_PREFIX, Phase},
        keys::Read,
    },
    wire::{Place, Request},
};

/// A backup does not wait longer for a global group without a majority.
const WRITE_WITHIN: Duration = Duration::from_secs(3);
const FORMAT: u8 = 1;

/// Whether one backup has each tenant that existed when it was taken.
///
/// It is stored as [`FORMAT`], and then 8 bytes for each tenant: its [`id`], with the answer in the lowest bit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Coverage(BTreeMap<u64, bool>);

/// Distinguishes a tenant from a removed one of the same name.
fn id(tenant: &str, home: &Assignment) -> u64 {
    Fnv1a::new().update(&home.first_epoch.0.to_le_bytes()).update(tenant.as_bytes()).finish() & !1
}

impl Coverage {
    fn encode(&self) -> Vec<u8> {
        let words = self.0.iter().flat_map(|(id, has)| (id | u64::from(*has)).to_le_bytes());
        [FORMAT].into_iter().chain(words).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let words = bytes.strip_prefix(&[FORMAT])?.as_chunks().0.iter();
        let words = words.map(|it| u64::from_le_bytes(*it));
        Some(Self(words.map(|word| (word & !1, word & 1 == 1)).collect()))
    }
}

/// Returns the coverage of a backup of the cell `me`, and the tenants that would then be in no backup.
///
/// `latest` has the coverage of each cell's latest backup.
fn assess<'a>(
    me: &str,
    is_saved: &impl Fn(&str) -> bool,
    homes: &'a [(String, Assignment)],
    latest: &BTreeMap<String, Coverage>,
) -> (Coverage, Vec<&'a (String, Assignment)>) {
    let (mut own, mut lost) = (Coverage::default(), Vec::new());
    for entry @ (tenant, home) in homes.iter().filter(|it| it.1.phase() != Some(Phase::Removal)) {
        let id = id(tenant, home);
        let has = |cell: &str| latest.get(cell)?.0.get(&id).copied();
        // A home without any backup gets the tenant into its first one.
        let has_moved = home.cell == me
            || has(&home.cell) == Some(false)
            || (has(me) == Some(true) && latest.contains_key(&home.cell));
        let answer = if is_saved(tenant) {
            Some(true)
        } else if home.cell == me && home.epoch() == home.first_epoch {
            // The tenant was created after the cut.
            None
        } else if has_moved && !latest.keys().any(|cell| cell != me && has(cell) == Some(true)) {
            lost.push(entry);
            // The earlier file stays, so the other cells can still count on it.
            Some(has(me) == Some(true))
        } else {
            Some(false)
        };
        own.0.extend(answer.map(|it| (id, it)));
    }
    (own, lost)
}

/// Records this cell's backup. Returns the tenants that it leaves in no backup, each with the explanation.
pub(super) async fn record(
    cells: &Cells,
    is_saved: impl Fn(&str) -> bool,
) -> Result<Vec<(String, String)>, CellError> {
    let (me, mut has_written) = (cells.name().unwrap_or_default(), false);
    loop {
        let (homes, latest) = (homes(cells).await?, latest(cells).await?);
        let (own, lost) = assess(me, &is_saved, &homes, &latest);
        if has_written || latest.get(me) == Some(&own) {
            return Ok(lost
                .into_iter()
                .map(|it| (it.0.clone(), explain(me, &it.1.cell)))
                .collect());
        }
        // Another cell may have read the former record just now, so the check is repeated after the write.
        let (global, key) = (cells.within(WRITE_WITHIN).global(), format!("{COVERAGE_PREFIX}{me}"));
        if let Err(error) = global.put(&key, own.encode()).await {
            tracing::warn!(%error, "cannot record which tenants the backup has");
        }
        has_written = true;
    }
}

fn explain(me: &str, home: &str) -> String {
    if home == me {
        return "it has moved to this cell during the backup, and no other cell's backup has it"
            .to_owned();
    }
    format!(
        "it has moved to the cell {home} after that cell's latest backup, and no other cell's backup has it: back {home} up first"
    )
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

    fn home(cell: &str, epoch: u64) -> (String, Assignment) {
        let home = Assignment {
            cell: cell.to_owned(),
            standbys: Vec::new(),
            lease_ms: 0,
            change: None,
            starts: vec![Start { epoch: Epoch(epoch), ..Start::default() }],
            first_epoch: Epoch(1),
            version: 0,
        };
        ("t".to_owned(), home)
    }

    #[test]
    fn the_encoding_of_a_coverage_is_fixed() {
        let (tenant, home) = home("a", 1);
        let coverage = Coverage([(id(&tenant, &home), true), (2, false)].into());
        let bytes = [1, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(coverage.encode(), bytes);
        assert_eq!(Coverage::decode(&bytes), Some(coverage));
    }

    #[test]
    fn a_tenant_is_in_some_backup_once_each_cell_has_a_complete_one() {
        for seed in 0..2_000 {
            let (mut rng, mut homes) = (Rng::from_seed(seed), [home("a", 1)]);
            // Whether the latest complete backup of each cell has the tenant.
            let (mut latest, mut files) = (BTreeMap::new(), BTreeMap::new());
            for epoch in 2..16 {
                let cell = CELLS[rng.below(CELLS.len())];
                if rng.chance(0.4) {
                    homes = [home(cell, epoch)];
                    continue;
                }
                let is_home = homes[0].1.cell == cell;
                let (own, lost) = assess(cell, &|_| is_home, &homes, &latest);
                latest.insert(cell.to_owned(), own);
                let others_have = files.iter().any(|(other, has)| *other != cell && *has);
                assert!(lost.is_empty() || !(is_home || others_have), "a false alarm: {seed}");
                files.extend(lost.is_empty().then_some((cell, is_home)));
                assert!(files.len() < CELLS.len() || files.values().any(|has| *has), "{seed}");
            }
        }
    }

    #[test]
    fn a_tenant_that_arrives_after_the_cut_is_lost_unless_it_is_new() {
        let lost = |epoch| assess("a", &|_| false, &[home("a", epoch)], &BTreeMap::new()).1.len();
        assert_eq!([lost(1), lost(2)], [0, 1]);
    }
}
