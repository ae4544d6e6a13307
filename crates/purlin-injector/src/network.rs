//! A small real network: one namespace per host, all on a bridge in a namespace of its own.
//!
//! Used by `purlin chaos` and by the namespace tests of `purlin-cli`.
//!
//! Faults are nftables rules on the *receiving* host. Dropping a datagram on the sending host would
//! return an error to the sender, which real packet loss does not do.

use std::fs::File;
use std::path::Path;
use std::process::{self, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use nix::sched::{CloneFlags, setns};

/// Hosts joined by a bridge. Dropping this value removes all its namespaces.
#[derive(Debug)]
pub struct Network {
    /// The prefix of the namespace names. It contains our pid, which distinguishes the leftovers of
    /// a killed run from the namespaces of a running one.
    prefix: String,
    hosts: usize,
}

impl Network {
    /// Creates a network of `hosts` hosts. Requires root, `ip` and `nft`.
    pub fn of(hosts: usize) -> Result<Self, String> {
        sweep();
        static NETWORKS: AtomicUsize = AtomicUsize::new(0);
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        // Construct the value first, so that its `Drop` also cleans up a partly built network.
        let network = Self { prefix: format!("purlin-{}-{number}", process::id()), hosts };
        let hub = network.hub();
        command("ip", &["netns", "add", &hub])?;
        command("ip", &["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        command("ip", &["-n", &hub, "link", "set", "bridge", "up"])?;
        for host in 1..=hosts {
            let name = network.namespace(host);
            let port = format!("port{host}");
            command("ip", &["netns", "add", &name])?;
            command("ip", &["-n", &name, "link", "set", "lo", "up"])?;
            command(
                "ip",
                &[
                    "-n", &name, "link", "add", "eth0", "type", "veth", "peer", "name", &port,
                    "netns", &hub,
                ],
            )?;
            command("ip", &["-n", &hub, "link", "set", &port, "master", "bridge"])?;
            command("ip", &["-n", &hub, "link", "set", &port, "up"])?;
            let address = format!("{}/24", network.address(host));
            command("ip", &["-n", &name, "address", "add", &address, "dev", "eth0"])?;
            command("ip", &["-n", &name, "link", "set", "eth0", "up"])?;
            network.nft(host, "add table inet faults")?;
            network.nft(
                host,
                "add chain inet faults input { type filter hook input priority 0; policy accept; }",
            )?;
        }
        Ok(network)
    }

    /// Returns the IP address of a host. Hosts are numbered from 1.
    #[must_use]
    pub fn address(&self, host: usize) -> String {
        assert!((1..=self.hosts).contains(&host), "no host {host}");
        // Namespaces are isolated, so every network may use the same range.
        format!("10.77.0.{host}")
    }

    /// A command that will run on a host.
    #[must_use]
    pub fn command(&self, host: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        // `ip netns exec` execs the program, so the child's pid is the program's pid.
        command.args(["netns", "exec", &self.namespace(host), program]);
        command
    }

    /// Runs `work` on a new thread in the network namespace of `host`.
    pub fn on_host<T: Send + 'static>(
        &self,
        host: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> thread::JoinHandle<T> {
        let path = format!("/run/netns/{}", self.namespace(host));
        thread::spawn(move || {
            let namespace = File::open(&path).expect("the namespace exists as long as its network");
            // `setns` affects only this thread, which exits when `work` returns.
            setns(namespace, CloneFlags::CLONE_NEWNET)
                .expect("we made this namespace, so we may enter it");
            work()
        })
    }

    /// Drops everything that `from` sends to `to`, and nothing the other way.
    pub fn partition_one_way(&self, from: usize, to: usize) {
        let source = self.address(from);
        self.must_nft(to, &format!("add rule inet faults input ip saddr {source} counter drop"));
    }

    /// Drops everything between the two sides, both ways.
    pub fn cut(&self, one_side: &[usize], other_side: &[usize]) {
        for &one in one_side {
            for &other in other_side {
                self.partition_one_way(one, other);
                self.partition_one_way(other, one);
            }
        }
    }

    /// Drops each datagram that arrives at `host` independently, with probability `percent` %.
    pub fn lose_datagrams(&self, host: usize, percent: u32) {
        self.must_nft(
            host,
            &format!(
                "add rule inet faults input meta l4proto udp iifname eth0 \
                 numgen random mod 100 < {percent} counter drop"
            ),
        );
    }

    /// Removes all faults and returns the number of packets they dropped, so that callers can check
    /// that the faults had an effect.
    #[must_use]
    pub fn heal(&self) -> u64 {
        (1..=self.hosts)
            .map(|host| {
                let rules = self
                    .nft(host, "list chain inet faults input")
                    .expect("the chain lives as long as the network");
                self.must_nft(host, "flush chain inet faults input");
                dropped(&rules)
            })
            .sum()
    }

    fn must_nft(&self, host: usize, rule: &str) {
        self.nft(host, rule).expect("the rule is valid");
    }

    fn nft(&self, host: usize, statement: &str) -> Result<String, String> {
        let namespace = self.namespace(host);
        command("ip", &["netns", "exec", &namespace, "nft", statement])
    }

    fn namespace(&self, host: usize) -> String {
        format!("{}-n{host}", self.prefix)
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.prefix)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in 1..=self.hosts {
            remove(&self.namespace(host));
        }
        remove(&self.hub());
    }
}

/// The packets counted by all rules of a chain.
fn dropped(rules: &str) -> u64 {
    rules
        .split("counter packets ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
        .sum()
}

/// Removes the namespaces of earlier runs that were killed before they could clean up.
fn sweep() {
    let Ok(names) = command("ip", &["netns", "list"]) else {
        return;
    };
    for name in names.lines().filter_map(|line| line.split(' ').next()) {
        let owner = name
            .strip_prefix("purlin-")
            .and_then(|rest| rest.split('-').next())
            .and_then(|pid| pid.parse::<u32>().ok());
        if let Some(pid) = owner
            && !Path::new(&format!("/proc/{pid}")).exists()
        {
            remove(name);
        }
    }
}

/// Kills the processes in a namespace, then removes it.
fn remove(name: &str) {
    if let Ok(pids) = command("ip", &["netns", "pids", name]) {
        for pid in pids.lines() {
            // The process may have exited between the two commands.
            command("kill", &["-9", pid.trim()]).ok();
        }
    }
    // Ignore errors: a partly built network lacks some namespaces, and `Drop` cannot handle other
    // failures.
    command("ip", &["netns", "delete", name]).ok();
}

/// Runs a command. Returns its standard output, or on failure its standard error.
fn command(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!(
            "{program} {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        ))
    }
}
