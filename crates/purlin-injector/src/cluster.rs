//! The cluster under test: one process per node, each in its own network namespace if possible.

use std::{path::PathBuf, thread};

use purlin_chaos::run::{Action, Fault};

use crate::{
    disk::Disk,
    injector::Options,
    network::Network,
    process::NodeProcess,
    seeded::Kind,
    site::{NodeSetup, make_keys, node_addresses},
};

/// The maximum number of voters, as in `purlin up`.
const VOTERS_MAX: usize = 5;
/// The number of log lines shown for a node that exited unexpectedly.
const LAST_LINES: usize = 12;

/// The cluster under test. Dropping it removes its processes, disks and network, but not its
/// folder.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// First, so that the processes end before their disks are unmounted.
    nodes: Vec<NodeProcess>,
    /// A small disk per node. Empty if disk faults are disabled.
    disks: Vec<Disk>,
    network: Option<Network>,
    binary: PathBuf,
    /// The number of packets dropped by injected faults.
    pub(crate) packets_dropped: u64,
}

impl Cluster {
    /// Starts the nodes of `options`. They run on the hosts of `network`, which needs one extra
    /// host for the clients. Without a network they use loopback ports.
    pub(crate) fn start(
        options: &Options,
        token: &str,
        network: Option<Network>,
        with_disks: bool,
    ) -> Result<Self, String> {
        let (binary, folder, count) = (options.binary.clone(), &options.folder, options.nodes);
        make_keys(&binary, folder, token)?;
        let names: Vec<String> = (1..=count).map(|node| format!("n{node}")).collect();
        let node_addresses = node_addresses(count, network.as_ref())?;
        let voters: Vec<_> =
            names.iter().take(VOTERS_MAX).map(|name| format!("\"{name}\"")).collect();
        let site = |(name, (address, http)): (&String, &(String, String))| NodeSetup {
            name: name.clone(),
            cluster: folder.to_owned(),
            address: address.clone(),
            http: http.clone(),
            seeds: node_addresses.iter().map(|(address, _)| address.clone()).collect(),
            // Take snapshots often, so that faults also interrupt them.
            more: format!(
                "[raft]\nvoters = [{}]\nsnapshot_every = 2000\nkeep_behind = 500\n",
                voters.join(", ")
            ),
        };
        let nodes = names.iter().zip(&node_addresses).map(site).map(NodeProcess::new).collect();
        let mut cluster = Self { nodes, disks: Vec::new(), network, binary, packets_dropped: 0 };
        for node in 1..=count {
            let site = &cluster.nodes[node - 1].setup;
            site.prepare(&cluster.binary)?;
            if with_disks {
                let disk = Disk::mount(&site.folder().join("data"), &site.name);
                cluster.disks.push(disk?);
            }
            cluster.run(node)?;
        }
        Ok(cluster)
    }

    /// The URL of each node.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("http://{}", node.setup.http)).collect()
    }

    /// Runs `work` on a thread that reaches all nodes, regardless of partitions between them.
    pub(crate) fn on_clients_host(&self, work: impl FnOnce() + Send + 'static) {
        drop(match &self.network {
            Some(network) => network.on_host(self.nodes.len() + 1, work),
            None => thread::spawn(work),
        });
    }

    /// Injects a fault of a seeded schedule.
    pub(crate) fn begin(&mut self, fault: &Fault) -> Result<(), String> {
        let peers = self.numbers(&fault.peers);
        for node in self.numbers(&fault.targets) {
            match (Kind::of(fault), &fault.action) {
                (Kind::Kill, _) => self.nodes[node - 1].kill(),
                (Kind::Pause, _) => self.nodes[node - 1].set_paused(true),
                (Kind::Cut, _) => self.network().cut(&[node], &peers),
                (Kind::OneWay, _) => {
                    peers.iter().for_each(|peer| self.network().partition_one_way(node, *peer));
                }
                (Kind::Loss, Action::Drop(percent, _)) => {
                    let percent = u32::try_from(*percent).expect("a percentage fits in u32");
                    self.network().lose_datagrams(node, percent);
                }
                (Kind::Loss, action) => unreachable!("{action:?} loses no datagrams"),
                (Kind::Disk, _) => self.disks[node - 1]
                    .fill()
                    .map_err(|error| format!("cannot fill the disk of n{node}: {error}"))?,
            }
        }
        Ok(())
    }

    /// Returns the numbers of the named nodes, which start at 1.
    fn numbers(&self, names: &[String]) -> Vec<usize> {
        (1..=self.nodes.len())
            .filter(|node| names.contains(&self.nodes[node - 1].setup.name))
            .collect()
    }

    /// Removes all faults and restarts the nodes that are not running.
    pub(crate) fn heal(&mut self) -> Result<(), String> {
        if let Some(network) = &self.network {
            self.packets_dropped += network.heal();
        }
        for (disk, NodeProcess { setup: site, .. }) in self.disks.iter().zip(&self.nodes) {
            disk.free()
                .map_err(|error| format!("cannot free the disk of {}: {error}", site.name))?;
        }
        for node in 1..=self.nodes.len() {
            self.nodes[node - 1].set_paused(false);
            self.run(node)?;
        }
        Ok(())
    }

    /// Describes each node that exited unexpectedly, with the tail of its log.
    pub(crate) fn ended(&mut self) -> Vec<String> {
        let ended = |node: &mut NodeProcess| {
            let (status, words) = (node.take_exit()?, node.setup.log_tail(LAST_LINES));
            Some(format!("{} exited unexpectedly, {status}:\n{words}", node.setup.name))
        };
        self.nodes.iter_mut().filter_map(ended).collect()
    }

    fn network(&self) -> &Network {
        self.network.as_ref().expect("such faults are planned only where there is a network")
    }

    /// Starts a node, unless it runs.
    fn run(&mut self, node: usize) -> Result<(), String> {
        let host = self.network.as_ref().map(|network| (network, node));
        let started = self.nodes[node - 1].start(&self.binary, host, &[]);
        started.map_err(|error| format!("cannot start n{node}: {error}"))
    }
}
