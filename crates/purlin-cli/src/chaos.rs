//! `purlin chaos`: injects faults into a temporary cluster and checks the clients' history.
//!
//! The command tests the consistency guarantees by killing, pausing and partitioning real nodes in
//! the middle of operations, on a seeded schedule. Meanwhile clients read and write keys and take
//! locks over HTTP. The recorded history is then checked for linearizability. It is a file of JSON
//! lines, so external checkers can read it too.
//!
//! - `live`, `process`: the subcommands, which work on a running cluster instead
//! - `plan`: the fault schedule (pure)
//! - `cluster`: node processes and fault injection
//! - `clients`: the workload
//! - `history`: recording and checking operations
//! - `network`, `site`: network namespaces and node files, shared with the integration tests

mod clients;
mod cluster;
mod history;
mod live;
mod network;
mod plan;
mod process;
mod site;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::ValueEnum as _;
use serde::Serialize;
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep},
};

use self::{
    clients::Clients,
    cluster::{Cluster, Disk},
    history::{Counts, Recorder, Verdict},
    network::Network,
    plan::{Plan, Step},
};
pub(crate) use self::{
    plan::Kind,
    process::{RESTART_EXIT_CODE, accept_process_faults},
};
use crate::{
    args::{ChaosArgs, Global},
    exit::{CommandResult, Failure},
    files,
    output::{Output, Tone},
    signals::Signals,
};

/// How long the cluster may take to start.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// How long clients keep running after the last heal, so that pending operations finish and their
/// effects are observed.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The result of a run, as printed by `--output json`.
#[derive(Debug, Serialize)]
struct Report {
    /// `holds`, `violated`, `undecided`, `not_recovered` or `node_ended`.
    verdict: &'static str,
    /// The problem found, unless the verdict is `holds`.
    why: Option<String>,
    /// The seed that reproduces the fault schedule.
    seed: u64,
    /// How long faults were injected.
    lasted_ms: u64,
    /// Client operations, counted by outcome.
    operations: Counts,
    /// The longest interval in which no operation had the outcome done.
    longest_silence_ms: u64,
    /// Injected faults, counted by kind.
    faults: BTreeMap<&'static str, u64>,
    /// The number of packets dropped by injected faults.
    packets_dropped: u64,
    /// Where the history is, if it was kept.
    history: Option<PathBuf>,
    /// Where the nodes' files and logs are, if they were kept.
    folder: Option<PathBuf>,
}

pub(crate) async fn chaos(global: &Global, args: &ChaosArgs, output: &mut Output) -> CommandResult {
    if let Some(command) = &args.command {
        if args.has_options() {
            let why = "the options of `purlin chaos` configure a temporary cluster: omit them before a subcommand";
            return Err(Failure::Usage(why.to_owned()));
        }
        return live::command(global, command, output).await;
    }
    if let Some(path) = &args.check {
        return check(path, output);
    }
    let seed = args.seed.unwrap_or_else(|| purlin::core::Rng::from_os().next_u64() >> 32);
    let folder = files::new_private_dir(&std::env::temp_dir(), "purlin-chaos-")
        .map_err(|error| Failure::NotDone(format!("cannot create a directory: {error}")))?;
    let ran = run(args, seed, &folder, output).await;
    // After an error, the folder is worth keeping only if a node was set up in it.
    let is_worth_keeping = match &ran {
        Ok(report) => report.verdict != "holds",
        Err(_) => folder.join("n1").exists(),
    };
    let is_kept = args.keep || is_worth_keeping;
    if !is_kept {
        // Ignore errors: any leftovers are in the system's temporary directory.
        fs::remove_dir_all(&folder).ok();
    }
    let mut report = ran.inspect_err(|_| {
        if is_kept {
            output.note(&format!("the nodes' files are in {}", folder.display()));
        }
    })?;
    if is_kept {
        report.folder = Some(folder);
    }
    print_report(&report, args, output)
}

/// Checks an existing history file.
fn check(path: &Path, output: &mut Output) -> CommandResult {
    let (counts, verdict) = history::check(path)?;
    let (word, why) = words(verdict);
    if output.is_json() {
        let report = serde_json::json!({ "verdict": word, "why": why, "operations": counts });
        output.json(&report)?;
    }
    ended(word, why, output, &format!("{} operations of {}", counts.all(), path.display()))
}

fn words(verdict: Verdict) -> (&'static str, Option<String>) {
    match verdict {
        Verdict::Holds => ("holds", None),
        Verdict::Violated(why) => ("violated", Some(why)),
        Verdict::Undecided(why) => ("undecided", Some(why)),
    }
}

/// Prints the final line if the verdict is `holds`. Otherwise returns the matching failure.
fn ended(word: &str, why: Option<String>, output: &mut Output, what: &str) -> CommandResult {
    match (word, why) {
        ("undecided", Some(why)) => Err(Failure::Unknown(why)),
        (_, Some(why)) => Err(Failure::NotDone(why)),
        (_, None) if output.is_json() => Ok(()),
        (_, None) => {
            let holds = output.styled(Tone::Good, "holds");
            output.line(&format!("{holds}: {what} are linearizable; no lock had two holders"))
        }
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
    fn find(args: &ChaosArgs, folder: &Path, output: &mut Output) -> Result<Self, Failure> {
        let is_requested = |kind| args.faults.contains(&kind);
        let is_wanted = |kind| args.faults.is_empty() || is_requested(kind);
        let needs_network = [Kind::Cut, Kind::OneWay, Kind::Loss];
        let mut kinds: Vec<Kind> =
            Kind::value_variants().iter().copied().filter(|kind| is_wanted(*kind)).collect();
        let mut leave_out = |out: &[Kind], why: &str| {
            if let Some(kind) = out.iter().find(|kind| is_requested(**kind)) {
                return Err(Failure::NotDone(format!("--faults {}: {why}", kind.as_str())));
            }
            let names: Vec<&str> = out.iter().map(|kind| kind.as_str()).collect();
            output.note(&format!("skipping faults {}: {why}", names.join(", ")));
            kinds.retain(|kind| !out.contains(kind));
            Ok(())
        };
        let mut network = None;
        if needs_network.iter().any(|kind| is_wanted(*kind)) {
            // The clients get an extra host.
            match Network::of(usize::from(args.nodes) + 1) {
                Ok(made) => network = Some(made),
                Err(why) => leave_out(&needs_network, &format!("no network namespaces: {why}"))?,
            }
        }
        let mut with_disks = is_wanted(Kind::Disk);
        if with_disks && let Err(why) = Disk::mount(&folder.join("disk"), "probe") {
            leave_out(&[Kind::Disk], &why)?;
            with_disks = false;
        }
        Ok(Self { network, with_disks, kinds })
    }
}

async fn run(
    args: &ChaosArgs,
    seed: u64,
    folder: &Path,
    output: &mut Output,
) -> Result<Report, Failure> {
    let mut signals = Signals::new()?;
    let environment = Environment::find(args, folder, output)?;
    let nodes = usize::from(args.nodes);
    let plan = Plan::new(seed, nodes, environment.kinds);
    let mut cluster = Cluster::start(folder, nodes, environment.network, environment.with_disks)?;

    let path = args.history.clone().unwrap_or_else(|| folder.join("history.jsonl"));
    let recorder = Recorder::create(&path).map_err(|error| {
        Failure::NotDone(format!("cannot write history {}: {error}", path.display()))
    })?;
    let recorder = Arc::new(recorder);
    let clients = Clients {
        urls: cluster.urls(),
        token: cluster.token()?,
        count: usize::from(args.clients),
        seed,
        recorder: Arc::clone(&recorder),
    };
    let (stop, should_stop) = watch::channel(false);
    let (result_sender, served) = oneshot::channel();
    let thread = cluster.on_clients_host(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let served = match runtime {
            Ok(runtime) => runtime.block_on(clients.run(should_stop)),
            Err(error) => Err(format!("cannot start clients: {error}")),
        };
        // The receiver is dropped if the run was interrupted.
        result_sender.send(served).ok();
    });

    let mut nemesis = Nemesis { cluster: &mut cluster, recorder: &recorder, ended: None };
    let faults = tokio::select! {
        biased;
        () = signals.next() => return Err(stopped()),
        faults = nemesis.run(plan, args.lasts, output) => faults?,
    };
    let node_ended = nemesis.ended;
    sleep(SETTLE_TIME).await;
    // Stop the clients. Their thread exits when they finish.
    stop.send(true).ok();
    let served = tokio::select! {
        biased;
        () = signals.next() => return Err(stopped()),
        served = served => served.unwrap_or_else(|_| Err("the clients have failed".to_owned())),
    };
    drop(thread);
    recorder.finish().map_err(|error| {
        Failure::NotDone(format!("history {} is incomplete: {error}", path.display()))
    })?;

    let (operations, verdict) = history::check(&path)?;
    let (mut verdict, mut why) = words(verdict);
    // A consistency violation takes precedence over other failures.
    if verdict != "violated" {
        if let Some(ended) = node_ended {
            (verdict, why) = ("node_ended", Some(ended));
        } else if let Err(what) = served {
            (verdict, why) = ("not_recovered", Some(what));
        }
    }
    Ok(Report {
        verdict,
        why,
        seed,
        lasted_ms: millis(args.lasts),
        operations,
        longest_silence_ms: millis(recorder.longest_outage()),
        faults,
        packets_dropped: cluster.packets_dropped,
        history: (args.history.is_some() || args.keep || verdict != "holds").then_some(path),
        folder: None,
    })
}

fn stopped() -> Failure {
    Failure::NotDone("interrupted before the run finished".to_owned())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Injects the planned faults into the cluster.
struct Nemesis<'a> {
    cluster: &'a mut Cluster,
    recorder: &'a Recorder,
    /// Describes the first node that exited unexpectedly.
    ended: Option<String>,
}

impl Nemesis<'_> {
    /// Injects faults for `lasts` and leaves the cluster healed. Returns the fault counts by kind.
    async fn run(
        &mut self,
        mut plan: Plan,
        lasts: Duration,
        output: &mut Output,
    ) -> Result<BTreeMap<&'static str, u64>, Failure> {
        self.until_served().await?;
        // Count planned time, so that a seed gives the same faults on a busy machine.
        let mut left = lasts;
        let mut faults = BTreeMap::new();
        while !left.is_zero() {
            let Step { quiet, faults: step, lasts } = plan.next();
            sleep(quiet.min(left)).await;
            left = left.saturating_sub(quiet + lasts);
            for fault in &step {
                self.cluster.begin(fault)?;
                *faults.entry(fault.kind().as_str()).or_default() += 1;
            }
            let what: Vec<String> = step.iter().map(ToString::to_string).collect();
            self.print_fault(&what.join(", "), lasts, output)?;
            sleep(lasts).await;
            let ended = self.cluster.ended();
            if let Some(first) = ended.into_iter().next() {
                output.note(&first);
                self.ended.get_or_insert(first);
            }
            self.cluster.heal()?;
        }
        Ok(faults)
    }

    /// Waits until the first client operation is done. Faults before that would test nothing.
    async fn until_served(&mut self) -> CommandResult {
        let until = Instant::now() + SERVES_WITHIN;
        while self.recorder.counts().done == 0 {
            if let Some(ended) = self.cluster.ended().into_iter().next() {
                return Err(Failure::NotDone(ended));
            }
            if Instant::now() >= until {
                let text = format!("the cluster served no request within {SERVES_WITHIN:?}");
                return Err(Failure::NotDone(text));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    fn print_fault(&self, what: &str, lasts: Duration, output: &mut Output) -> CommandResult {
        if output.is_json() {
            return Ok(());
        }
        let (at, lasts) = (self.recorder.now().as_secs_f64(), lasts.as_secs_f64());
        let Counts { done, not_done, unknown } = self.recorder.counts();
        let counts = output
            .styled(Tone::Quiet, &format!("{done} done, {not_done} not done, {unknown} unknown"));
        output.line(&format!("{at:7.1} s  {what} for {lasts:.1} s  {counts}"))?;
        output.flush()
    }
}

fn print_report(report: &Report, args: &ChaosArgs, output: &mut Output) -> CommandResult {
    let why = report.why.clone();
    if output.is_json() {
        output.json(report)?;
        return ended(report.verdict, why, output, "");
    }
    let Counts { done, not_done, unknown } = report.operations;
    output
        .line(&format!("operations       {done} done, {not_done} not done, {unknown} unknown"))?;
    let faults: Vec<String> =
        report.faults.iter().map(|(kind, times)| format!("{kind} {times}")).collect();
    output.line(&format!("faults           {}", faults.join(", ")))?;
    output.line(&format!("packets dropped  {}", report.packets_dropped))?;
    output.line(&format!("longest outage   {} ms", report.longest_silence_ms))?;
    if let Some(path) = &report.history {
        let path = path.display();
        output.line(&format!("history          {path}"))?;
        output.line(&format!("check it again   purlin chaos --check {path}"))?;
    }
    if let Some(folder) = &report.folder {
        output.line(&format!("logs of nodes    {}", folder.join("n*/log").display()))?;
    }
    let mut again = format!("purlin chaos --seed {} --for {}s", report.seed, args.lasts.as_secs());
    again.push_str(&format!(" --nodes {} --clients {}", args.nodes, args.clients));
    if !args.faults.is_empty() {
        let names: Vec<&str> = args.faults.iter().map(|kind| kind.as_str()).collect();
        again.push_str(&format!(" --faults {}", names.join(",")));
    }
    output.line(&format!("same faults      {again}"))?;
    ended(report.verdict, why, output, &format!("{} operations", report.operations.all()))
}
