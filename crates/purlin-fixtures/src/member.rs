//! A cluster member without optional services.

use std::{net::SocketAddr, sync::Arc};

use purlin_cluster::{
    Cluster, ClusterConfig, MembersRpc, Meta, OverlayConfig, Remote,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::{Clock, Hlc, NodeId, Rng};
use purlin_net::{Rpc, Transport};
use purlin_process::Processes;

/// The components on which every service of a node depends.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each field is named after its type")]
pub struct TestMember {
    pub transport: Transport,
    pub cluster: Cluster,
    pub rpc: MembersRpc,
    pub processes: Processes,
    pub remote: Remote,
    pub hlc: Arc<Hlc>,
    pub clock: Arc<dyn Clock>,
}

impl TestMember {
    /// Starts a member that joins `seeds` in the background.
    pub async fn start(name: &str, incarnation: u64, seeds: &[SocketAddr]) -> Self {
        Self::on(crate::transport(name, incarnation).await, seeds, |_| ())
    }

    /// Starts a member on `transport`. `describe` edits the metadata that it announces.
    pub fn on(
        transport: Transport,
        seeds: &[SocketAddr],
        describe: impl FnOnce(&mut Meta),
    ) -> Self {
        let mut meta = Meta::new(transport.advertise());
        describe(&mut meta);
        Self::with_config(transport, seeds, ClusterConfig::new(meta))
    }

    /// Starts a member with the settings `overlay`, usually [`OverlayConfig::forced`].
    #[must_use]
    pub fn with_overlay(
        transport: Transport,
        seeds: &[SocketAddr],
        overlay: OverlayConfig,
    ) -> Self {
        let mut config = ClusterConfig::new(Meta::new(transport.advertise()));
        config.overlay = overlay;
        Self::with_config(transport, seeds, config)
    }

    fn with_config(transport: Transport, seeds: &[SocketAddr], config: ClusterConfig) -> Self {
        let clock = Arc::clone(transport.clock());
        let processes = Processes::new(transport.node().clone(), Arc::clone(&clock));
        let rpc = Rpc::new(&transport);
        let remote = Remote::start(&transport, &processes);
        let seeds = seeds.iter().map(ToString::to_string);
        let seeds =
            StaticSeeds::parse(seeds, Schedule::default(), Arc::clone(&clock), Rng::from_os());
        let seeds = Box::new(seeds.expect("socket addresses are valid seeds"));
        let cluster = Cluster::start(config, transport.clone(), seeds, Rng::from_os())
            .expect("the settings are within their limits");
        let rpc = MembersRpc::new(cluster.clone(), transport.clone(), rpc);
        let hlc = Arc::new(Hlc::new(transport.node()));
        Self { transport, cluster, rpc, processes, remote, hlc, clock }
    }

    /// Returns the member's name and incarnation.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        self.transport.node()
    }

    /// Simulates a crash: the member sends no leave message, and its port refuses connections.
    pub async fn kill(&self) {
        self.cluster.stop().await;
        self.transport.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::until;

    #[tokio::test]
    async fn a_killed_member_is_no_longer_alive_for_its_seed() {
        let seed = TestMember::start("n1", 1, &[]).await;
        let other = TestMember::start("n2", 1, &[seed.transport.advertise()]).await;
        until("n2 has joined", || seed.cluster.view().alive().count() == 2).await;
        other.kill().await;
        until("n2 is down", || seed.cluster.view().alive().count() == 1).await;
    }
}
