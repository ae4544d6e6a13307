//! Giving a tenant a home, moving it, and reading what a failover has lost.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::Cells;
use crate::{
    CellError, Failover, Home, Loss, Losses, LostChange,
    config::check_tenant,
    state::{
        copy::{LostRange, Progress},
        directory::Assignment,
        keys::Batch,
    },
    wire::{Inspect, Manage, Request},
};

/// A cell that does not describe its copy within this time counts as unreachable.
const INSPECT_WITHIN: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(50);

type CopyState = Result<(Progress, Vec<LostRange>), CellError>;

impl Cells {
    /// Returns the home of `tenant`. Without the global group, it is the last known one.
    ///
    /// # Errors
    /// [`CellError::NotFound`].
    pub async fn home(&self, tenant: &str) -> Result<Home, CellError> {
        Ok(Home::of(tenant, self.assignment(tenant).await?))
    }

    /// Lists a page of tenants in order, after the tenant `after`. An empty page is the last.
    ///
    /// # Errors
    /// [`CellError::NotFound`] if `cell`, which selects the tenants of one home, does not exist.
    pub async fn homes(
        &self,
        cell: Option<&str>,
        after: Option<&str>,
    ) -> Result<Vec<Home>, CellError> {
        let request = Request::Homes(cell.map(String::from), after.unwrap_or_default().to_owned());
        let homes: Vec<(String, Assignment)> = self.request(request).await?;
        Ok(homes.into_iter().map(|(tenant, home)| Home::of(&tenant, home)).collect())
    }

    /// Creates `tenant` in `cell`, or begins its planned handover to `cell`, which loses nothing. The current
    /// home cancels a handover. A new tenant gets two standbys, in other regions if there are any.
    ///
    /// # Errors
    /// [`CellError::Invalid`] during a failover. After [`CellError::Unknown`], it is safe to repeat.
    pub async fn set_home(&self, tenant: &str, cell: &str) -> Result<(), CellError> {
        self.place(tenant, Some(cell), None).await
    }

    /// As [`Cells::set_home`], and also chooses the only other cells that receive the tenant's data. `None`
    /// keeps the home or the standbys. After a handover, the former home is a standby.
    ///
    /// # Errors
    /// As [`Cells::set_home`].
    #[purlin_macros::compiled_once]
    pub async fn place(
        &self,
        tenant: &str,
        cell: Option<&str>,
        standbys: Option<&[String]>,
    ) -> Result<(), CellError> {
        check_tenant(tenant).map_err(CellError::Invalid)?;
        self.manage(Manage::Home(
            tenant.to_owned(),
            cell.map(String::from),
            standbys.map(<[_]>::to_vec),
        ))
        .await
    }

    /// Waits until no handover or failover of `tenant` is under way. A handover whose target fails is
    /// cancelled, so check the returned cell.
    ///
    /// # Errors
    /// [`CellError::Unknown`] if the change continues after the timeout.
    #[purlin_macros::compiled_once]
    pub async fn settled(&self, tenant: &str) -> Result<Home, CellError> {
        let deadline = Instant::now() + self.within;
        loop {
            let home = self.assignment(tenant).await?;
            if home.change.is_none() {
                return Ok(Home::of(tenant, home));
            } else if Instant::now() >= deadline {
                return Err(CellError::Unknown(format!("the tenant {tenant} is still moving")));
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Finds out what a failover would do, and changes nothing. Without `to`, it chooses the standby that has
    /// the most writes.
    ///
    /// # Errors
    /// [`CellError::Invalid`] if `to` has no copy, or [`CellError::Unavailable`] if no standby replies.
    #[purlin_macros::compiled_once]
    pub async fn rehearse(&self, tenant: &str, to: Option<&str>) -> Result<Failover, CellError> {
        let home = self.assignment(tenant).await?;
        let mut cells = to.map_or_else(|| home.standbys.clone(), |to| vec![to.to_owned()]);
        if cells.is_empty() || !cells.iter().all(|cell| home.has_copy_in(cell)) {
            let standbys =
                if home.standbys.is_empty() { "none".to_owned() } else { home.standbys.join(", ") };
            return Err(CellError::Invalid(format!(
                "a failover needs a standby of {tenant}, which has {standbys}"
            )));
        }
        cells.push(home.cell.clone());
        let mut copies = self.copies(tenant, &cells).await;
        // After a recovery, the home's copy may end before the start of its epoch.
        let head =
            copies.pop().and_then(Result::ok).map(|(copy, _)| copy.head.max(home.start().position));
        let valid = |copy: &Progress| copy.head.min(home.shared_with(copy.epoch));
        let standbys = cells
            .iter()
            .zip(&copies)
            .filter_map(|(cell, it)| Some((valid(&it.as_ref().ok()?.0), cell)));
        let Some((position, to)) = standbys.rev().max_by_key(|(position, _)| *position) else {
            let why = copies
                .into_iter()
                .find_map(Result::err)
                .map(|it| it.to_string())
                .unwrap_or_default();
            return Err(CellError::Unavailable(format!("no standby of {tenant} replies: {why}")));
        };
        Ok(Failover {
            tenant: tenant.to_owned(),
            epoch: home.epoch().0,
            to: to.clone(),
            position,
            missing: head.map(|head| head.saturating_sub(position)),
            wait_ms: home.lease_ms,
            from: home.cell,
        })
    }

    /// Begins the failover that [`Cells::rehearse`] has planned, and revokes the home's lease. If the home
    /// still reaches the target, nothing is lost. Otherwise [`Cells::lost`] lists the loss once it returns.
    ///
    /// # Errors
    /// [`CellError::Invalid`] if the tenant has moved since the rehearsal.
    pub async fn fail_over(&self, plan: &Failover) -> Result<(), CellError> {
        self.manage(Manage::Failover(plan.tenant.clone(), plan.to.clone(), plan.epoch)).await
    }

    /// Lists the writes of `tenant` that forced failovers have lost.
    ///
    /// # Errors
    /// [`CellError::NotFound`].
    #[purlin_macros::compiled_once]
    pub async fn lost(&self, tenant: &str) -> Result<Losses, CellError> {
        let (cells, mut all) = (self.all_cells().await?, Losses::default());
        let (home, copies) = (self.assignment(tenant).await, self.copies(tenant, &cells).await);
        for (cell, copy) in cells.into_iter().zip(copies) {
            let is_pending = |home: &Assignment| match &copy {
                Ok((copy, _)) => copy.has_diverged(home),
                Err(_) => home.has_copy_in(&cell) && home.starts.iter().any(|it| it.is_forced),
            };
            all.pending.extend(home.as_ref().is_ok_and(is_pending).then(|| cell.clone()));
            for range in copy.map(|(_, ranges)| ranges).unwrap_or_default() {
                all.losses.push(self.loss(tenant, &cell, range).await?);
            }
        }
        // A removed tenant may still have losses.
        if all.losses.is_empty() { home.map(|_| all) } else { Ok(all) }
    }

    /// Discards the reported losses of `tenant` in all cells that reply, which ends their alarm.
    ///
    /// # Errors
    /// [`CellError::Unavailable`].
    #[purlin_macros::compiled_once]
    pub async fn discard_lost(&self, tenant: &str) -> Result<(), CellError> {
        let cells = self.all_cells().await?;
        for (cell, copy) in cells.iter().zip(self.copies(tenant, &cells).await) {
            if copy.is_ok_and(|(_, ranges)| !ranges.is_empty()) {
                self.request::<()>(Request::Inspect(
                    cell.clone(),
                    Inspect::Discard(tenant.to_owned()),
                ))
                .await?;
            }
        }
        Ok(())
    }

    /// Begins to remove `tenant` with its keys in all cells. That needs its home.
    ///
    /// # Errors
    /// [`CellError::NotFound`], or [`CellError::Invalid`] during a failover.
    pub async fn remove(&self, tenant: &str) -> Result<(), CellError> {
        self.manage(Manage::Remove(tenant.to_owned())).await
    }

    pub(crate) async fn assignment(&self, tenant: &str) -> Result<Assignment, CellError> {
        check_tenant(tenant).map_err(CellError::Invalid)?;
        self.request(Request::Home(tenant.to_owned())).await
    }

    async fn all_cells(&self) -> Result<Vec<String>, CellError> {
        Ok(self.status().await?.cells.into_iter().map(|cell| cell.name).collect())
    }

    async fn copies(&self, tenant: &str, cells: &[String]) -> Vec<CopyState> {
        let quick = self.within(self.within.min(INSPECT_WITHIN));
        let inspect = |cell: &String| {
            quick.request(Request::Inspect(cell.clone(), Inspect::Copy(tenant.to_owned())))
        };
        join_all(cells.iter().map(inspect)).await
    }

    async fn loss(&self, tenant: &str, cell: &str, range: LostRange) -> Result<Loss, CellError> {
        let mut changes = Vec::new();
        loop {
            let inspect = Inspect::Lost(tenant.to_owned(), range, changes.len());
            let Batch { records, is_last, .. } =
                self.request(Request::Inspect(cell.to_owned(), inspect)).await?;
            let has_ended = is_last || records.is_empty();
            changes.extend(records.into_iter().map(|it| LostChange {
                key: it.key,
                value: it.value.map(Into::into),
                position: it.position,
            }));
            if has_ended {
                let LostRange { epoch, after, through, is_complete } = range;
                return Ok(Loss {
                    cell: cell.to_owned(),
                    epoch: epoch.0,
                    after,
                    writes: through - after,
                    changes,
                    is_complete,
                });
            }
        }
    }
}
