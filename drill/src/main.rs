//! The program behind `cargo xtask drill`.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program reports its findings")]

use std::{
    collections::BTreeMap,
    io,
    num::NonZeroUsize,
    path::PathBuf,
    process::ExitCode,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use clap::{Parser, ValueEnum as _};
use drill::{Action, Coverage, Finding, KNOWN, Release, RunReport, Runner, Schedule, Violation};
use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;

/// Runs a shop on Purlin while an operator restarts, replaces, backs up, restores and deploys, and checks
/// that nothing is lost, skipped or repeated
#[derive(Debug, Parser)]
#[command(name = "cargo xtask drill", bin_name = "cargo xtask drill")]
#[command(after_help = "\
Examples:
  cargo xtask drill                                one run on processes, from a new seed
  cargo xtask drill --minutes 30                   run after run, for 30 minutes
  cargo xtask drill --simulate --seeds 100         100 seeds in the simulator
  cargo xtask drill --simulate --seed 7 --verbose  replay one, with each command

A finding that docs/known-faults.md explains is only counted. Any other prints a replay command, and the
exit code is 1. RUST_LOG selects the log lines of the nodes. For many seeds, add --release: its build is slow.")]
struct Options {
    /// Run the nodes in the simulator, where a seed always gives the same run
    #[arg(long)]
    simulate: bool,
    /// The first seed [default: a random one]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run this many seeds [default: one, or as many as fit into --minutes]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Begin no further run after this time
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// Draw only these actions
    #[arg(long, value_name = "ACTION,...", value_delimiter = ',', ignore_case = true)]
    actions: Vec<Action>,
    /// Run these steps instead of drawn ones, each as PAUSE_MS:ACTION:CHOICES
    #[arg(long, value_name = "STEPS", conflicts_with = "actions")]
    schedule: Option<Schedule>,
    /// Treat the known faults like new ones
    #[arg(long)]
    strict: bool,
    /// Print the whole schedule of a new finding, without the runs that would shorten it
    #[arg(long)]
    no_shorten: bool,
    /// The simulated runs at a time [default: one for each processor]
    #[arg(long, value_name = "COUNT", requires = "simulate")]
    threads: Option<NonZeroUsize>,
    /// Print each action and command as it happens
    #[arg(long)]
    verbose: bool,
}

/// The arguments with which a drill starts a node process.
#[derive(Debug, Parser)]
struct NodeOptions {
    #[arg(long)]
    config: PathBuf,
    #[arg(long, env = drill::RELEASE)]
    release: Release,
    #[arg(long, required = true)]
    stop_with_stdin: bool,
}

/// The sums of all runs.
#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    failed: u64,
    coverage: Coverage,
    /// The number of runs with each violation, and the first such seed.
    violations: BTreeMap<Violation, (u64, u64)>,
}

fn main() -> ExitCode {
    let command = std::env::args().nth(1);
    if command.as_deref() == Some("cert") {
        return purlin_cli::Program::new().run();
    }
    // A node process has its own log file. Simulated nodes would all write to the terminal.
    let level = if command.as_deref() == Some("node") { "info" } else { "off" };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(io::stderr)
        .init();
    let passed = match command.as_deref() {
        Some("node") => {
            let NodeOptions { config, release, .. } =
                NodeOptions::parse_from(std::env::args().skip(1));
            drill::run_node(&config, release).map(|()| true)
        }
        _ => sweep(&Options::parse()).map_err(Into::into),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("drill: {error}");
            ExitCode::from(2)
        }
    }
}

/// Runs all seeds. Returns whether none had a new finding.
fn sweep(options: &Options) -> io::Result<bool> {
    let binary = (!options.simulate).then(std::env::current_exe).transpose()?;
    let threads = match options.simulate {
        true => options.threads.map_or_else(thread::available_parallelism, Ok)?.get(),
        false => 1,
    };
    if !options.simulate && !drill::has_all_faults() {
        println!("NOT CHECKED: partitions and full disks need root, iproute2 and nftables");
    }
    let runner = Runner { binary, is_verbose: options.verbose };
    let first = options.seed.unwrap_or_else(|| purlin::core::Rng::from_os().next_u64() >> 32);
    let count = options.seeds.or_else(|| options.minutes.map(|_| u64::MAX)).unwrap_or(1);
    let time = options.minutes.map_or(Duration::MAX, |it| Duration::from_secs(u64::from(it) * 60));
    let (began, begun, totals) = (Instant::now(), AtomicU64::new(0), Mutex::default());
    let work = || -> io::Result<()> {
        loop {
            let number = begun.fetch_add(1, Ordering::Relaxed);
            if number >= count || began.elapsed() >= time {
                return Ok(());
            }
            run_seed(options, &runner, first.wrapping_add(number), &totals)?;
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|it| it.join().expect("the drill itself does not panic"))
    })?;
    let Totals { runs, failed, coverage, violations } = totals.into_inner();
    println!("\n{coverage}\n");
    for (violation, (count, seed)) in violations {
        println!("{violation}: in {count} of {runs} runs, first with seed {seed}");
    }
    println!("{} passed, {failed} failed", runs - failed);
    Ok(failed == 0)
}

fn run_seed(
    options: &Options,
    runner: &Runner,
    seed: u64,
    totals: &Mutex<Totals>,
) -> io::Result<()> {
    let actions =
        if options.actions.is_empty() { Action::value_variants() } else { &options.actions };
    let schedule = options.schedule.clone().unwrap_or_else(|| Schedule::draw(seed, actions));
    if !options.simulate {
        println!("seed {seed} begins, and takes a minute or more");
    }
    let began = Instant::now();
    let RunReport { findings, coverage, kept, .. } = runner.run(seed, &schedule)?;
    let is_known =
        |it: &Finding| !options.strict && KNOWN.iter().any(|known| known.explains(&schedule, it));
    let mut text = format!("seed {seed}, {:.0?}: {schedule}", began.elapsed());
    for finding in &findings {
        let label = if is_known(finding) { "known" } else { "NEW" };
        text += &format!("\n  {label} {}: {}", finding.violation, finding.evidence);
    }
    text.extend(kept.map(|it| format!("\n  the logs of the nodes are in {}/n*/log", it.display())));
    println!("{text}");
    let new = findings.iter().find(|it| !is_known(it));
    if let Some(finding) = new {
        print_replay(options, seed, schedule.clone(), finding.violation);
    }
    let mut totals = totals.lock();
    (totals.runs, totals.failed) = (totals.runs + 1, totals.failed + u64::from(new.is_some()));
    totals.coverage.merge(&coverage);
    for violation in Violation::value_variants() {
        if findings.iter().any(|it| it.violation == *violation) {
            let (count, first) = totals.violations.entry(*violation).or_insert((0, seed));
            (*count, *first) = (*count + 1, seed.min(*first));
        }
    }
    Ok(())
}

/// Prints the command that repeats a finding. Only a simulated run repeats exactly, so only that is shortened.
fn print_replay(options: &Options, seed: u64, mut schedule: Schedule, violation: Violation) {
    if options.simulate && !options.no_shorten && options.schedule.is_none() {
        println!("seed {seed}: shortening the schedule");
        let has_it = |report: RunReport| report.findings.iter().any(|it| it.violation == violation);
        schedule =
            schedule.shorten(|shorter| Runner::default().run(seed, shorter).is_ok_and(has_it));
    }
    let site = if options.simulate { " --simulate" } else { "" };
    println!("  replay: cargo xtask drill{site} --verbose --seed {seed} --schedule '{schedule}'");
}
