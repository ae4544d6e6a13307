//! A gateway's copy of the directory. A linearizable read of the directory renews the lease of every home
//! in this cell, so a lease costs no write.

use std::{collections::BTreeMap, time::Duration};

use purlin_consensus::Role;
use purlin_core::{Instant, NodeId};
use purlin_services::keeper::usable_for;
use tokio::time::sleep;

use super::{Gateway, RETRY_AFTER, WITHIN, federation::has_tag, restores::KNOWN_WITHIN};
use crate::{
    CellError,
    config::cell_of,
    state::{
        Epoch, cell,
        directory::{Assignment, CellRecord, Changes, Closed, Command, Phase, Query, name_taken},
        duty,
    },
    wire,
};

pub(super) const READ_EVERY: Duration = Duration::from_millis(250);
/// While a tenant of this cell moves, each phase waits for a read.
const READ_EVERY_IN_CHANGE: Duration = Duration::from_millis(25);
/// A gateway that is not active needs only the names of the cells.
const READ_EVERY_IF_PASSIVE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) federation: u64,
    pub(crate) version: u64,
    removals: u64,
    pub(crate) cells: BTreeMap<String, CellRecord>,
    pub(super) voters: Vec<String>,
    pub(crate) homes: BTreeMap<String, Assignment>,
    pub(super) closed: Vec<Closed>,
    /// When the last successful read began, on the clock that includes suspensions.
    pub(super) confirmed_at: Option<Instant>,
    /// The periodic reads that have failed since this gateway joined the federation.
    pub(super) failed_reads: u64,
    /// Whether the directory lists this cluster as this cell.
    pub(crate) is_registered: bool,
    /// Whether this gateway knows that the cell's state is not from old disks, or has ended its epochs.
    pub(super) is_continuous: bool,
    /// Whether this cell has a duty that waits for the directory.
    pub(super) is_in_change: bool,
}

impl View {
    /// Refuses the gateway of a second cluster with a cell's name.
    pub(super) fn admit(&self, gateway: &NodeId) -> Result<(), CellError> {
        let cell = cell_of(&gateway.name);
        match self.cells.get(cell) {
            Some(record) if !has_tag(gateway, record.id) => Err(name_taken(cell)),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, changes: Changes) {
        if changes.removals != self.removals {
            self.homes.clear();
        }
        (self.federation, self.removals, self.version) =
            (changes.federation, changes.removals, changes.version);
        self.cells = changes.cells.unwrap_or_else(|| std::mem::take(&mut self.cells));
        self.homes.extend(changes.homes);
        (self.voters, self.closed) = (changes.voters, changes.closed.unwrap_or_default());
    }
}

/// This cell's right to serve a tenant.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    pub(super) epoch: Epoch,
    pub(super) until: Instant,
}

pub(super) fn failover_advice(tenant: &str) -> String {
    format!(
        "the tenant {tenant} is unavailable, because its home has a stale copy, from before its last move: \
         continue from a standby with `purlin cells failover {tenant}`"
    )
}

impl Gateway {
    pub(super) async fn follow_directory(&self) {
        let mut read_at = None;
        loop {
            let pause = match self.active() {
                Some(_) if self.view.lock().is_in_change => READ_EVERY_IN_CHANGE,
                Some(_) => READ_EVERY,
                None => READ_EVERY_IF_PASSIVE,
            };
            let now = self.clock.continuous();
            match read_at.map(|at| now - at).filter(|elapsed| *elapsed < pause) {
                Some(elapsed) => sleep((pause - elapsed).min(RETRY_AFTER / 2)).await,
                None => {
                    read_at = Some(now);
                    if self.read_directory(WITHIN).await.is_err() {
                        let has_joined = self.federation().is_ok();
                        self.view.lock().failed_reads += u64::from(has_joined);
                        continue;
                    }
                    self.restore_vote().await;
                    self.open_restored_parts().await;
                    if let Err(CellError::Invalid(why)) = self.register().await {
                        self.note("cell_name", why);
                    }
                }
            }
        }
    }

    /// Brings the view up to a moment after this call.
    pub(super) async fn read_directory(&self, within: Duration) -> Result<(), CellError> {
        let (asked, federation) = (self.clock.continuous(), self.federation()?);
        let read = async {
            let _reading = self.reading.lock().await;
            let (started, mut pages) = (self.clock.continuous(), Vec::<Changes>::new());
            let (mut version, mut removals) = match &*self.view.lock() {
                view if view.confirmed_at.is_some_and(|at| at > asked) => return Ok(()),
                view => (view.version, view.removals),
            };
            while pages.last().is_none_or(|page| !page.is_last) {
                let query = wire::encode(&Query::Since(version, removals));
                let page: Changes =
                    wire::decode(&federation.global.read(&query, within).await?.value)?;
                (version, removals) = (page.version, page.removals);
                pages.push(page);
            }
            self.adopt(pages, started, federation.cell_id)
        };
        let late = || CellError::unavailable("the global group does not reply");
        tokio::time::timeout(within, Box::pin(read)).await.unwrap_or_else(|_| Err(late()))
    }

    /// Reads the directory as one voter has it, which needs no majority. The result grants no lease.
    pub(super) async fn read_any_voter(&self, within: Duration) -> Option<View> {
        let (global, joined) =
            (&self.federation().ok()?.global, self.state(|it| it.federation).ok()?);
        let read = async {
            let mut view = View::default();
            loop {
                let query = wire::encode(&Query::Since(view.version, view.removals));
                let page: Changes =
                    wire::decode(&global.long_poll(&query, 0).await.ok()?.value).ok()?;
                let is_last = page.is_last;
                view.apply(page);
                if is_last {
                    return (joined != 0 && view.federation == joined).then_some(view);
                }
            }
        };
        tokio::time::timeout(within, Box::pin(read)).await.ok()?
    }

    /// Fails if the global group was founded again. A second founding takes seconds, so a recent read of
    /// the directory is enough.
    pub(super) async fn check_founding(&self, within: Duration) -> Result<(), CellError> {
        match self.has_read_within(KNOWN_WITHIN) {
            true => Ok(()),
            false => self.read_directory(within).await,
        }
    }

    /// Whether the last successful read of the directory began less than `age` ago.
    pub(super) fn has_read_within(&self, age: Duration) -> bool {
        self.view.lock().confirmed_at.is_some_and(|at| self.clock.continuous() - at < age)
    }

    fn adopt(&self, pages: Vec<Changes>, started: Instant, cell_id: u64) -> Result<(), CellError> {
        let joined = self.state(|state| state.federation)?;
        let mut view = self.view.lock();
        let expected = if joined == 0 { view.federation } else { joined };
        // Another directory lacks this cell's tenants, and following it would delete them.
        if expected != 0 && pages.iter().any(|page| page.federation != expected) {
            let why = "the global group was founded again and does not know this cell's tenants: back \
                       the cell up, and restore it into a new cell";
            self.note("global_unavailable", why.to_owned());
            return Err(CellError::unavailable(why));
        }
        pages.into_iter().for_each(|page| view.apply(page));
        let record = view.cells.get(&self.config.name);
        view.is_registered = joined != 0 && record.is_some_and(|it| it.id == cell_id);
        view.confirmed_at = Some(started);
        Ok(())
    }

    /// Enters this cell and the voters into the directory, unless they are there.
    async fn register(&self) -> Result<(), CellError> {
        let (name, federation) = (&self.config.name, self.federation()?);
        if let Some(status) =
            federation.global.status().filter(|it| it.role == Role::Leader && !it.is_joint)
        {
            let voters: Vec<_> = status.voters.iter().map(ToString::to_string).collect();
            if voters != self.view.lock().voters {
                self.global_command(Command::Voters(voters), WITHIN).await?;
            }
        }
        let record = CellRecord { id: federation.cell_id, region: self.config.region.clone() };
        let (known, id) = {
            let view = self.view.lock();
            (view.cells.get(name).cloned(), view.federation)
        };
        match known {
            Some(known) if known.id != record.id => return Err(name_taken(name)),
            _ if self.active().is_none() => return Ok(()),
            Some(known) if known == record && self.view.lock().is_registered => return Ok(()),
            Some(known) if known == record => self.command(cell::Command::Join(id)).await?,
            _ => {
                if known.is_none() && self.state(|state| state.federation)? != 0 {
                    tracing::warn!(
                        cell = name,
                        "this cell was forgotten, and joins again without tenants"
                    );
                }
                self.global_command(Command::Register(name.clone(), record), WITHIN).await?
            }
        };
        self.read_directory(WITHIN).await
    }

    pub(super) async fn global_command(
        &self,
        command: Command,
        within: Duration,
    ) -> Result<u64, CellError> {
        self.federation()?.global.command(&command, within).await?.reply
    }

    /// Returns the assignment of `tenant`. One that the view lacks may have just been created.
    pub(super) async fn home(&self, tenant: &str) -> Result<Assignment, CellError> {
        let known = || self.view.lock().homes.get(tenant).cloned();
        if let Some(home) = known() {
            return Ok(home);
        }
        self.read_directory(WITHIN).await?;
        known().ok_or_else(|| CellError::no_tenant(tenant))
    }

    pub(super) fn lease(&self, tenant: &str) -> Result<Lease, CellError> {
        let copy = self.state(|state| state.progress(tenant))?;
        let (view, me) = (self.view.lock(), &self.config.name);
        let why = match view.homes.get(tenant).filter(|home| home.cell == *me && view.is_registered)
        {
            None => "is not its home",
            Some(_) if !view.is_continuous => "has just started",
            Some(home) if duty::needs_failover(me, home, copy) => {
                return Err(CellError::Unavailable(failover_advice(tenant)));
            }
            Some(home) if home.phase() == Some(Phase::Failover) => {
                "has lost its lease in a failover"
            }
            Some(home) => {
                let usable = usable_for(Duration::from_millis(home.lease_ms));
                match view
                    .confirmed_at
                    .map(|at| at + usable)
                    .filter(|it| self.clock.continuous() < *it)
                {
                    Some(until) => return Ok(Lease { epoch: home.epoch(), until }),
                    None => {
                        "cannot renew its lease, because it does not reach a majority of the global group"
                    }
                }
            }
        };
        Err(CellError::Unavailable(format!("the tenant {tenant} is unavailable: {me} {why}")))
    }

    /// Whether this cell has held `lease` without a break.
    pub(super) fn still_holds(&self, tenant: &str, lease: Lease) -> bool {
        self.clock.continuous() < lease.until
            || self.lease(tenant).is_ok_and(|it| it.epoch == lease.epoch)
    }
}
