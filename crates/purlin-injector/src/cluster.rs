//! The cluster under test: one process per node, each in its own network namespace if possible.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    net::{TcpListener, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus},
    thread,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin_chaos::run::{Action, Fault};

use crate::{
    injector::Options,
    network::Network,
    seeded::Kind,
    site::{NodeSetup, make_keys},
};

/// The size of a node's disk: enough for several log segments and snapshots, but quick to fill.
const DISK_BYTES: u64 = 96 << 20;
/// The ports that nodes use when each has its own network namespace.
const CLUSTER_PORT: u16 = 7400;
const HTTP_PORT: u16 = 4900;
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

/// Returns the cluster address and HTTP address of each node.
fn node_addresses(
    count: usize,
    network: Option<&Network>,
) -> Result<Vec<(String, String)>, String> {
    if let Some(network) = network {
        let addresses = |node| {
            let host = network.address(node);
            (format!("{host}:{CLUSTER_PORT}"), format!("{host}:{HTTP_PORT}"))
        };
        return Ok((1..=count).map(addresses).collect());
    }
    // Keep the sockets bound until all ports are chosen, so that no port is chosen twice.
    let ports = || -> io::Result<(TcpListener, UdpSocket, TcpListener)> {
        let cluster = TcpListener::bind("127.0.0.1:0")?;
        let datagrams = UdpSocket::bind(cluster.local_addr()?)?;
        Ok((cluster, datagrams, TcpListener::bind("127.0.0.1:0")?))
    };
    let refused = |error: io::Error| format!("cannot find free ports: {error}");
    let held: Vec<_> = (0..count).map(|_| ports()).collect::<io::Result<_>>().map_err(refused)?;
    let addresses = |(cluster, _, http): &(TcpListener, UdpSocket, TcpListener)| {
        Ok((cluster.local_addr()?.to_string(), http.local_addr()?.to_string()))
    };
    held.iter().map(addresses).collect::<io::Result<_>>().map_err(refused)
}

/// A small disk in memory. Unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Disk {
    folder: PathBuf,
}

impl Disk {
    /// Mounts a tmpfs at `folder`. Requires root.
    pub(crate) fn mount(folder: &Path, name: &str) -> Result<Self, String> {
        sweep();
        let refused = |error: io::Error| format!("cannot create {}: {error}", folder.display());
        fs::create_dir_all(folder).map_err(refused)?;
        let label = format!("purlin-{}-{name}", std::process::id());
        let options = format!("size={DISK_BYTES},mode=0700");
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, &label])
            .arg(folder)
            .output()
            .map_err(|error| format!("cannot run mount: {error}"))?;
        if output.status.success() {
            return Ok(Self { folder: folder.to_owned() });
        }
        Err(format!("cannot mount a disk: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }

    fn ballast(&self) -> PathBuf {
        self.folder.join("ballast")
    }

    /// Fills the disk completely.
    fn fill(&self) -> io::Result<()> {
        let mut file = File::create(self.ballast())?;
        let zeros = vec![0; 1 << 20];
        let mut bytes = zeros.len();
        while bytes > 0 {
            match file.write_all(&zeros[..bytes]) {
                Ok(()) => {}
                // A smaller write may still fit.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => bytes /= 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn free(&self) -> io::Result<()> {
        match fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unmount(&self.folder);
    }
}

fn unmount(folder: &Path) {
    // Nothing useful can be done about a failure: `sweep` tries again next time.
    Command::new("umount").arg("--lazy").arg(folder).output().ok();
}

/// Unmounts the disks of earlier runs that were killed before they could clean up.
fn sweep() {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (label, folder) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let owner = label
            .strip_prefix("purlin-")
            .and_then(|rest| rest.split('-').next())
            .and_then(|pid| pid.parse::<u32>().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            unmount(Path::new(folder));
        }
    }
}
