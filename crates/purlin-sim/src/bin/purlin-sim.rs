//! Runs simulation scenarios with one seed or many.
//!
//! `cargo xtask sim` builds and runs this binary. It exits with 0 if all checks pass, 1 if a check
//! fails, and 2 for invalid arguments.
#![expect(clippy::print_stdout, reason = "the report goes to standard output")]

use std::{
    collections::BTreeMap,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::ExitCode,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use purlin::chaos::{self, Experiment, Verdict};
use purlin_core::sabotage;
use purlin_sim::{
    World, add_steps,
    experiment::Runner,
    scenarios::{self, RunOptions, RunReport, Scenario},
};
use purlin_store::disk::{Step, StepCount};
use serde::Deserialize;

/// Runs scenarios on a simulated cluster.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask sim", bin_name = "cargo xtask sim")]
struct Arguments {
    /// The scenario to run. Default: all scenarios.
    #[arg(long)]
    scenario: Option<String>,
    /// Runs only this seed and prints the digest of its trace.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Number of seeds to run for each scenario.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// The first seed of the range.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of workload steps before faults are healed. Each scenario has its own default.
    #[arg(long)]
    steps: Option<u32>,
    /// First runs the previously failing seeds listed in this file.
    #[arg(long, value_name = "FILE")]
    offenders: Option<PathBuf>,
    /// Also runs a seed derived from this text, such as a commit hash. The largest scenarios skip
    /// it, and half of the others run it on the overlay.
    #[arg(long, value_name = "TEXT")]
    fresh: Option<String>,
    /// Number of simulations to run in parallel. Default: one per processor.
    #[arg(long)]
    threads: Option<usize>,
    /// Prints this many lines from the end of the trace. Use it with a single seed.
    #[arg(long, default_value_t = 0)]
    trace: usize,
    /// Also fails if any step of a background job was never followed by an injected crash.
    #[arg(long)]
    every_step: bool,
    /// Switches on a deliberate bug, so that the scenario must fail. For `work` and
    /// `work-embedded`: claim-without-fence, slot-released-twice or acknowledge-before-store
    /// (embedded only). For `events`: acknowledge-before-flush, checkpoint-before-write or
    /// condition-ignored. For `tables`: range-not-validated. For `shards`:
    /// moved-replica-serves-reads or copy-without-freeze. For `cells`: failover-without-waiting or
    /// handover-without-draining.
    #[arg(long, value_name = "BUG", requires = "scenario", value_parser = parse_sabotage)]
    sabotage: Option<&'static str>,
    /// Switches the overlay on at any cluster size: few neighbours, and connections that close
    /// after 1 s without a message.
    #[arg(long)]
    overlay: bool,
    /// Lists the scenarios.
    #[arg(long)]
    list: bool,
    /// Runs an experiment of `purlin chaos run` instead: a file, or a name from `purlin chaos ls`.
    #[arg(long, value_name = "FILE|NAME")]
    #[arg(conflicts_with_all = ["scenario", "steps", "offenders", "fresh", "threads", "trace"])]
    #[arg(conflicts_with_all = ["every_step", "list", "overlay"])]
    experiment: Option<String>,
    /// Number of nodes for the experiment.
    #[arg(long, default_value_t = 5, requires = "experiment")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..))]
    nodes: u8,
    /// Number of zones for the experiment. Default: one per node.
    #[arg(long, requires = "experiment", value_parser = clap::value_parser!(u8).range(1..))]
    zones: Option<u8>,
    /// Runs the experiment even if the review says that the cluster would not survive.
    #[arg(long, requires = "experiment")]
    force: bool,
}

/// The file of previously failing seeds.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Offenders {
    #[serde(default)]
    offender: Vec<Offender>,
}

/// A seed that failed in the past.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Offender {
    scenario: String,
    seed: u64,
    steps: u32,
    #[serde(default)]
    overlay: bool,
    /// The bug that the seed found.
    #[expect(dead_code, reason = "documents the entry in the file")]
    found: String,
}

/// One run of a scenario.
struct Job {
    scenario: &'static Scenario,
    options: RunOptions,
    overlay: bool,
}

/// How often each background job step was reached and interrupted.
type Steps = BTreeMap<Step, StepCount>;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for scenario in scenarios::ALL {
            println!("{:<22} {}", scenario.name, scenario.about);
        }
        return ExitCode::SUCCESS;
    }
    let ran = match &arguments.experiment {
        Some(source) => load_experiment(source).map(|it| run_experiment(&it, &arguments)),
        None => jobs(&arguments).map(|jobs| sweep(&jobs, &arguments)),
    };
    ran.unwrap_or_else(|message| {
        println!("{message}");
        ExitCode::from(2)
    })
}

fn parse_sabotage(name: &str) -> Result<&'static str, String> {
    let found = sabotage::ALL.into_iter().find(|known| *known == name);
    found.ok_or_else(|| format!("use one of {}", sabotage::ALL.join(", ")))
}

fn load_experiment(source: &str) -> Result<Experiment, String> {
    let text = match fs::read(source) {
        Ok(bytes) => purlin_core::text::decode(&bytes).map_err(|why| format!("{source}: {why}"))?,
        Err(error) => chaos::scenario(source)
            .map_err(|hint| format!("cannot read {source}: {error}; for a scenario, {hint}"))?
            .to_owned(),
    };
    Experiment::parse(&text).map_err(|error| format!("{source}, {error}"))
}

fn run_experiment(experiment: &Experiment, arguments: &Arguments) -> ExitCode {
    let (nodes, zones) = (arguments.nodes, arguments.zones.unwrap_or(arguments.nodes));
    let (first, count) = (arguments.seed.unwrap_or(arguments.from), arguments.seeds.unwrap_or(1));
    let mut options = chaos::RunOptions::default();
    options.force = arguments.force;
    let progress = |line: &str| {
        if count == 1 {
            println!("{line}");
        }
    };
    let mut all_passed = true;
    for seed in first..=first.saturating_add(count - 1) {
        let runner = Runner::cluster(seed, nodes.into(), zones.into());
        let ran = runner.and_then(|mut runner| runner.run(experiment.clone(), options, progress));
        all_passed &= ran.as_ref().is_ok_and(|report| report.verdict == Verdict::Passed);
        match ran {
            Ok(report) => println!("seed {seed}: {report}"),
            Err(failure) => println!("seed {seed}: {failure}"),
        }
    }
    if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn find(name: &str) -> Result<&'static Scenario, String> {
    scenarios::find(name).ok_or_else(|| {
        format!("no scenario is called {name:?}; `cargo xtask sim --list` shows all")
    })
}

fn jobs(arguments: &Arguments) -> Result<Vec<Job>, String> {
    let chosen: Vec<&Scenario> = match &arguments.scenario {
        Some(name) => vec![find(name)?],
        None => scenarios::ALL.iter().collect(),
    };
    let job = |scenario: &'static Scenario, seed| Job {
        scenario,
        options: RunOptions { seed, steps: arguments.steps.unwrap_or(scenario.steps) },
        overlay: arguments.overlay,
    };
    let mut jobs = Vec::new();
    if let Some(path) = &arguments.offenders {
        jobs.extend(offenders(path)?);
    }
    let fresh = arguments.fresh.as_deref().map(purlin_sim::seed_of);
    for (scenario, at) in chosen.iter().zip(0..) {
        if let Some(seed) = arguments.seed {
            jobs.push(job(scenario, seed));
            continue;
        }
        // The largest scenarios skip the fresh seed: a short sweep already runs one seed of each.
        if let Some(seed) = fresh.filter(|_| scenario.one_in == 1) {
            // The seed's lowest bit already selects the number of rings.
            let overlay = arguments.overlay || (seed / 2 + at).is_multiple_of(2);
            jobs.push(Job { overlay, ..job(scenario, seed) });
        }
    }
    // Order by seed first, so that an interrupted sweep has covered every scenario.
    let alone = u64::from(arguments.seed.is_none() && fresh.is_none());
    let seeds = arguments.seeds.unwrap_or(alone);
    for seed in arguments.from..arguments.from.saturating_add(seeds) {
        let due = chosen.iter().filter(|it| (seed - arguments.from).is_multiple_of(it.one_in));
        jobs.extend(due.map(|scenario| job(scenario, seed)));
    }
    Ok(jobs)
}

fn offenders(path: &PathBuf) -> Result<Vec<Job>, String> {
    let text = fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let read: Offenders =
        toml::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))?;
    let job = |Offender { scenario, seed, steps, overlay, .. }| {
        Ok(Job { scenario: find(&scenario)?, options: RunOptions { seed, steps }, overlay })
    };
    read.offender.into_iter().map(job).collect()
}

/// How often a sweep prints its progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

fn sweep(jobs: &[Job], arguments: &Arguments) -> ExitCode {
    let processors = || thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = arguments.threads.unwrap_or_else(processors).clamp(1, jobs.len().max(1));
    let (started, next) = (Instant::now(), AtomicU64::new(0));
    let mut failed = Vec::new();
    let (mut done, mut virtual_millis, mut last_report) = (0, 0, Instant::now());
    let mut tallies: BTreeMap<&str, BTreeMap<&str, u64>> = BTreeMap::new();
    let mut steps = Steps::new();
    thread::scope(|scope| {
        let (sender, results) = mpsc::channel();
        for _ in 0..threads {
            let (sender, next) = (sender.clone(), &next);
            scope.spawn(move || {
                sabotage::select(arguments.sabotage);
                while let Ok(at) = usize::try_from(next.fetch_add(1, Ordering::Relaxed))
                    && let Some(job) = jobs.get(at)
                {
                    if sender.send((job, run_job(job, arguments))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for (Job { scenario, options, overlay }, (outcome, stepped)) in results {
            done += 1;
            add_steps(&mut steps, &stepped);
            match outcome {
                Ok(report) => {
                    virtual_millis += report.virtual_millis;
                    let sums = tallies.entry(scenario.name).or_default();
                    for (what, count) in &report.tallies {
                        *sums.entry(what).or_default() += count;
                    }
                    if arguments.seed.is_some() {
                        let RunReport { virtual_millis, events, digest, .. } = report;
                        println!(
                            "{} passed for seed {}: {:.1} virtual s, {events} events, trace {digest:016x}",
                            scenario.name,
                            options.seed,
                            seconds(virtual_millis),
                        );
                    }
                }
                Err(failure) => {
                    println!("\nFAILED: {} with seed {}\n{failure}\n", scenario.name, options.seed);
                    let overlay = if *overlay { " --overlay" } else { "" };
                    failed.push(format!(
                        "cargo xtask sim --scenario {} --seed {} --steps {}{overlay}",
                        scenario.name, options.seed, options.steps
                    ));
                }
            }
            if last_report.elapsed() >= PROGRESS_EVERY {
                last_report = Instant::now();
                println!("{done} of {} finished, {} failed", jobs.len(), failed.len());
            }
        }
    });
    let took = started.elapsed().as_secs_f64();
    println!(
        "{done} runs on {threads} threads in {took:.1} s, {:.0} virtual s ({:.0} per second): {} failed",
        seconds(virtual_millis),
        seconds(virtual_millis) / took,
        failed.len(),
    );
    for (scenario, sums) in tallies.iter().filter(|(_, sums)| !sums.is_empty()) {
        let sums: Vec<String> =
            sums.iter().map(|(what, count)| format!("{count} {what}")).collect();
        println!("  {scenario}: {}", sums.join(", "));
    }
    let is_covered = show_steps(&steps) || !arguments.every_step;
    if !is_covered {
        println!("FAILED: a step above was never interrupted; run more seeds");
    }
    for line in &failed {
        println!("  replay: {line}");
    }
    if failed.is_empty() && is_covered { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints how often each background job step was reached, and how often a crash followed it.
/// Returns whether every step was interrupted at least once.
fn show_steps(steps: &Steps) -> bool {
    println!("  {:<16} {:<26} {:>9} {:>11}", "background job", "step", "done", "interrupted");
    let mut is_covered = true;
    for step in Step::ALL {
        let count = steps.get(&step).copied().unwrap_or_default();
        let (job, what) = (step.job(), step.as_str());
        println!("  {job:<16} {what:<26} {:>9} {:>11}", count.reached, count.interrupted);
        is_covered &= count.interrupted > 0;
    }
    is_covered
}

fn seconds(millis: u64) -> f64 {
    Duration::from_millis(millis).as_secs_f64()
}

fn run_job(job: &Job, arguments: &Arguments) -> (Result<RunReport, String>, Steps) {
    let Job { scenario, options, overlay } = job;
    let mut steps = Steps::new();
    let inspect = |world: &World| steps = world.steps();
    let (lines, show) = (arguments.trace, |line: String| println!("{line}"));
    let run = || match overlay {
        true => scenario.run_on_overlay(*options, lines, show, inspect),
        false => scenario.run_with_inspection(*options, lines, show, inspect),
    };
    let report = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(report) => report.map_err(|failure| failure.to_string()),
        Err(_) => Err("the scenario itself panicked; the message is above".to_owned()),
    };
    (report, steps)
}
