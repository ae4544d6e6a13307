//! The gateways of a node's own cell. While one is replaced, `cells.gateways` differs between the nodes, so the
//! voters that the catalogue records count too.

use std::{sync::Arc, time::Duration};

use purlin_coordination::{CoordinationCapability, catalogue::Catalogue};
use purlin_core::NodeName;
use purlin_host::{Alarm, Host, WeakHost};
use purlin_net::policy::Action;

use crate::{CellsSection, gateway::GROUP};

/// Tenants work without `main`, so no request waits long for it.
const READ_WITHIN: Duration = Duration::from_millis(250);

#[derive(Debug, Clone)]
pub(crate) struct KnownGateways {
    config: Arc<CellsSection>,
    host: WeakHost,
}

impl KnownGateways {
    pub(crate) fn new(host: &Host, config: &Arc<CellsSection>) -> Self {
        Self { config: Arc::clone(config), host: host.downgrade() }
    }

    fn catalogue(&self) -> Option<Catalogue> {
        let host = self.host.upgrade()?;
        host.get::<CoordinationCapability>().ok()?.catalogue().cloned()
    }

    /// A member that may only write to the catalogue must not make itself a gateway.
    pub(crate) fn may_vote(&self, node: &NodeName) -> bool {
        self.host.upgrade().is_some_and(|host| {
            host.rpc().is_ok_and(|it| it.rpc().authorizer().allows(node, Action::Vote))
        })
    }

    /// Lists the configured gateways first.
    pub(crate) fn list(&self) -> Vec<NodeName> {
        let configured = &self.config.gateways;
        let mut others = self.catalogue().map(|it| it.recorded_voters(GROUP)).unwrap_or_default();
        others.retain(|it| !configured.contains(it) && self.may_vote(it));
        configured.iter().cloned().chain(others).collect()
    }

    /// Reports that all gateways are down. While one runs, it raises the alarms of the cell.
    pub(crate) fn alarm(&self) -> Option<Alarm> {
        let (view, gateways) = (self.host.upgrade()?.rpc().ok()?.cluster().view(), self.list());
        let met = Vec::from_iter(gateways.iter().filter_map(|it| view.get(it)));
        (!met.is_empty() && met.iter().all(|it| !it.is_reachable())).then(|| {
            let names = Vec::from_iter(gateways.iter().map(NodeName::as_str)).join(", ");
            let text = format!("no gateway is reachable, so tenants, global keys and exports are unavailable: start {names}");
            Alarm::error("gateway", text)
        })
    }

    /// Reads the catalogue again. A node without a Raft log does not follow its changes.
    pub(crate) async fn refresh(&self, within: Duration) {
        if let Some(catalogue) = self.catalogue() {
            drop(tokio::time::timeout(within.min(READ_WITHIN), catalogue.read_now()).await);
        }
    }

    pub(crate) async fn contains(&self, node: &NodeName) -> bool {
        if self.list().contains(node) {
            return true;
        }
        self.refresh(READ_WITHIN).await;
        self.list().contains(node)
    }
}
