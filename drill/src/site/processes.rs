//! Runs a drill on processes of this program, one for each node.
//!
//! As root, each machine has its own network namespace, and a small disk on a loop device. Otherwise all
//! use loopback ports and one folder.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use purlin_injector::{
    disk::Disk,
    network::Network,
    process::NodeProcess,
    site::{NodeSetup, cert, make_keys, node_addresses},
};

use super::{Change, FAR, GATEWAY_PORT, LOSS_PERCENT, Name, Plan, Site, gateway_name, hosts};
use crate::shop::{MACHINES, TOKEN, process::RELEASE};

/// The number of log lines that are shown for a node that has failed.
const LAST_LINES: usize = 12;

/// The programs that run the nodes.
#[derive(Debug, Clone)]
pub struct Programs {
    /// The `drill` program.
    pub current: PathBuf,
    /// The shop, built with an earlier release of Purlin.
    pub earlier: Option<PathBuf>,
}

/// What this machine cannot do to a node.
#[derive(Debug, Clone, Default)]
pub struct Lacks {
    /// Why there are no network namespaces.
    pub network: Option<String>,
    /// Why there are no disks on loop devices.
    pub disks: Option<String>,
}

impl Lacks {
    /// Tries both.
    #[must_use]
    pub fn find() -> Self {
        let disk =
            |it: tempfile::TempDir| Disk::mount_image(&it.path().join("data"), "probe").map(drop);
        let disks = tempfile::tempdir().map_err(|error| error.to_string()).and_then(disk).err();
        Self { network: Network::of(1).err(), disks }
    }
}

/// Runs `script` to its end. Fails if the machines cannot be set up, and returns the first panic of a node.
pub(crate) fn run<T: Send + 'static>(
    programs: &Programs,
    folder: &Path,
    script: impl AsyncFnOnce(Site) -> T + Send + 'static,
) -> io::Result<Result<T, String>> {
    let clients_host = hosts().count() + 1;
    let network = Network::of(clients_host).ok().map(Arc::new);
    let mut machines =
        Machines::new(programs, folder, network.clone()).map_err(io::Error::other)?;
    let addresses = machines.all.iter().map(|it| it.process.setup.http.clone());
    let (site, mut orders) =
        Site::new(folder.to_owned(), Some(programs.current.clone()), addresses);
    let run_script = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map(|runtime| runtime.block_on(script(site)))
    };
    let clients = match &network {
        Some(network) => network.on_host(clients_host, run_script),
        None => std::thread::spawn(run_script),
    };
    while let Some((name, change, reply)) = orders.blocking_recv() {
        // The operator may have been interrupted.
        drop(reply.send(machines.apply(name, &change).map_err(|error| error.to_string())));
    }
    let done = clients.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    Ok(machines.all.iter().try_for_each(Machine::check_log).map(|()| done))
}

struct Machines {
    /// In the order of [`hosts`].
    all: Vec<Machine>,
    programs: Programs,
    /// The address of each machine's gateway.
    gateways: BTreeMap<Name, String>,
    network: Option<Arc<Network>>,
}

struct Machine {
    /// First, so that it ends before its disk is unmounted.
    process: NodeProcess,
    disk: Option<Disk>,
}

impl Machines {
    fn new(
        programs: &Programs,
        folder: &Path,
        network: Option<Arc<Network>>,
    ) -> Result<Self, String> {
        let (binary, count) = (&programs.current, hosts().count());
        make_keys(binary, folder, TOKEN)?;
        cert(binary, folder, &["new-ca", "--out", "cells-ca"])?;
        cert(binary, folder, &["gossip-key", "--out", "cells-gossip.key"])?;
        // On loopback, the second half gives the gateways their ports.
        let addresses =
            node_addresses(count * (1 + usize::from(network.is_none())), network.as_deref())?;
        let gateway = |(at, name): (usize, Name)| match &network {
            Some(network) => (name, format!("{}:{GATEWAY_PORT}", network.address(at + 1))),
            None => (name, addresses[count + at].0.clone()),
        };
        let gateways = hosts().enumerate().map(gateway).collect();
        let machine = |(name, (address, http)): (Name, (String, String))| {
            let seeds = &addresses[..if name == FAR { 0 } else { MACHINES.len() }];
            let seeds = seeds.iter().map(|(address, _)| address.clone()).collect();
            let (cluster, more) = (folder.to_owned(), "[exec]\nenabled = true\n".to_owned());
            let setup = NodeSetup { name: name.to_owned(), cluster, address, http, seeds, more };
            setup.prepare(binary)?;
            cert(binary, folder, &["issue", &gateway_name(name), "--ca", "cells-ca"])?;
            let disk = Disk::mount_image(&setup.folder().join("data"), name).ok();
            Ok(Machine { process: NodeProcess::new(setup), disk })
        };
        let all = hosts().zip(addresses.clone()).map(machine).collect::<Result<_, String>>()?;
        Ok(Self { all, programs: programs.clone(), gateways, network })
    }

    fn apply(&mut self, name: Name, change: &Change) -> io::Result<()> {
        let host = 1 + hosts().position(|it| it == name).expect("it is one of the machines");
        let others = Vec::from_iter((1..=self.all.len()).filter(|it| *it != host));
        let (machine, network) = (&mut self.all[host - 1], self.network.as_deref());
        match change {
            Change::Start(plan) => {
                let variables =
                    variables(&machine.process.setup.cluster, name, plan, &self.gateways);
                let earlier = self.programs.earlier.as_ref().filter(|_| plan.is_earlier);
                let binary = earlier.unwrap_or(&self.programs.current);
                let failure = machine.process.take_exit().filter(|status| !status.success());
                let failure = failure.map(|it| {
                    format!("{name} ended with {it}: {}", machine.process.setup.log_tail(1))
                });
                machine.process.start(binary, network.map(|it| (it, host)), &variables)?;
                return failure.map_or(Ok(()), |text| Err(io::Error::other(text)));
            }
            Change::Kill => machine.process.kill(),
            Change::PowerOff => {
                machine.process.kill();
                machine.disk.iter().try_for_each(Disk::cut_power).map_err(io::Error::other)?;
            }
            Change::Wipe => machine.wipe()?,
            Change::Pause => machine.process.set_paused(true),
            Change::Isolate => network.iter().for_each(|it| it.cut(&[host], &others)),
            Change::Deafen => {
                for other in others {
                    network.iter().for_each(|it| it.partition_one_way(other, host));
                }
            }
            Change::LosePackets => {
                network.iter().for_each(|it| it.lose_datagrams(host, LOSS_PERCENT))
            }
            Change::FillDisk => machine.disk.iter().try_for_each(Disk::fill)?,
            Change::SlowDisk | Change::FailFlush | Change::JumpClock(_) => {
                unreachable!("{change:?} is drawn only for the simulator")
            }
            Change::Heal => {
                network.iter().for_each(|network| _ = network.heal());
                machine.process.set_paused(false);
                machine.disk.iter().try_for_each(Disk::free)?;
            }
        }
        Ok(())
    }
}

/// Returns the environment variables that give `name` the configuration of `plan`.
fn variables(
    folder: &Path,
    name: Name,
    plan: &Plan,
    gateways: &BTreeMap<Name, String>,
) -> Vec<(String, String)> {
    let mut settings = plan.settings(name, |name| gateways[name].clone());
    if let Some(gateway) = plan.gateway(name) {
        let files = [
            ("cells.ca", "cells-ca/ca.pem".to_owned()),
            ("cells.cert", format!("{gateway}/node.pem")),
            ("cells.key", format!("{gateway}/node.key")),
            ("cells.gossip_key_file", "cells-gossip.key".to_owned()),
        ];
        settings.extend(files.map(|(key, file)| (key, folder.join(file).display().to_string())));
    }
    let variable = |key: &str| format!("PURLIN_{}", key.replace('.', "__").to_uppercase());
    let release = (RELEASE.to_owned(), format!("{:?}", plan.release).to_lowercase());
    settings.into_iter().map(|(key, value)| (variable(key), value)).chain([release]).collect()
}

impl Machine {
    fn wipe(&mut self) -> io::Result<()> {
        self.process.kill();
        // The folder itself may be a mount point.
        let data = self.process.setup.folder().join("data");
        for entry in fs::read_dir(&data).into_iter().flatten() {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        // A power cut must not bring the files back.
        fs::File::open(data).map_or(Ok(()), |folder| folder.sync_all())
    }

    fn check_log(&self) -> Result<(), String> {
        let log = self.process.setup.log_tail(usize::MAX);
        let panic = log.lines().skip_while(|line| !line.contains("panicked at")).take(LAST_LINES);
        match panic.collect::<Vec<_>>().join("\n") {
            lines if lines.is_empty() => Ok(()),
            lines => Err(format!("{}: {lines}", self.process.setup.name)),
        }
    }
}
