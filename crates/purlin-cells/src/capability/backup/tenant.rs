//! Decides whether a tenant of a backup is restored.
//!
//! The backups of several cells have a copy of one tenant, and the newest must win in any order of
//! restores. A global key records which copy the tenant has.

mod restored;

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use purlin_core::Fnv1a;
use purlin_host::restoring::Record;

pub(super) use self::restored::{Age, RESTORED};
use self::restored::{Restored, Stage, hash_of_cells};
use super::{Part, Present, part_of, write_all};
use crate::{
    CellError, Store,
    state::{
        Epoch,
        directory::{Assignment, Phase},
        keys::{self, Cursor, Read},
    },
};

/// What ends the keys of a tenant in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Page,
    /// A backup of release 0.1.2 has no such page. The tenant is unfinished as long as the restore that began at
    /// this time.
    Restore(Option<u64>),
}

/// The federation into which a tenant is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    New,
    /// The backup's own. `is_named` says whether the operator has selected only this tenant.
    Same {
        is_named: bool,
    },
}

/// What the next pages of a tenant do.
#[derive(Debug, Clone)]
pub(super) enum Plan {
    Skip,
    /// They are written, and the last deletes the mark of an unfinished restore.
    Write,
    /// They are written, and the last completes this record. If a restore has written to the tenant before, clients may have
    /// too. The present keys then stay, and the set has the hash of each key and value of the backup.
    Replace(Restored, Option<Arc<Mutex<BTreeSet<u64>>>>),
}

fn hash(record: &keys::Record) -> u64 {
    let value = record.value.as_deref().unwrap_or_default();
    Fnv1a::new().update(record.key.as_bytes()).update(&[0]).update(value).finish()
}

impl Plan {
    pub(super) async fn write(
        &self,
        store: Store,
        records: Vec<keys::Record>,
    ) -> Result<(), CellError> {
        let Self::Replace(_, Some(saved)) = self else {
            return write_all(store, records, None).await;
        };
        saved.lock().extend(records.iter().filter(|it| it.value.is_some()).map(hash));
        write_all(store, records, Some(Arc::new(|_, _| Present::Keep))).await
    }
}

impl Part {
    /// Creates `tenant` if it is missing.
    pub(super) async fn begin_tenant(
        &self,
        federation: u64,
        tenant: &str,
        mut standbys: Vec<String>,
        (end, age): (End, Option<Age>),
        restore: Option<&Record>,
    ) -> Result<Plan, CellError> {
        let is_new = self.is_new(federation).await?;
        let known = self.cells.status().await?.cells;
        standbys.retain(|standby| known.iter().any(|cell| cell.name == *standby));
        let home = match self.cells.assignment(tenant).await {
            Err(CellError::NotFound(_)) => None,
            found => Some(found?),
        };
        // Without a last page, nothing would open the tenant again before the restore ends.
        let restore = restore.filter(|_| end == End::Page);
        let is_named = restore.is_some_and(|it| it.selected == [part_of(tenant)]);
        match age {
            // The tenant was removed on purpose, or the backup of its home has a newer copy.
            Some(Age { is_home: false, .. }) if !is_new && !is_named && home.is_none() => {
                Ok(Plan::Skip)
            }
            // The tenant has existed since the backup, so it is newer.
            Some(age)
                if !is_new && home.as_ref().is_some_and(|it| it.first_epoch.0 <= age.epoch) =>
            {
                Ok(Plan::Skip)
            }
            Some(age) => {
                let cell = self.cells.name().unwrap_or_default().to_owned();
                let first_epoch = home.as_ref().map_or(Epoch::NONE, |it| it.first_epoch);
                let (placed, stage) = (None, Stage::Writing);
                let own = Restored { federation, age, cell, first_epoch, placed, stage };
                let into = if is_new { Target::New } else { Target::Same { is_named } };
                self.begin_newest(tenant, &standbys, (own, into), home, restore).await
            }
            None => {
                self.begin_unless_used(
                    (federation, is_new),
                    tenant,
                    &standbys,
                    (end, home),
                    restore,
                )
                .await
            }
        }
    }

    /// Prepares `tenant` for the backup's copy `own`, unless it has a newer one or later writes.
    async fn begin_newest(
        &self,
        tenant: &str,
        standbys: &[String],
        (mut own, target): (Restored, Target),
        home: Option<Assignment>,
        restore: Option<&Record>,
    ) -> Result<Plan, CellError> {
        let (global, key) = (self.cells.global(), format!("{RESTORED}{tenant}"));
        let entry = global.get(&key).await?;
        let earlier = entry.as_ref().and_then(|it| Restored::decode(&it.value));
        let earlier =
            earlier.filter(|it| it.federation == own.federation && it.is_of(home.as_ref()));
        if let Some(home) = &home
            && !Box::pin(self.replaces((tenant, home), (&own, target), earlier.as_ref())).await?
        {
            return Ok(Plan::Skip);
        }
        self.close(&part_of(tenant), restore).await?;
        let cells = [standbys, std::slice::from_ref(&own.cell)].concat();
        // The cells that an operator has chosen stay, because they may exclude one on purpose.
        let places =
            home.as_ref().is_none_or(|home| earlier.as_ref().is_some_and(|it| it.has_placed(home)));
        own.placed = places.then(|| hash_of_cells(&cells));
        let through = match earlier.as_ref().map(|it| it.stage) {
            None => 0,
            Some(Stage::Clearing(through)) => through,
            Some(Stage::Done(_) | Stage::Used) => self.head(tenant).await?,
            Some(Stage::Writing) => {
                return Ok(Plan::Replace(earlier.unwrap_or(own), Some(Arc::default())));
            }
        };
        let begun = Restored { stage: Stage::Clearing(through), ..own.clone() };
        let version = global.put_if(&key, begun.encode(), entry.map_or(0, |it| it.version)).await?;
        // The home that an older copy has named may no longer be permitted to have the tenant.
        if places && (own.age.is_home || home.as_ref().is_none_or(|it| !cells.contains(&it.cell))) {
            self.cells.place(tenant, Some(&own.cell), Some(standbys)).await?;
            self.cells.settled(tenant).await?;
        }
        match &home {
            None => own.first_epoch = self.cells.assignment(tenant).await?.first_epoch,
            // A handover has made the former home a standby.
            Some(_) if places => self.cells.place(tenant, None, Some(&cells)).await?,
            Some(_) => {}
        }
        if through > 0 {
            self.clear(tenant, through).await?;
        }
        global.put_if(&key, own.encode(), version).await?;
        if earlier.is_none() && home.is_some() && self.head(tenant).await? > 0 {
            // A newer copy would delete the keys that clients have written before.
            own.stage = Stage::Used;
        }
        Ok(Plan::Replace(own, earlier.map(|_| Arc::default())))
    }

    /// Whether the copy `own` is written to a tenant that exists. `earlier` is the copy that it has from a restore.
    async fn replaces(
        &self,
        (tenant, home): (&str, &Assignment),
        (own, target): (&Restored, Target),
        earlier: Option<&Restored>,
    ) -> Result<bool, CellError> {
        let is_own_home = home.cell == own.cell;
        let is_kept = match (earlier, target) {
            (Some(Restored { stage: Stage::Used, .. }), _) => true,
            (Some(Restored { stage: Stage::Done(_), age, .. }), _) => {
                *age >= own.age && !home.start().is_forced
            }
            (Some(_), _) => false,
            (None, Target::Same { is_named }) => !(is_own_home && (own.age.is_home || is_named)),
            (None, Target::New) => false,
        };
        if is_kept || home.phase() == Some(Phase::Removal) {
            return Ok(false);
        }
        self.check_reachable(tenant, home).await?;
        match earlier {
            None if target == Target::New && own.age.is_home && is_own_home => Ok(true),
            // A tenant without a write may be from a restore that was interrupted before its record.
            None if self.head(tenant).await? == 0 => Ok(true),
            None if target == Target::New && own.age.is_home => Err(CellError::Invalid(format!(
                "the tenant {tenant} already has other keys in the cell {}: remove it, or pass --skip cells/{tenant}",
                home.cell
            ))),
            None => Ok(false),
            Some(Restored { age, stage: Stage::Done(restored), .. }) => {
                let head = self.head(tenant).await?;
                // A failover has lost a part of the restored copy, and no client has written since.
                let is_cut_short = head < *restored && head == home.start().position;
                Ok(is_cut_short || (own.age > *age && head == *restored))
            }
            Some(it) if it.cell == own.cell && it.age == own.age => Ok(true),
            Some(Restored { cell, .. }) => Err(CellError::Invalid(format!(
                "the cell {cell} has not finished restoring the tenant {tenant} from another backup: finish that \
                 restore first; if it was abandoned or {cell} is lost, run `purlin cells remove {tenant}`"
            ))),
        }
    }

    /// Restores a tenant of a backup without a cut, if it does not exist or an interrupted restore has begun it.
    async fn begin_unless_used(
        &self,
        (federation, is_new): (u64, bool),
        tenant: &str,
        standbys: &[String],
        (end, home): (End, Option<Assignment>),
        restore: Option<&Record>,
    ) -> Result<Plan, CellError> {
        let (me, global) = (self.cells.name().unwrap_or_default(), self.cells.global());
        let key = unfinished_key(tenant);
        // A tenant that is removed and created again has another first epoch.
        let mark = |home: &Assignment| match end {
            End::Restore(Some(at)) => format!("{federation:x} {} {at}", home.first_epoch.0),
            _ => format!("{federation:x} {}", home.first_epoch.0),
        };
        let home = match home {
            None => {
                self.close(&part_of(tenant), restore).await?;
                self.cells.place(tenant, Some(me), Some(standbys)).await?;
                self.cells.assignment(tenant).await?
            }
            Some(home) => {
                // A tenant without a write may be from a restore that was interrupted before its mark.
                let is_restored = home.phase() != Some(Phase::Removal)
                    && (global.get(&key).await?.is_some_and(|it| it.value == mark(&home))
                        || (home.cell == me && (is_new || self.head(tenant).await? == 0)));
                if !is_restored {
                    return Ok(Plan::Skip);
                }
                self.check_reachable(tenant, &home).await?;
                self.close(&part_of(tenant), restore).await?;
                home
            }
        };
        if end != End::Restore(None) && !is_new {
            global.put(&key, mark(&home)).await?;
        }
        Ok(Plan::Write)
    }

    pub(super) async fn end_tenant(&self, tenant: &str, plan: Plan) -> Result<(), CellError> {
        let global = self.cells.global();
        match plan {
            Plan::Skip => return Ok(()),
            Plan::Write => drop(global.delete(&unfinished_key(tenant), None).await?),
            Plan::Replace(own, saved) => {
                let (head, mut is_used) = (self.head(tenant).await?, own.stage == Stage::Used);
                if let Some(saved) = saved {
                    let present = BTreeSet::from_iter(self.list(tenant, hash).await?);
                    is_used |= present != *saved.lock();
                }
                let stage = if is_used { Stage::Used } else { Stage::Done(head) };
                global
                    .put(&format!("{RESTORED}{tenant}"), Restored { stage, ..own }.encode())
                    .await?;
            }
        }
        global.delete(&self.closed_key(&part_of(tenant)), None).await.map(drop)
    }

    /// Fails at once, because each request to a lost home would wait for its timeout.
    async fn check_reachable(&self, tenant: &str, home: &Assignment) -> Result<(), CellError> {
        let cell = &home.cell;
        if self.cells.name() == Some(cell)
            || self.cells.status().await?.cells.iter().any(|it| it.name == *cell && it.reachable)
        {
            return Ok(());
        }
        Err(CellError::Invalid(format!(
            "the home of the tenant {tenant} is the cell {cell}, which does not reply: start it, or run \
             `purlin cells failover --cell {cell}`"
        )))
    }

    /// Returns the position of the last write of `tenant`.
    async fn head(&self, tenant: &str) -> Result<u64, CellError> {
        Ok(self.cells.tenant(tenant).read(Read::Changes(Cursor::default())).await?.next.floor)
    }

    /// Returns `view` of each key of `tenant`.
    async fn list<T>(
        &self,
        tenant: &str,
        view: impl Fn(&keys::Record) -> T,
    ) -> Result<Vec<T>, CellError> {
        let (mut all, mut after) = (Vec::new(), String::new());
        loop {
            let page = self
                .cells
                .tenant(tenant)
                .read(Read::Scan(String::new(), after, usize::MAX))
                .await?;
            all.extend(page.records.iter().map(&view));
            match page.records.last().filter(|_| !page.is_last) {
                Some(last) => after = last.key.clone(),
                None => return Ok(all),
            }
        }
    }

    /// Deletes the keys whose last write has a position up to `through`.
    async fn clear(&self, tenant: &str, through: u64) -> Result<(), CellError> {
        let deletion = |it: &keys::Record| keys::Record { key: it.key.clone(), value: None, ..*it };
        let mut deletions = self.list(tenant, deletion).await?;
        deletions.retain(|it| it.position <= through);
        write_all(self.cells.tenant(tenant), deletions, None).await
    }
}

/// Returns the global key that exists from the first page of `tenant` to its last.
fn unfinished_key(tenant: &str) -> String {
    format!("purlin/restoring/{tenant}")
}
