//! The program behind `cargo xtask drill`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    io::{self, Write as _},
    num::NonZeroUsize,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::{
    Parser, ValueEnum as _,
    builder::{EnumValueParser, PossibleValue, TypedValueParser},
};
use drill::{
    Action, Coverage, Finding, KNOWN, Lacks, Programs, RunReport, Runner, Schedule, Violation,
};
use futures_util::future::select_all;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// Further signals are ignored for this long, because `timeout` and some shells send two.
const CLEANS_UP_WITHIN: Duration = Duration::from_secs(10);

/// A simulated crash never frees the node's memory, so the program replaces itself after this many runs.
const RUNS_IN_PROCESS_MAX: u64 = 25;
/// Passes the first seed, the runs, the failed runs and the elapsed seconds to the next process.
const PROGRESS: &str = "PURLIN_DRILL_PROGRESS";

/// Prints a line. A reader that has left, as `head` does, must not stop a run before it has cleaned up.
macro_rules! say {
    ($($text:tt)*) => { drop(writeln!(io::stdout(), $($text)*)) };
}

/// As [`say`], but to standard error. The terminal may have closed.
macro_rules! warn {
    ($($text:tt)*) => { drop(writeln!(io::stderr(), "drill: {}", format_args!($($text)*))) };
}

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
  cargo xtask drill --earlier c15a5afb             also upgrade from that commit, and go back to it

A finding that docs/known-faults.md explains is only counted. Any other finding prints a replay command.
The exit code is 1 after such a finding, and 2 if the drill could not run or was interrupted.
RUST_LOG selects the log lines of the nodes.
For many seeds, add --release. Its build is slow.")]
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
    #[arg(value_parser = Trimmed)]
    actions: Vec<Action>,
    /// Run these steps instead of drawn ones, such as '0:backup:1 500:restore:7'. Each has the milliseconds
    /// since the step before it began, its action, and a seed for its own choices, such as the node. A fault
    /// also waits for the end of the last fault. `none` runs only the load
    #[arg(long, value_name = "STEPS", conflicts_with = "actions")]
    schedule: Option<Schedule>,
    /// Also draw `upgrade` and `downgrade`, between this checkout and a commit, branch or tag. The first
    /// use builds the shop with that Purlin
    #[arg(
        long,
        value_name = "REVISION",
        conflicts_with = "simulate",
        requires = "earlier_program"
    )]
    earlier: Option<String>,
    /// The shop that xtask has built for --earlier
    #[arg(long, hide = true)]
    earlier_program: Option<PathBuf>,
    /// A control: read keys with `read=stale`. A run with a partition should then fail
    #[arg(long)]
    stale_reads: bool,
    /// A control: nodes are ready before they have regained their votes. `replace-all-disks` should then fail
    #[arg(long, requires = "simulate")]
    ready_early: bool,
    /// A control: a backup reads each Raft group at a moment of its own. `restore` should then fail
    #[arg(long, requires = "simulate", conflicts_with = "ready_early")]
    independent_cuts: bool,
    /// Let the known faults fail a run too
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

/// Reads an action that may have spaces around it, as in `--actions 'backup, restore'`.
#[derive(Debug, Clone)]
struct Trimmed;

impl TypedValueParser for Trimmed {
    type Value = Action;

    fn parse_ref(
        &self,
        command: &clap::Command,
        option: Option<&clap::Arg>,
        text: &OsStr,
    ) -> Result<Action, clap::Error> {
        EnumValueParser::new().parse_ref(command, option, text.to_string_lossy().trim().as_ref())
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Action::value_variants().iter().filter_map(Action::to_possible_value)))
    }
}

impl Options {
    /// Whether a known fault explains `finding`, so that it does not fail the run.
    fn knows(&self, schedule: &Schedule, finding: &Finding) -> bool {
        !self.strict && KNOWN.iter().any(|known| known.explains(schedule, finding))
    }
}

/// The sums of all runs.
#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    failed: u64,
    coverage: Coverage,
    /// The runs in which a check gave no verdict.
    unchecked: u64,
    /// The number of runs with each known or new violation, and the first such seed.
    violations: BTreeMap<(&'static str, Violation), (u64, u64)>,
}

fn main() -> ExitCode {
    if let Some(code) = drill::run_if_node() {
        return code;
    }
    if std::env::args_os().nth(1).is_some_and(|command| command == "cert") {
        return purlin_cli::Program::new().run();
    }
    // All simulated nodes write to the terminal, so they are silent by default.
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
    logs.with_writer(io::stderr).init();
    match sweep(&Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            warn!("{error}");
            ExitCode::from(2)
        }
    }
}

/// Runs all seeds. Returns whether none had a new finding.
fn sweep(options: &Options) -> io::Result<bool> {
    let current = (!options.simulate).then(std::env::current_exe).transpose()?;
    let programs =
        current.map(|current| Programs { current, earlier: options.earlier_program.clone() });
    options.earlier_program.as_deref().map_or(Ok(()), check_shop)?;
    let (has_stale_reads, is_verbose) = (options.stale_reads, options.verbose);
    let (is_ready_early, is_interrupted) = (options.ready_early, watch_signals()?);
    let cuts_independently = options.independent_cuts;
    let runner = Runner {
        programs,
        has_stale_reads,
        is_ready_early,
        cuts_independently,
        is_verbose,
        is_interrupted,
    };
    let actions = choose_actions(options, &runner)?;
    let threads = match options.simulate {
        true => options.threads.map_or_else(thread::available_parallelism, Ok)?.get(),
        false => 1,
    };
    let progress = std::env::var(PROGRESS).unwrap_or_default();
    let progress = Vec::from_iter(progress.split(' ').filter_map(|it| it.parse().ok()));
    let [first, done, failed, seconds] = progress.try_into().unwrap_or_else(|_absent| {
        [options.seed.unwrap_or_else(|| purlin::core::Rng::from_os().next_u64() >> 32), 0, 0, 0]
    });
    let all = options.seeds.or_else(|| options.minutes.map(|_| u64::MAX)).unwrap_or(1);
    let count = if options.simulate { all.min(done + RUNS_IN_PROCESS_MAX) } else { all };
    let time = options.minutes.map(|it| (u64::from(it) * 60).saturating_sub(seconds));
    let time = time.map_or(Duration::MAX, Duration::from_secs);
    let totals = Mutex::new(Totals { runs: done, failed, ..Totals::default() });
    let (began, begun) = (Instant::now(), AtomicU64::new(done));
    let work = || -> io::Result<()> {
        loop {
            let number = begun.fetch_add(1, Ordering::Relaxed);
            if number >= count || began.elapsed() >= time {
                return Ok(());
            }
            let seed = first.wrapping_add(number);
            let schedule =
                options.schedule.clone().unwrap_or_else(|| Schedule::draw(seed, &actions));
            run_seed(options, &runner, (seed, &schedule), &totals)?;
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|it| it.join().expect("the drill itself does not panic"))
    })?;
    let Totals { runs, failed, coverage, unchecked, violations } = totals.into_inner();
    say!("\n{coverage}\n");
    for ((label, violation), (count, seed)) in violations {
        say!("{label} {violation}: in {count} of {} runs, first with seed {seed}", runs - done);
    }
    let lacking = if unchecked > 0 {
        format!("; {unchecked} had a check without a verdict")
    } else {
        String::new()
    };
    say!("{} passed, {failed} failed{lacking}", runs - failed);
    if runs < all && began.elapsed() < time {
        let progress = format!("{first} {runs} {failed} {}", seconds + began.elapsed().as_secs());
        let mut next = Command::new(std::env::current_exe()?);
        return Err(next.args(std::env::args_os().skip(1)).env(PROGRESS, progress).exec());
    }
    Ok(failed == 0)
}

/// Fails unless `program` is a build of the shop. Its failure to start would otherwise count as an outage.
fn check_shop(program: &Path) -> io::Result<()> {
    let why = match Command::new(program).args(["node", "--help"]).output() {
        Ok(help) if String::from_utf8_lossy(&help.stdout).contains("--release") => return Ok(()),
        Ok(_) => "it is not a build of the shop".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("cannot use {}: {why}", program.display())))
}

/// Returns a flag that SIGINT, SIGTERM or SIGHUP sets. Another signal after [`CLEANS_UP_WITHIN`] ends
/// the process.
fn watch_signals() -> io::Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
    kinds.extend((!ignores_hangup()).then(SignalKind::hangup));
    let listen = |kind| runtime.block_on(async { signal(kind) });
    let mut signals = kinds.into_iter().map(listen).collect::<io::Result<Vec<_>>>()?;
    let flag = Arc::new(AtomicBool::new(false));
    let is_interrupted = Arc::clone(&flag);
    thread::spawn(move || {
        let mut next =
            || _ = runtime.block_on(select_all(signals.iter_mut().map(|it| Box::pin(it.recv()))));
        next();
        flag.store(true, Ordering::Relaxed);
        warn!("cleaning up");
        let began = Instant::now();
        while began.elapsed() < CLEANS_UP_WITHIN {
            next();
        }
        warn!("the clean-up has not finished; docs/drill.md says what may remain");
        #[expect(clippy::exit, reason = "the other threads hang")]
        std::process::exit(2);
    });
    Ok(is_interrupted)
}

/// Whether `nohup` has started this process. A handler would undo that.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|it| u64::from_str_radix(it.trim(), 16).ok()).is_some_and(|it| it & 1 == 1)
}

/// Returns the actions to draw from. Fails if the user has asked for one that cannot run.
fn choose_actions(options: &Options, runner: &Runner) -> io::Result<Vec<Action>> {
    let lacks = if options.simulate { Lacks::default() } else { Lacks::find() };
    let mut named = options.actions.clone();
    named.extend(options.schedule.iter().flat_map(Schedule::actions));
    for action in &named {
        if let Some(why) = runner.obstacle(*action, &lacks) {
            return Err(io::Error::other(format!("cannot run {action}: {why}")));
        }
    }
    let mut actions = Action::value_variants().to_vec();
    actions.retain(|it| named.is_empty() || named.contains(it));
    actions.retain(|it| runner.obstacle(*it, &Lacks::default()).is_none());
    actions.retain(|action| {
        let obstacle = runner.obstacle(*action, &lacks);
        obstacle.inspect(|why| say!("NOT CHECKED: {action}: {why}")).is_none()
    });
    Ok(actions)
}

fn run_seed(
    options: &Options,
    runner: &Runner,
    (seed, schedule): (u64, &Schedule),
    totals: &Mutex<Totals>,
) -> io::Result<()> {
    if !options.simulate {
        say!("seed {seed} begins, and takes a minute or more");
    }
    let began = Instant::now();
    let RunReport { findings, coverage, unchecked, kept, .. } =
        runner.run(seed, schedule).map_err(|it| io::Error::other(format!("seed {seed}: {it}")))?;
    let is_known = |it: &Finding| options.knows(schedule, it);
    let mut text = format!("seed {seed}, {:.0?}: {schedule}", began.elapsed());
    let fault = |finding| KNOWN.iter().find(|known| known.explains(schedule, finding));
    let label = |finding| if fault(finding).is_some() { "known" } else { "NEW" };
    for finding in &findings {
        text += &format!("\n  {} {}: {}", label(finding), finding.violation, finding.evidence);
        text.extend(
            fault(finding).map(|known| format!("\n    see docs/known-faults.md: {}", known.fault)),
        );
    }
    text.extend(unchecked.iter().map(|it| format!("\n  NOT CHECKED: {it}")));
    text.extend(kept.map(|it| format!("\n  the logs of the nodes are in {}/n*/log", it.display())));
    say!("{text}");
    let new = findings.iter().find(|it| !is_known(it));
    if let Some(finding) = new {
        print_replay(options, runner, (seed, schedule.clone()), finding.violation);
    }
    let mut totals = totals.lock();
    (totals.runs, totals.failed) = (totals.runs + 1, totals.failed + u64::from(new.is_some()));
    totals.coverage.merge(&coverage);
    totals.unchecked += u64::from(!unchecked.is_empty());
    for kind in BTreeSet::from_iter(findings.iter().map(|it| (label(it), it.violation))) {
        let (count, first) = totals.violations.entry(kind).or_insert((0, seed));
        (*count, *first) = (*count + 1, seed.min(*first));
    }
    Ok(())
}

/// Prints the command that repeats a finding. Only a simulated run repeats exactly, so only that is shortened.
fn print_replay(
    options: &Options,
    runner: &Runner,
    (seed, mut schedule): (u64, Schedule),
    violation: Violation,
) {
    if options.simulate && !options.no_shorten && options.schedule.is_none() {
        say!("seed {seed}: shortening the schedule");
        let is_new = |shorter: &Schedule, it: &Finding| {
            it.violation == violation && !options.knows(shorter, it)
        };
        let quiet = Runner { is_verbose: false, ..runner.clone() };
        schedule = schedule.shorten(|shorter| {
            quiet
                .run(seed, shorter)
                .is_ok_and(|run| run.findings.iter().any(|it| is_new(shorter, it)))
        });
    }
    let flags = [
        (" --simulate", options.simulate),
        (" --stale-reads", options.stale_reads),
        (" --ready-early", options.ready_early),
        (" --strict", options.strict),
    ];
    let mut flags =
        String::from_iter(flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| *flag));
    flags.extend(options.earlier.iter().map(|revision| format!(" --earlier '{revision}'")));
    say!(
        "seed {seed}: replay with: cargo xtask drill{flags} --verbose --seed {seed} --schedule '{schedule}'"
    );
}
