//! Decides whether a tenant of a backup is restored.
//!
//! In a new federation, the backups of several cells have a copy of one tenant, and the newest must win in any order
//! of restores. A global key records which copy the tenant has.

use minicbor::{Decode, Encode};
use purlin_host::restoring::Record;

use super::{Part, part_of, write_all};
use crate::{
    CellError,
    state::{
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
        format!("{:x} {epoch} {head} {is_home} {} {after}", self.federation, self.cell)
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let words = Vec::from_iter(str::from_utf8(value).ok()?.split(' '));
        let [federation, epoch, head, is_home, cell, after] = words[..] else { return None };
        let age = Age {
            epoch: epoch.parse().ok()?,
            head: head.parse().ok()?,
            is_home: is_home.parse().ok()?,
        };
        let federation = u64::from_str_radix(federation, 16).ok()?;
        Some(Self { federation, age, cell: cell.to_owned(), head_after: after.parse().ok() })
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
        let is_named = restore.is_some_and(|it| it.pending.only == [part_of(tenant)]);
        match age {
            Some(age) if is_new => {
                let cell = self.cells.name().unwrap_or_default().to_owned();
                let own = Restored { federation, age, cell, head_after: None };
                self.begin_newest(tenant, &standbys, own, home, restore).await
            }
            // The tenant was removed on purpose, or the backup of its home has a newer copy.
            Some(Age { is_home: false, .. }) if !is_named => Ok(Plan::Skip),
            _ => {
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

    async fn begin_newest(
        &self,
        tenant: &str,
        standbys: &[String],
        own: Restored,
        home: Option<Assignment>,
        restore: Option<&Record>,
    ) -> Result<Plan, CellError> {
        let (global, key) = (self.cells.global(), format!("{RESTORED}{tenant}"));
        let entry = global.get(&key).await?;
        let earlier = entry.as_ref().and_then(|it| Restored::decode(&it.value));
        let earlier = earlier.filter(|it| it.federation == own.federation && home.is_some());
        if let Some(home) = &home {
            let is_as_new = |it: &Restored| it.head_after.is_some() && it.age >= own.age;
            let is_complete = earlier.as_ref().is_some_and(is_as_new) && !home.start().is_forced;
            if is_complete || home.phase() == Some(Phase::Removal) {
                return Ok(Plan::Skip);
            }
            self.check_reachable(tenant, home).await?;
        }
        let is_wanted = match (&home, &earlier) {
            (None, _) => true,
            (Some(home), None) if own.age.is_home && home.cell == own.cell => true,
            (Some(_), None) if self.head(tenant).await? == 0 => true,
            (Some(Assignment { cell, .. }), None) if own.age.is_home => {
                return Err(CellError::Invalid(format!(
                    "the tenant {tenant} already has other keys in the cell {cell}: remove it, or pass --skip cells/{tenant}"
                )));
            }
            (Some(_), None) => false,
            (_, Some(Restored { head_after: None, cell, .. })) if *cell != own.cell => {
                return Err(CellError::Invalid(format!(
                    "the cell {cell} has not finished restoring the tenant {tenant}: finish that restore \
                     first; if it was abandoned or {cell} is lost, run `purlin cells remove {tenant}`"
                )));
            }
            (_, Some(Restored { head_after: None, .. })) => true,
            (Some(home), Some(Restored { age, head_after: Some(restored), .. })) => {
                let head = self.head(tenant).await?;
                // A failover has lost a part of the restored copy, and no client has written since.
                let is_cut_short = head < *restored && head == home.start().position;
                is_cut_short || (own.age > *age && head == *restored)
            }
        };
        if !is_wanted {
            return Ok(Plan::Skip);
        }
        self.close(&part_of(tenant), restore).await?;
        global.put_if(&key, own.encode(), entry.map_or(0, |it| it.version)).await?;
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
        if earlier.is_some() {
            self.clear(tenant).await?;
        }
        Ok(Plan::Replace(own))
    }

    /// Restores a tenant that does not exist, or that an interrupted restore has begun.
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
            [(None, "ff 2 7 true eu unfinished"), (Some(9), "ff 2 7 true eu 9")]
        {
            let restored = Restored { federation: 255, age, cell: "eu".to_owned(), head_after };
            assert_eq!(restored.encode(), text);
            assert_eq!(Restored::decode(text.as_bytes()), Some(restored));
        }
    }
}
