//! Restores the `cells/` CRDTs of a backup of release 0.1.2, which stores plain values without their dots.
//!
//! The imports of an exported counter in several cells would add up, so one cell imports
//! at a time. It first receives what the earlier ones have imported, and adds only the keys that it still lacks.

use std::time::Duration;

use purlin_host::restoring::Record;
use purlin_replica::ExportedEntry;
use tokio::time::{Instant, sleep};

use super::{CRDTS, Part, WITHIN, claim_key};
use crate::{
    CellError, ExportStatus,
    feed::{NO_LAG_FOR, SPREADS_WITHIN},
    state::CELLS_MAX,
};

const POLL_EVERY: Duration = Duration::from_millis(250);

fn covers(export: &ExportStatus, key: &[u8]) -> bool {
    export.name.strip_prefix("crdt:").is_some_and(|prefix| key.starts_with(prefix.as_bytes()))
}

/// Returns the first of `cells` that shares `export` and whose changes have not all arrived.
fn awaited<'a>(export: &ExportStatus, cells: &'a [String]) -> Option<&'a String> {
    let shares = |cell: &String| export.cells.is_empty() || export.cells.contains(cell);
    let has_arrived = |cell: &String| {
        export
            .imports
            .iter()
            .any(|it| it.from == *cell && it.lag_ms == Some(0) && it.problem.is_none())
    };
    cells.iter().find(|it| export.name.starts_with("crdt:") && shares(it) && !has_arrived(it))
}

impl Part {
    pub(super) async fn restore_values(
        &self,
        federation: u64,
        entries: Vec<ExportedEntry>,
        restore: Option<&Record>,
    ) -> Result<(), CellError> {
        let (set, exports) = (self.cells.crdt()?, self.cells.status().await?.exports);
        let is_shared = |entry: &ExportedEntry| exports.iter().any(|it| covers(it, &entry.key));
        let is_later = entries.iter().any(is_shared) && self.take_turn(federation, restore).await?;
        for entry in entries {
            if !is_later || !is_shared(&entry) || set.kinds(&entry.key).is_empty() {
                set.import(&entry).map_err(CellError::unavailable)?;
            }
        }
        set.persisted().await.map_err(CellError::unavailable)
    }

    /// Waits until this cell may import. Returns whether another cell has imported before.
    async fn take_turn(
        &self,
        federation: u64,
        restore: Option<&Record>,
    ) -> Result<bool, CellError> {
        let (global, prefix) = (self.cells.global(), claim_key(federation, "/crdts/"));
        let (me, deadline) = (self.cells.name().unwrap_or_default(), Instant::now() + WITHIN);
        let was_open = loop {
            match self.close(CRDTS, restore).await {
                Err(CellError::Unavailable(_)) if Instant::now() < deadline => {
                    sleep(POLL_EVERY).await
                }
                closed => break closed?,
            }
        };
        let importers = global.scan(&prefix, None, CELLS_MAX).await?;
        let (own, others): (Vec<_>, Vec<_>) = importers
            .iter()
            .filter_map(|it| it.key.strip_prefix(&prefix))
            .map(String::from)
            .partition(|it| it == me);
        if was_open || own.is_empty() {
            if let Err(error) = self.receive_from(&others, &prefix).await {
                global.delete(&self.closed_key(CRDTS), None).await?;
                return Err(error);
            }
            global.put(&format!("{prefix}{me}"), "").await?;
        }
        Ok(!others.is_empty())
    }

    async fn receive_from(&self, cells: &[String], prefix: &str) -> Result<(), CellError> {
        if cells.is_empty() {
            return Ok(());
        }
        // A lag of zero then stems from a reply after their last import.
        sleep(NO_LAG_FOR).await;
        let deadline = Instant::now() + WITHIN;
        loop {
            let exports = self.cells.status().await?.exports;
            match exports.iter().find_map(|it| Some((&it.name, awaited(it, cells)?))) {
                None => break,
                Some((export, cell)) if Instant::now() >= deadline => {
                    return Err(CellError::Invalid(format!(
                        "the cell {cell} has restored {export}, and its values have not arrived: see `purlin cells ls`; \
                         resume a paused export; if {cell} is lost or does not send to this cell, run `purlin cells delete \
                         --global {prefix}{cell}`, and check the exported counters: they can then count twice"
                    )));
                }
                Some(_) => sleep(POLL_EVERY).await,
            }
        }
        sleep(SPREADS_WITHIN).await;
        Ok(())
    }
}
