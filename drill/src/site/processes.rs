//! Runs a drill on processes of this program, one for each node.
//!
//! As root, each machine has its own network namespace and a small disk. Otherwise all use loopback
//! ports, and partitions and full disks have no effect.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::Arc,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin::{Config, Node};
use purlin_injector::{
    disk::Disk,
    network::Network,
    site::{NodeSetup, make_keys, node_addresses},
};
use tokio::net::TcpListener;

use super::{Change, Name, Site, effects_file};
use crate::shop::{self, MACHINES, Release, TOKEN, outside::Outside};

/// The variable that tells a node process its release.
pub const RELEASE: &str = "DRILL_RELEASE";
/// The number of log lines that are shown for a node that has failed.
const LAST_LINES: usize = 12;

/// Runs `script` to its end, with `binary` as the program of the nodes. Fails if a node panics.
pub(crate) fn run<T: Send + 'static>(
    binary: &Path,
    folder: &Path,
    script: impl AsyncFnOnce(Site) -> T + Send + 'static,
) -> Result<T, String> {
    let network = Network::of(MACHINES.len() + 1).ok().map(Arc::new);
    let mut machines = Machines::new(binary, folder, network.clone())?;
    let addresses = machines.all.iter().map(|it| it.setup.http.clone());
    let (site, mut orders) = Site::new(folder.to_owned(), addresses);
    let run_script = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map(|runtime| runtime.block_on(script(site)))
    };
    let clients = match &network {
        Some(network) => network.on_host(MACHINES.len() + 1, run_script),
        None => std::thread::spawn(run_script),
    };
    while let Some((name, change, reply)) = orders.blocking_recv() {
        // The operator may have been interrupted.
        drop(reply.send(machines.apply(name, change).map_err(|error| error.to_string())));
    }
    let done = clients.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    machines.all.iter().try_for_each(Machine::check_log)?;
    done.map_err(|error| format!("cannot start a runtime: {error}"))
}

/// Whether this program may create network namespaces and mount disks.
#[must_use]
pub fn has_all_faults() -> bool {
    Network::of(1).is_ok()
}

struct Machines {
    all: Vec<Machine>,
    binary: PathBuf,
    network: Option<Arc<Network>>,
}

struct Machine {
    setup: NodeSetup,
    process: Option<Child>,
    disk: Option<Disk>,
}

impl Machines {
    fn new(binary: &Path, folder: &Path, network: Option<Arc<Network>>) -> Result<Self, String> {
        make_keys(binary, folder, TOKEN)?;
        let addresses = node_addresses(MACHINES.len(), network.as_deref())?;
        let seeds: Vec<_> = addresses.iter().map(|(address, _)| address.clone()).collect();
        let machine = |(name, (address, http)): (Name, (String, String))| {
            let (name, cluster, seeds) = (name.to_owned(), folder.to_owned(), seeds.clone());
            let setup = NodeSetup { name, cluster, address, http, seeds, more: String::new() };
            setup.prepare(binary)?;
            let mount = |_| Disk::mount(&setup.folder().join("data"), &setup.name);
            let disk = network.as_ref().map(mount).transpose()?;
            Ok(Machine { setup, process: None, disk })
        };
        let all =
            MACHINES.into_iter().zip(addresses).map(machine).collect::<Result<_, String>>()?;
        Ok(Self { all, binary: binary.to_owned(), network })
    }

    fn apply(&mut self, name: Name, change: Change) -> io::Result<()> {
        let at = MACHINES.iter().position(|it| *it == name).expect("it is one of the machines");
        let (machine, host) = (&mut self.all[at], at + 1);
        match change {
            Change::Start(_) if machine.is_running() => {}
            Change::Start(release) => {
                let mut command = match &self.network {
                    Some(network) => network.command(host, &self.binary.to_string_lossy()),
                    None => Command::new(&self.binary),
                };
                command.env(RELEASE, format!("{release:?}").to_lowercase());
                machine.process = Some(machine.setup.spawn(command)?);
            }
            Change::Kill | Change::PowerOff => machine.kill(),
            Change::Wipe => machine.wipe()?,
            Change::Pause => machine.signal(Signal::SIGSTOP),
            Change::Isolate => {
                let others: Vec<_> = (1..=MACHINES.len()).filter(|it| *it != host).collect();
                self.network.iter().for_each(|network| network.cut(&[host], &others));
            }
            Change::FillDisk => machine.disk.iter().try_for_each(Disk::fill)?,
            Change::Heal => {
                self.network.iter().for_each(|network| _ = network.heal());
                for machine in &self.all {
                    machine.signal(Signal::SIGCONT);
                    machine.disk.iter().try_for_each(Disk::free)?;
                }
            }
        }
        Ok(())
    }
}

impl Machine {
    fn is_running(&mut self) -> bool {
        self.process.take_if(|process| !matches!(process.try_wait(), Ok(None)));
        self.process.is_some()
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have exited already.
            process.kill().ok();
            process.wait().ok();
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            // The process may have exited already. Its id stays reserved until it is waited for.
            kill(Pid::from_raw(process.id().cast_signed()), signal).ok();
        }
    }

    fn wipe(&mut self) -> io::Result<()> {
        self.kill();
        // The folder itself may be a mount point.
        for entry in fs::read_dir(self.setup.folder().join("data")).into_iter().flatten() {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        Ok(())
    }

    fn check_log(&self) -> Result<(), String> {
        let log = self.setup.log_tail(usize::MAX);
        let panic = log.lines().skip_while(|line| !line.contains("panicked at")).take(LAST_LINES);
        match panic.collect::<Vec<_>>().join("\n") {
            lines if lines.is_empty() => Ok(()),
            lines => Err(format!("{}: {lines}", self.setup.name)),
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs one node of a drill on processes, until it is drained or its standard input ends.
///
/// # Errors
/// The configuration is invalid, or the node cannot start.
#[tokio::main(worker_threads = 2)]
pub async fn run_node(config: &Path, release: Release) -> Result<(), Box<dyn Error + Send + Sync>> {
    let folder = config.ancestors().nth(2).ok_or("the file is not in the folder of a drill")?;
    let (outside, config) = (Outside::open(&effects_file(folder))?, Config::load(config)?);
    let listener = TcpListener::bind(config.http.bind).await?;
    let builder = shop::configure(Node::builder().config(&config));
    let node = builder.http_addr(listener.local_addr()?).start().await?;
    let orphan = node.clone();
    // A plain thread, because the runtime would wait for a blocking task before the process exits.
    std::thread::spawn(move || {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        orphan.request_stop();
    });
    shop::serve(node, release, outside, listener).await
}
