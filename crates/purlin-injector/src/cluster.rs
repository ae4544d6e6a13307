//! The cluster under test: one process per node, each in its own network namespace if possible.

use std::{
    path::PathBuf,
    process::{Child, Command, ExitStatus},
    thread,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin_chaos::run::{Action, Fault};

use crate::{
    disk::Disk,
    injector::Options,
    network::Network,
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
    setups: Vec<NodeSetup>,
    nodes: Vec<Option<Child>>,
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
        let setups: Vec<NodeSetup> = names.iter().zip(&node_addresses).map(site).collect();
        let mut cluster = Self {
            setups,
            nodes: Vec::new(),
            disks: Vec::new(),
            network,
            binary,
            packets_dropped: 0,
        };
        for node in 1..=count {
            let site = &cluster.setups[node - 1];
            site.prepare(&cluster.binary)?;
            if with_disks {
                let disk = Disk::mount(&site.folder().join("data"), &site.name);
                cluster.disks.push(disk?);
            }
            cluster.nodes.push(None);
            cluster.run(node)?;
        }
        Ok(cluster)
    }

    /// The URL of each node.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.setups.iter().map(|site| format!("http://{}", site.http)).collect()
    }

    /// Runs `work` on a thread that reaches all nodes, regardless of partitions between them.
    pub(crate) fn on_clients_host(&self, work: impl FnOnce() + Send + 'static) {
        drop(match &self.network {
            Some(network) => network.on_host(self.setups.len() + 1, work),
            None => thread::spawn(work),
        });
    }

    /// Injects a fault of a seeded schedule.
    pub(crate) fn begin(&mut self, fault: &Fault) -> Result<(), String> {
        let peers = self.numbers(&fault.peers);
        for node in self.numbers(&fault.targets) {
            match (Kind::of(fault), &fault.action) {
                (Kind::Kill, _) => self.kill(node),
                (Kind::Pause, _) => self.signal(node, Signal::SIGSTOP),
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
        (1..=self.setups.len()).filter(|node| names.contains(&self.setups[node - 1].name)).collect()
    }

    /// Removes all faults and restarts the nodes that are not running.
    pub(crate) fn heal(&mut self) -> Result<(), String> {
        if let Some(network) = &self.network {
            self.packets_dropped += network.heal();
        }
        for (disk, site) in self.disks.iter().zip(&self.setups) {
            disk.free()
                .map_err(|error| format!("cannot free the disk of {}: {error}", site.name))?;
        }
        for node in 1..=self.setups.len() {
            self.signal(node, Signal::SIGCONT);
            if self.nodes[node - 1].is_none() {
                self.run(node)?;
            }
        }
        Ok(())
    }

    /// Describes each node that exited unexpectedly, with the tail of its log.
    pub(crate) fn ended(&mut self) -> Vec<String> {
        let mut ended = Vec::new();
        for (slot, site) in self.nodes.iter_mut().zip(&self.setups) {
            let status: Option<ExitStatus> =
                slot.as_mut().and_then(|node| node.try_wait().ok().flatten());
            if let Some(status) = status {
                *slot = None;
                let words = site.log_tail(LAST_LINES);
                ended.push(format!("{} exited unexpectedly, {status}:\n{words}", site.name));
            }
        }
        ended
    }

    fn network(&self) -> &Network {
        self.network.as_ref().expect("such faults are planned only where there is a network")
    }

    fn run(&mut self, node: usize) -> Result<(), String> {
        let site = &self.setups[node - 1];
        let command = match &self.network {
            Some(network) => network.command(node, &self.binary.to_string_lossy()),
            None => Command::new(&self.binary),
        };
        let child = site.spawn(command);
        let child = child.map_err(|error| format!("cannot start {}: {error}", site.name))?;
        self.nodes[node - 1] = Some(child);
        Ok(())
    }

    /// Kills a node with `SIGKILL` and reaps it.
    fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.nodes[node - 1].take() {
            // Ignore errors: the process may have just exited.
            child.kill().ok();
            child.wait().ok();
        }
    }

    fn signal(&self, node: usize, signal: Signal) {
        if let Some(child) = &self.nodes[node - 1] {
            let pid = i32::try_from(child.id()).expect("process ids are positive i32 by POSIX");
            // Ignore errors: the process may have just exited.
            kill(Pid::from_raw(pid), signal).ok();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 1..=self.nodes.len() {
            self.kill(node);
        }
    }
}
