//! Ships the writes of tenants from their home to a standby.
//!
//! One session serves all tenants of a pair of cells. The source remembers each want until it has answered
//! it, so a request names only the tenants that have changed.

use std::{collections::BTreeMap, time::Duration};

use minicbor::bytes::ByteVec;
use tokio::time::timeout;

use super::Limits;
use crate::{
    CellError,
    gateway::Gateway,
    state::{
        TENANTS_MAX,
        cell::{CellState, Command},
        copy::{Base, Shipment, Step, TenantCopy, Want},
    },
    wire,
};

/// A new want waits for the end of the current pull, so that is short.
const WAIT_MAX: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
pub(super) struct Source {
    wants: BTreeMap<String, Want>,
    /// The first tenant that the last page had no room for.
    next: String,
}

impl Source {
    pub(super) async fn answer(
        &mut self,
        gateway: &Gateway,
        cell: &str,
        ask: &[u8],
        limits: Limits,
    ) -> Result<(ByteVec, u64), CellError> {
        for (tenant, want) in wire::decode::<Vec<(String, Want)>>(ask)? {
            if gateway
                .state(|state| state.copies.get(&tenant).is_some_and(|copy| copy.is_behind(want)))?
            {
                Box::pin(gateway.restart_epoch(&tenant, want.epoch)).await?;
            }
            self.wants.insert(tenant, want);
        }
        CellError::check_size("the number of wanted tenants", self.wants.len(), 2 * TENANTS_MAX)?;
        let page = gateway.wait_for(|state| {
            let (shipments, behind) = self.page(gateway, state, cell, limits.bytes_max);
            (!shipments.is_empty() || behind > 0).then_some((shipments, behind))
        });
        let page = timeout(limits.wait.min(WAIT_MAX), page).await;
        let (shipments, behind) = page.ok().transpose()?.unwrap_or_default();
        Ok((wire::encode(&shipments), behind))
    }

    fn page(
        &mut self,
        gateway: &Gateway,
        state: &CellState,
        cell: &str,
        mut free: usize,
    ) -> (Vec<(String, Shipment)>, u64) {
        let (view, mut shipments, mut behind, mut next) =
            (gateway.view.lock(), Vec::new(), 0, None);
        let in_turn =
            self.wants.range(self.next.clone()..).chain(self.wants.range(..self.next.clone()));
        for (tenant, want) in in_turn {
            let is_standby = || view.homes.get(tenant).is_some_and(|home| home.has_copy_in(cell));
            let shipment = state.copies.get(tenant).and_then(|copy| copy.ship(*want, free));
            match shipment.filter(|_| is_standby()) {
                None => {}
                Some(_) if free == 0 => {
                    behind += 1;
                    next.get_or_insert_with(|| tenant.clone());
                }
                Some(shipment) => {
                    let bytes: usize = shipment.batch.records.iter().map(|it| it.bytes()).sum();
                    free = free.saturating_sub(bytes + tenant.len() + 32);
                    behind += u64::from(!shipment.batch.is_last);
                    shipments.push((tenant.clone(), shipment));
                }
            }
        }
        self.next = next.unwrap_or_default();
        shipments.iter().for_each(|(tenant, _)| _ = self.wants.remove(tenant));
        (shipments, behind)
    }
}

#[derive(Debug, Default)]
pub(super) struct Sink {
    /// The wants that the source remembers.
    sent: BTreeMap<String, Want>,
}

impl Sink {
    pub(super) fn ask(&mut self, gateway: &Gateway, cell: &str) -> Result<ByteVec, CellError> {
        gateway.state(|state| {
            let (view, none, mut new) = (gateway.view.lock(), TenantCopy::default(), Vec::new());
            let homes = view
                .homes
                .iter()
                .filter(|(_, it)| it.cell == cell && it.has_copy_in(&gateway.config.name));
            for (tenant, home) in homes.filter(|_| view.is_registered) {
                if let Some(want) = state.copies.get(tenant).unwrap_or(&none).want(home)
                    && self.sent.get(tenant) != Some(&want)
                {
                    self.sent.insert(tenant.clone(), want);
                    new.push((tenant, want));
                }
            }
            wire::encode(&new)
        })
    }

    pub(super) async fn apply(&mut self, gateway: &Gateway, body: &[u8]) -> Result<(), CellError> {
        let shipments: Vec<(String, Shipment)> = wire::decode(body)?;
        let (version, steps) = gateway.state(|state| {
            let view = gateway.view.lock();
            let step = |(tenant, shipment): (String, Shipment)| {
                let asked = self.sent.remove(&tenant)?;
                let home = view
                    .homes
                    .get(&tenant)
                    .filter(|home| home.has_copy_in(&gateway.config.name))?;
                let base = Base::of(state.progress(&tenant), home);
                // A gateway can ship only the tenants of its own cell, in their current epoch.
                (shipment.epoch == asked.epoch && asked.epoch == home.epoch())
                    .then_some((tenant, Step::Receive(shipment, base)))
            };
            (view.version, shipments.into_iter().filter_map(step).collect::<Vec<_>>())
        })?;
        if !steps.is_empty() {
            gateway.command(Command::Steps(version, steps)).await?;
        }
        Ok(())
    }
}
