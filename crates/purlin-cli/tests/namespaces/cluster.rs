//! Real `purlin node` processes, one on each host of a [`Network`].

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use purlin_injector::network::Network;
use purlin_injector::site::{NodeSetup, make_keys};
use tempfile::TempDir;

use crate::members::{History, Sample, name};

/// The poll interval per node. It is far shorter than any deadline tested here.
const EVERY: Duration = Duration::from_millis(100);

/// The timeout for a cluster to start and converge on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster on a network that supports fault injection.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) network: Network,
    pub(crate) size: usize,
    setups: Vec<NodeSetup>,
    nodes: Vec<Child>,
    folder: TempDir,
}

impl Cluster {
    /// Starts one node per host with `more` appended to its configuration, and waits until every
    /// node reports all members alive.
    pub(crate) fn start(network: Network, size: usize, more: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        make_keys(Path::new(binary()), folder.path(), TOKEN)
            .expect("keys as an operator makes them");
        let seeds = [1, 2].map(|host| format!("{}:7400", network.address(host)));
        let site = |host| NodeSetup {
            name: name(host),
            cluster: folder.path().to_owned(),
            address: format!("{}:7400", network.address(host)),
            http: api().to_string(),
            seeds: seeds.to_vec(),
            more: more.to_owned(),
        };
        let setups: Vec<NodeSetup> = (1..=size).map(site).collect();
        let mut cluster = Self { network, size, setups, nodes: Vec::new(), folder };
        for host in 1..=size {
            let site = &cluster.setups[host - 1];
            site.prepare(Path::new(binary())).expect("the files of a node");
            let node = cluster.spawn(host);
            cluster.nodes.push(node);
        }
        cluster.wait_until_all_alive(TIMEOUT);
        cluster
    }

    /// Waits until every node reports all members alive. Returns the time taken.
    ///
    /// # Panics
    /// If that takes longer than `within`. The message includes the membership history.
    pub(crate) fn wait_until_all_alive(&self, within: Duration) -> Duration {
        let members = self.size;
        self.wait_until("every node reports all members as alive", within, |latest| {
            latest.iter().all(|sample| sample.all_alive(members))
        })
    }

    /// Waits until the latest samples, one of each node, satisfy `holds`.
    ///
    /// # Panics
    /// As [`Cluster::wait_until_all_alive`].
    pub(crate) fn wait_until(
        &self,
        what: &str,
        within: Duration,
        holds: impl Fn(&[Sample]) -> bool,
    ) -> Duration {
        let started = Instant::now();
        let mut history = History::default();
        let mut latest: Vec<Option<Sample>> = vec![None; self.size];
        let watch = self.watch();
        while started.elapsed() < within {
            let Ok(sample) = watch.samples.recv_timeout(EVERY) else {
                continue;
            };
            latest[sample.host - 1] = Some(sample.clone());
            history.samples.push(sample);
            let known: Vec<Sample> = latest.iter().flatten().cloned().collect();
            if known.len() == self.size && holds(&known) {
                return started.elapsed();
            }
        }
        panic!(
            "not within {within:?}: {what}\nmember lists:\n{}\n{}",
            history.timeline(started),
            self.logs()
        );
    }

    /// Returns the incarnation of every member, as reported by n1.
    pub(crate) fn incarnations(&self) -> BTreeMap<String, u64> {
        let sample = self.network.on_host(1, || Sample::take(1, api())).join();
        let reported = sample.expect("the thread only asks").reported.expect("n1 answers");
        reported.into_iter().map(|(name, (_, incarnation))| (name, incarnation)).collect()
    }

    /// Samples every node's member list for `period`.
    pub(crate) fn observe(&self, period: Duration) -> History {
        let started = Instant::now();
        let mut history = History::default();
        let watch = self.watch();
        while let Some(left) = period.checked_sub(started.elapsed()) {
            if let Ok(sample) = watch.samples.recv_timeout(left) {
                history.samples.push(sample);
            }
        }
        history
    }

    /// Runs `purlin` with `arguments` against the node on `host`. Returns standard output on
    /// success.
    pub(crate) fn run_on(&self, host: usize, arguments: &[&str]) -> Option<String> {
        let output = self
            .network
            .command(host, binary())
            .args(["--node", &format!("http://{}", api()), "--token-file"])
            .arg(self.folder.path().join("token"))
            .args(arguments)
            .output()
            .expect("the purlin binary");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The end of each node's log, for a failing test's output.
    pub(crate) fn logs(&self) -> String {
        let mut text = String::new();
        for host in 1..=self.size {
            let tail = self.setups[host - 1].log_tail(40);
            text.push_str(&format!("--- log of n{host}\n{tail}\n"));
        }
        text
    }

    /// Starts polling every node, each from its own host.
    fn watch(&self) -> Watch {
        let (timeline, samples) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (1..=self.size)
            .map(|host| {
                let (timeline, stop) = (timeline.clone(), Arc::clone(&stop));
                self.network.on_host(host, move || {
                    while !stop.load(Ordering::Relaxed) {
                        if timeline.send(Sample::take(host, api())).is_err() {
                            break;
                        }
                        thread::sleep(EVERY);
                    }
                })
            })
            .collect();
        Watch { samples, stop, threads }
    }

    /// Kills the node on `host` with `SIGKILL` and reaps it.
    pub(crate) fn kill(&mut self, host: usize) {
        let node = &mut self.nodes[host - 1];
        node.kill().expect("the node runs");
        node.wait().expect("our child");
    }

    /// Restarts the node on `host` with the data that remains on its disk.
    pub(crate) fn restart(&mut self, host: usize) {
        self.nodes[host - 1] = self.spawn(host);
    }

    /// Deletes the data directory of a stopped node.
    pub(crate) fn lose_disk(&self, host: usize) {
        let data = self.setups[host - 1].folder().join("data");
        fs::remove_dir_all(data).expect("the node kept data there");
    }

    fn spawn(&self, host: usize) -> Child {
        let command = self.network.command(host, binary());
        self.setups[host - 1].spawn(command).expect("a node process")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // Ignore errors: the node may have exited during the test.
            node.kill().ok();
            node.wait().ok();
        }
    }
}

/// The threads that poll the nodes. They stop when this value is dropped.
struct Watch {
    samples: mpsc::Receiver<Sample>,
    stop: Arc<AtomicBool>,
    threads: Vec<thread::JoinHandle<()>>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // A thread that panicked has already printed its message.
            thread.join().ok();
        }
    }
}

/// The bearer token of all nodes.
pub(crate) const TOKEN: &str = "token-of-the-namespaces";

/// Where every node serves its API: on the loopback of its own host.
pub(crate) fn api() -> SocketAddr {
    "127.0.0.1:4900".parse().expect("an address")
}

fn binary() -> &'static str {
    env!("CARGO_BIN_EXE_purlin")
}
