//! Performs the duties that the directory gives this cell.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream};
use purlin_core::Instant;
use purlin_host::measure::ITEMS_MAX;
use tokio::time::sleep;

use super::{Gateway, RETRY_AFTER, WITHIN};
use crate::{
    CellError,
    feed::Feeds,
    state::{
        Epoch,
        cell::{CellState, Command},
        directory::{self, Change},
        duty::{self, Duty, Situation},
    },
};

const CHECK_EVERY: Duration = Duration::from_millis(20);
/// After this time a change raises an alarm, and the directory is read at the usual rate again.
const DELAYED_AFTER: Duration = Duration::from_secs(30);
const REPORTS_AT_ONCE: usize = 64;

/// The tenants that may have a duty, each with the version of its assignment and when that was first seen.
#[derive(Debug, Default)]
struct Agenda {
    version: u64,
    tenants: BTreeMap<String, (u64, Instant)>,
}

impl Gateway {
    pub(super) async fn perform_duties(&self, feeds: &Feeds) {
        while let Err(error) = Box::pin(self.end_epochs()).await {
            tracing::debug!(%error, "the tenants wait for a new epoch");
            sleep(CHECK_EVERY * 5).await;
        }
        let mut agenda = Agenda::default();
        loop {
            let duties =
                self.state(|state| self.duties(state, feeds, &mut agenda)).unwrap_or_default();
            let pause = match self.perform(agenda.version, duties).await {
                Ok(()) if self.view.lock().is_in_change => CHECK_EVERY,
                Ok(()) => CHECK_EVERY * 5,
                Err(error) => {
                    tracing::debug!(%error, "a change of a tenant is repeated");
                    RETRY_AFTER
                }
            };
            sleep(pause).await;
        }
    }

    /// Ends the epochs of this cell's tenants, unless a gateway has run since they began.
    async fn end_epochs(&self) -> Result<(), CellError> {
        match &*self.view.lock() {
            view if view.is_continuous => return Ok(()),
            view if view.is_registered => {}
            _ => return Err(CellError::unavailable("the directory has not been read")),
        }
        let (version, steps) = self.state(|state| {
            let (view, mut steps) = (self.view.lock(), Vec::new());
            for (tenant, home) in
                view.homes.iter().filter(|(_, home)| home.cell == self.config.name)
            {
                // Once its epoch is closed, the copy would count as one of the new tenant.
                let copy = state.progress(tenant);
                let dropped = home.is_of_removed(copy.epoch).then(|| duty::drop_removed(copy));
                steps.extend(
                    dropped.into_iter().chain(duty::end_epoch(home)).map(|it| (tenant.clone(), it)),
                );
            }
            (view.version, steps)
        })?;
        self.command(Command::Steps(version, steps)).await?;
        self.view.lock().is_continuous = true;
        Ok(())
    }

    fn duties(&self, state: &CellState, feeds: &Feeds, agenda: &mut Agenda) -> Vec<(String, Duty)> {
        let (mut view, now, mut duties) = (self.view.lock(), self.clock.continuous(), Vec::new());
        if !view.is_registered {
            return duties;
        }
        if std::mem::replace(&mut agenda.version, view.version) != view.version {
            for tenant in view.homes.keys().chain(state.copies.keys()) {
                agenda.tenants.entry(tenant.clone()).or_insert((0, now));
            }
        }
        agenda.tenants.retain(|tenant, (version, since)| {
            let home = view.homes.get(tenant);
            if let Some(home) = home.filter(|home| home.version != *version) {
                (*version, *since) = (home.version, now);
            }
            let duty = duty::next(Situation {
                cell: &self.config.name,
                home,
                copy: state.progress(tenant),
                has_data: state.copies.get(tenant).is_some_and(|copy| copy.has_data()),
                waited: now - *since,
                is_caught_up: home
                    .is_some_and(|it| it.change.is_some() && feeds.has_tenants_of(&it.cell)),
            });
            duty.map(|duty| duties.push((tenant.clone(), duty))).is_some()
        });
        let is_delayed = |since: Instant| now - since >= DELAYED_AFTER;
        let delayed = agenda.tenants.iter().filter(|(_, (_, since))| is_delayed(*since));
        let describe =
            |tenant: &String| match view.homes.get(tenant).and_then(|it| it.change.as_ref()) {
                Some((to, _)) => {
                    format!("the tenant {tenant} has not moved to {to} within {DELAYED_AFTER:?}")
                }
                None => {
                    format!("this cell's copy of the tenant {tenant} does not match the directory")
                }
            };
        feeds.set_delayed_changes(
            delayed.take(ITEMS_MAX).map(|(tenant, _)| describe(tenant)).collect(),
        );
        view.is_in_change = agenda.tenants.values().any(|(_, since)| !is_delayed(*since));
        duties
    }

    async fn perform(&self, version: u64, duties: Vec<(String, Duty)>) -> Result<(), CellError> {
        let (mut steps, mut reports) = (Vec::new(), Vec::new());
        for (tenant, duty) in duties {
            match duty {
                Duty::Step(step) => steps.push((tenant, step)),
                Duty::Report(change) => reports.push(self.report(tenant, change)),
                Duty::Wait => {}
            }
        }
        if !steps.is_empty() {
            self.command(Command::Steps(version, steps)).await?;
        }
        if reports.is_empty() {
            return Ok(());
        }
        let results: Vec<_> =
            stream::iter(reports).buffer_unordered(REPORTS_AT_ONCE).collect().await;
        self.read_directory(WITHIN).await?;
        results.into_iter().collect()
    }

    /// Fails `tenant` over to its own home. The standbys then report the writes that the home has lost.
    pub(crate) async fn restart_epoch(&self, tenant: &str, epoch: Epoch) -> Result<(), CellError> {
        tracing::error!(
            tenant,
            "a standby has writes that this home lacks, so its disks are older"
        );
        self.report(tenant.to_owned(), Change::Failover(self.config.name.clone(), epoch)).await?;
        self.read_directory(WITHIN).await
    }

    async fn report(&self, tenant: String, change: Change) -> Result<(), CellError> {
        tracing::info!(tenant, ?change, "reporting to the directory");
        Box::pin(self.global_command(directory::Command::Tenant(tenant, change), WITHIN))
            .await
            .map(drop)
    }
}
