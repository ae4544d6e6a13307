//! One run: starts the nodes and the clients, injects each step, and checks the history.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use clap::ValueEnum as _;
use purlin_chaos::{Counts, Report, Verdict, WorkloadReport, run::Run};
use purlin_core::Instant;
use tokio::{
    sync::{oneshot, watch},
    time::sleep,
};

use crate::{
    clients::Clients,
    cluster::Cluster,
    disk::Disk,
    history::{self, Recorder},
    network::Network,
    seeded::{self, Kind},
};

/// How long the cluster may take to start.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// How long clients keep running after the last heal, so that pending operations finish and their
/// effects are observed.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The size and the faults of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// The `purlin` binary that runs the nodes.
    pub binary: PathBuf,
    /// An empty, private directory for the nodes' files. The caller removes it.
    pub folder: PathBuf,
    /// The file to which the history is written.
    pub history: PathBuf,
    /// The seed of the schedule and of the clients.
    pub seed: u64,
    /// How long to inject faults, at most [`DURATION_MAX`](crate::DURATION_MAX).
    pub duration: Duration,
    /// The number of nodes, at least 2.
    pub nodes: usize,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The kinds of fault. Empty selects all that this machine supports.
    pub kinds: Vec<Kind>,
}

/// A temporary cluster under load and faults. Dropping it removes its processes, disks and network.
pub struct Injector {
    options: Options,
    run: Run,
    cluster: Cluster,
    recorder: Arc<Recorder>,
    workload: WorkloadReport,
    /// Describes the first node that exited unexpectedly.
    ended: Option<String>,
    stop: watch::Sender<bool>,
    served: oneshot::Receiver<Result<(), String>>,
}

impl fmt::Debug for Injector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Injector").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Injector {
    /// Starts the nodes and the clients, which share the secret `token`. Calls `note` for the kinds
    /// of fault that it skips.
    ///
    /// # Errors
    /// A requested kind of fault is not supported, or a file or a process cannot be created.
    pub fn start(
        options: Options,
        token: &str,
        note: &mut dyn FnMut(&str),
    ) -> Result<Self, String> {
        let Environment { network, with_disks, kinds } = Environment::find(&options, note)?;
        let mut run = Run::new(format!("seed {}", options.seed), Instant::ZERO);
        run.plan(seeded::schedule(options.seed, options.nodes, kinds, options.duration));
        let cluster = Cluster::start(&options, token, network, with_disks)?;
        let recorder = Arc::new(Recorder::create(&options.history).map_err(|error| {
            format!("cannot write history {}: {error}", options.history.display())
        })?);
        let clients = Clients {
            urls: cluster.urls(),
            token: token.to_owned(),
            count: options.clients,
            seed: options.seed,
            recorder: Arc::clone(&recorder),
        };
        let (stop, should_stop) = watch::channel(false);
        let (result_sender, served) = oneshot::channel();
        cluster.on_clients_host(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let served = match runtime {
                Ok(runtime) => runtime.block_on(clients.run(should_stop)),
                Err(error) => Err(format!("cannot start clients: {error}")),
            };
            // The receiver is dropped if the run was interrupted.
            result_sender.send(served).ok();
        });
        let workload = WorkloadReport::default();
        Ok(Self { options, run, cluster, recorder, workload, ended: None, stop, served })
    }

    /// Injects the whole schedule, heals the cluster and checks the history. Passes progress lines
    /// to `print`.
    ///
    /// # Errors
    /// The first error of `print`, or why the run could not continue. A violated guarantee is a
    /// verdict and not an error.
    pub async fn run<E>(
        mut self,
        mut print: impl FnMut(&[String]) -> Result<(), E>,
        to_error: fn(String) -> E,
    ) -> Result<Report, E> {
        self.until_served().await.map_err(to_error)?;
        while let Some(step) = self.run.next_step() {
            sleep(step.pause).await;
            let (before, duration) = self.inject().map_err(to_error)?;
            print(&self.run.take_progress())?;
            sleep(duration).await;
            self.heal(before).map_err(to_error)?;
            print(&self.run.take_progress())?;
        }
        self.finish().await.map_err(to_error)
    }

    /// Waits until the first client operation is done. Faults before that would test nothing.
    async fn until_served(&mut self) -> Result<(), String> {
        while self.recorder.counts().done == 0 {
            if let Some(ended) = self.cluster.ended().into_iter().next() {
                return Err(ended);
            }
            if self.recorder.now() >= SERVES_WITHIN {
                return Err(format!("the cluster served no request within {SERVES_WITHIN:?}"));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Begins the next step. Returns the operations before it, and its duration.
    fn inject(&mut self) -> Result<(Counts, Duration), String> {
        self.run.set_time(Instant::from_start(self.recorder.now()));
        let step = self.run.begin_step();
        let before = self.recorder.begin_step();
        for fault in &step.faults {
            self.cluster.begin(fault)?;
            *self.workload.faults.entry(Kind::of(fault).as_str()).or_default() += 1;
        }
        Ok((before, step.duration))
    }

    fn heal(&mut self, before: Counts) -> Result<(), String> {
        self.run.set_time(Instant::from_start(self.recorder.now()));
        let mut during = self.recorder.counts();
        during.done -= before.done;
        during.not_done -= before.not_done;
        during.unknown -= before.unknown;
        self.run
            .end_step(vec![format!("operations: {during}")], millis(self.recorder.step_outage()));
        if let Some(first) = self.cluster.ended().into_iter().next() {
            first.lines().for_each(|line| self.run.log(line));
            self.ended.get_or_insert(first);
        }
        self.cluster.heal()
    }

    async fn finish(mut self) -> Result<Report, String> {
        sleep(SETTLE_TIME).await;
        // Stop the clients. Their thread exits when they finish.
        self.stop.send(true).ok();
        let served =
            self.served.await.unwrap_or_else(|_| Err("the clients have failed".to_owned()));
        let path = &self.options.history;
        self.recorder
            .finish()
            .map_err(|error| format!("history {} is incomplete: {error}", path.display()))?;
        let (operations, verdict, why) = history::check(path)?;
        match (why, self.ended, served) {
            // A consistency violation takes precedence over other failures.
            (Some(why), _, _) if verdict == Verdict::Violated => self.run.fail(verdict, why),
            (_, Some(why), _) => self.run.fail(Verdict::NodeEnded, why),
            (_, None, Err(why)) => self.run.fail(Verdict::NotRecovered, why),
            (Some(why), None, Ok(())) => self.run.fail(verdict, why),
            (None, None, Ok(())) => self.run.report.verdict = verdict,
        }
        self.workload.seed = self.options.seed;
        self.workload.operations = operations;
        self.workload.longest_silence_ms = millis(self.recorder.longest_outage());
        self.workload.packets_dropped = self.cluster.packets_dropped;
        self.run.report.lasted_ms = millis(self.options.duration);
        self.run.report.workload = Some(self.workload);
        Ok(self.run.report)
    }
}

/// The environment of a run: its network, whether nodes get small disks, and the kinds of fault.
struct Environment {
    network: Option<Network>,
    with_disks: bool,
    kinds: Vec<Kind>,
}

impl Environment {
    /// Sets up the requested kinds of fault, or by default all that this machine supports.
    fn find(options: &Options, note: &mut dyn FnMut(&str)) -> Result<Self, String> {
        let is_requested = |kind| options.kinds.contains(&kind);
        let is_wanted = |kind| options.kinds.is_empty() || is_requested(kind);
        let needs_network = [Kind::Cut, Kind::OneWay, Kind::Loss];
        let mut kinds: Vec<Kind> =
            Kind::value_variants().iter().copied().filter(|kind| is_wanted(*kind)).collect();
        let mut leave_out = |out: &[Kind], why: &str| {
            if let Some(kind) = out.iter().find(|kind| is_requested(**kind)) {
                return Err(format!("--faults {}: {why}", kind.as_str()));
            }
            let names: Vec<&str> = out.iter().map(|kind| kind.as_str()).collect();
            note(&format!("skipping faults {}: {why}", names.join(", ")));
            kinds.retain(|kind| !out.contains(kind));
            Ok(())
        };
        let mut network = None;
        if needs_network.iter().any(|kind| is_wanted(*kind)) {
            // The clients get an extra host.
            match Network::of(options.nodes + 1) {
                Ok(made) => network = Some(made),
                Err(why) => leave_out(&needs_network, &format!("no network namespaces: {why}"))?,
            }
        }
        let mut with_disks = is_wanted(Kind::Disk);
        if with_disks && let Err(why) = Disk::mount(&options.folder.join("disk"), "probe") {
            leave_out(&[Kind::Disk], &why)?;
            with_disks = false;
        }
        Ok(Self { network, with_disks, kinds })
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
