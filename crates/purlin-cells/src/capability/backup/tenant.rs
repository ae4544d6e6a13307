//! Decides whether a tenant of a backup is restored.
//!
//! The backups of several cells have a copy of one tenant, and the newest must win in any order of
//! restores. A global key records which copy the tenant has.

use minicbor::{Decode, Encode};
use purlin_host::restoring::Record;

use super::{Part, part_of, write_all};
use crate::{
    CellError,
    state::{
        Epoch,
        directory::{Assignment, Phase},
        keys::{Cursor, Read},
    },
};

/// The start of the keys that record a restored copy. A backup omits them.
pub(super) const RESTORED: &str = "purlin/restored-tenant/";

/// Which copy of a tenant a backup has. A newer one is greater, and so is the home's among equal ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(super) struct Age {
    #[n(0)]
    pub(super) epoch: u64,
    #[n(1)]
    pub(super) head: u64,
    #[n(2)]
    pub(super) is_home: bool,
}

/// The value of a key below [`RESTORED`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Restored {
    federation: u64,
    age: Age,
    /// The cell that restores the copy.
    cell: String,
    /// Distinguishes the restored tenant from a later one of that name.
    first_epoch: Epoch,
    /// The tenant's position after the last page. A later position shows that clients have written.
    head_after: Option<u64>,
}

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
    /// They are written, and the last completes this record.
    Replace(Restored),
}

impl Restored {
    fn encode(&self) -> String {
        let (Age { epoch, head, is_home }, after) = (self.age, self.head_after);
        let after = after.map_or_else(|| "unfinished".to_owned(), |it| it.to_string());
        let Self { federation, cell, first_epoch: Epoch(first), .. } = self;
        format!("{federation:x} {epoch} {head} {is_home} {cell} {first} {after}")
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let words = Vec::from_iter(str::from_utf8(value).ok()?.split(' '));
        let [federation, epoch, head, is_home, cell, first, after] = words[..] else { return None };
        let age = Age {
            epoch: epoch.parse().ok()?,
            head: head.parse().ok()?,
            is_home: is_home.parse().ok()?,
        };
        let federation = u64::from_str_radix(federation, 16).ok()?;
        let (cell, first_epoch) = (cell.to_owned(), Epoch(first.parse().ok()?));
        Some(Self { federation, age, cell, first_epoch, head_after: after.parse().ok() })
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
                let own = Restored { federation, age, cell, first_epoch, head_after: None };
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

    /// Gives `tenant` the cells of the backup's copy `own`, unless it has a newer one or later writes.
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
        let is_of_tenant = |it: &Restored| home.is_some() && it.first_epoch == own.first_epoch;
        let earlier = earlier.filter(|it| it.federation == own.federation && is_of_tenant(it));
        if let Some(home) = &home
            && !Box::pin(self.replaces((tenant, home), (&own, target), earlier.as_ref())).await?
        {
            return Ok(Plan::Skip);
        }
        self.close(&part_of(tenant), restore).await?;
        // The record names the earlier copy until its keys are gone.
        let begun = Restored { age: earlier.as_ref().map_or(own.age, |it| it.age), ..own.clone() };
        let version = global.put_if(&key, begun.encode(), entry.map_or(0, |it| it.version)).await?;
        let cells = [standbys, std::slice::from_ref(&own.cell)].concat();
        // The home that an older copy has named may no longer be permitted to have the tenant.
        let may_stay = |home: &Assignment| earlier.is_none() || cells.contains(&home.cell);
        if own.age.is_home || !home.as_ref().is_some_and(may_stay) {
            self.cells.place(tenant, Some(&own.cell), Some(standbys)).await?;
            self.cells.settled(tenant).await?;
        }
        // A handover has made the former home a standby.
        if home.is_some() && (own.age.is_home || earlier.is_some()) {
            self.cells.place(tenant, None, Some(&cells)).await?;
        }
        if begun.age != own.age {
            self.clear(tenant).await?;
        } else if home.is_none() {
            own.first_epoch = self.cells.assignment(tenant).await?.first_epoch;
        }
        if begun != own {
            global.put_if(&key, own.encode(), version).await?;
        }
        Ok(Plan::Replace(own))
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
            (Some(it), _) => {
                it.head_after.is_some() && it.age >= own.age && !home.start().is_forced
            }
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
            Some(Restored { head_after: None, cell, .. }) if *cell != own.cell => {
                Err(CellError::Invalid(format!(
                    "the cell {cell} has not finished restoring the tenant {tenant}: finish that restore \
                     first; if it was abandoned or {cell} is lost, run `purlin cells remove {tenant}`"
                )))
            }
            Some(Restored { head_after: None, .. }) => Ok(true),
            Some(Restored { age, head_after: Some(restored), .. }) => {
                let head = self.head(tenant).await?;
                // A failover has lost a part of the restored copy, and no client has written since.
                let is_cut_short = head < *restored && head == home.start().position;
                Ok(is_cut_short || (own.age > *age && head == *restored))
            }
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
            Plan::Replace(own) => {
                let done = Restored { head_after: Some(self.head(tenant).await?), ..own };
                global.put(&format!("{RESTORED}{tenant}"), done.encode()).await?;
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

    async fn clear(&self, tenant: &str) -> Result<(), CellError> {
        loop {
            let all = Read::Scan(String::new(), String::new(), 1_000);
            let mut records = self.cells.tenant(tenant).read(all).await?.records;
            if records.is_empty() {
                return Ok(());
            }
            records.iter_mut().for_each(|record| record.value = None);
            write_all(self.cells.tenant(tenant), records, true).await?;
        }
    }
}

/// Returns the global key that exists from the first page of `tenant` to its last.
fn unfinished_key(tenant: &str) -> String {
    format!("purlin/restoring/{tenant}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_restored_copy_is_fixed() {
        let age = Age { epoch: 2, head: 7, is_home: true };
        for (head_after, text) in
            [(None, "ff 2 7 true eu 3 unfinished"), (Some(9), "ff 2 7 true eu 3 9")]
        {
            let (cell, first_epoch) = ("eu".to_owned(), Epoch(3));
            let restored = Restored { federation: 255, age, cell, first_epoch, head_after };
            assert_eq!(restored.encode(), text);
            assert_eq!(Restored::decode(text.as_bytes()), Some(restored));
        }
    }
}
