//! `cargo xtask sim`: runs simulation scenarios with one seed or many.
//!
//! The `purlin-sim` binary does the work. This module builds it, in release mode if the run is long
//! enough to justify that, and passes it the file of previously failing seeds.

use clap::Args;

use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::test_binaries::run_command;

/// The number of seeds from which a release build saves time overall.
const RELEASE_FROM: u64 = 200;
/// The number of seeds per scenario in `cargo xtask test`, besides one fresh seed and the
/// previously failing seeds. The step's budget is three minutes on two cores.
const SEEDS_IN_TESTS: u64 = 1;
/// The simulator binary. Cargo puts it in the same directory as xtask.
const PROGRAM: &str = "purlin-sim";
/// The file of previously failing seeds.
const OFFENDERS: &str = "sim/seeds.toml";

/// The scenarios and seeds to run.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The scenario to run. Default: all.
    #[arg(long)]
    scenario: Option<String>,
    /// Replays this seed.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Runs this many seeds per scenario. Without `--scenario`, previously failing seeds run first.
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed of the range.
    #[arg(long)]
    from: Option<u64>,
    /// The number of steps before all faults are healed. Each scenario has its own default.
    #[arg(long)]
    steps: Option<u32>,
    /// Prints this many lines from the end of the trace.
    #[arg(long, requires = "seed")]
    trace: Option<usize>,
    /// The number of simulations to run in parallel. Default: one per processor.
    #[arg(long)]
    threads: Option<usize>,
    /// Switches on a deliberate bug, so that the scenario must fail. For `work` and
    /// `work-embedded`: claim-without-fence, slot-released-twice or acknowledge-before-store
    /// (embedded only). For `events`: acknowledge-before-flush, checkpoint-before-write or
    /// condition-ignored. For `tables`: range-not-validated. For `pipelines`:
    /// acknowledge-before-sink. For `shards`: moved-replica-serves-reads or copy-without-freeze.
    /// For `cells`: failover-without-waiting or handover-without-draining.
    #[arg(long, value_name = "BUG", requires = "scenario")]
    sabotage: Option<String>,
    /// Switches the overlay on at any cluster size: few neighbours, and connections that close
    /// after 1 s without a message.
    #[arg(long)]
    overlay: bool,
    /// Lists the scenarios.
    #[arg(long)]
    list: bool,
    /// Builds in release mode even for a few seeds.
    #[arg(long)]
    release: bool,
}

impl Options {
    /// Converts the given options to the simulator's arguments.
    fn arguments(&self) -> Vec<String> {
        let Self { scenario, seed, seeds, from, steps, trace, threads, sabotage, .. } = self;
        let text = |number: Option<u64>| number.map(|number| number.to_string());
        let given = [
            ("--scenario", scenario.clone()),
            ("--sabotage", sabotage.clone()),
            ("--seed", text(*seed)),
            ("--seeds", text(*seeds)),
            ("--from", text(*from)),
            ("--steps", steps.map(|steps| steps.to_string())),
            ("--trace", trace.map(|lines| lines.to_string())),
            ("--threads", threads.map(|threads| threads.to_string())),
        ];
        let given = given.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?]));
        let mut arguments: Vec<String> = given.flatten().collect();
        let switches = [("--overlay", self.overlay), ("--list", self.list)];
        arguments.extend(switches.iter().filter(|(_, on)| *on).map(|(name, _)| (*name).to_owned()));
        arguments
    }
}

fn run_seeds(checkout: &Checkout, release: bool, arguments: &[String]) -> Result<(), Failure> {
    let mut command = checkout.cargo();
    command.args(["run", "--quiet", "--locked", "--package", PROGRAM, "--bin", PROGRAM]);
    if release {
        command.arg("--release");
    }
    execute(command.arg("--").args(arguments))
}

/// Runs the simulator with the given options.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let release = options.release || options.seeds.is_some_and(|seeds| seeds >= RELEASE_FROM);
    let mut arguments = options.arguments();
    // Previously failing seeds are skipped for a replay or a sweep of one scenario.
    if options.seeds.is_some() && options.scenario.is_none() {
        arguments.extend(["--offenders".to_owned(), OFFENDERS.to_owned()]);
    }
    run_seeds(checkout, release, &arguments)
}

/// Runs one seed of each of `scenarios`, with the binary of the suite's step `build`.
pub(crate) fn once<'a>(
    checkout: &Checkout,
    scenarios: impl IntoIterator<Item = &'a String>,
) -> Result<(), Failure> {
    let run = |name: &String| {
        run_command(name, built(checkout)?.args(["--scenario", name, "--seeds", "1"]))
    };
    scenarios.into_iter().try_for_each(run)
}

fn built(checkout: &Checkout) -> Result<std::process::Command, Failure> {
    let xtask = std::env::current_exe().map_err(Failure::new)?;
    // Simulations use virtual time, so they can take what the suite's other steps leave.
    let mut command = std::process::Command::new("nice");
    command.args(["-n", "19"]).arg(xtask.with_file_name(PROGRAM)).current_dir(&checkout.root);
    Ok(command)
}

/// Runs the simulations of `cargo xtask test`: the previously failing seeds, the fixed seeds, and
/// one seed derived from the commit.
///
/// Needs the binary of the suite's step `build`. `cargo run --package` would select different
/// features for the dependencies and rebuild them all.
pub(crate) fn budget(checkout: &Checkout) -> Result<(), Failure> {
    let commit = capture(
        std::process::Command::new("git").current_dir(&checkout.root).args(["rev-parse", "HEAD"]),
    );
    let fresh = commit.map_or_else(|_| "no commit".to_owned(), |hash| hash.trim().to_owned());
    let seeds = SEEDS_IN_TESTS.to_string();
    let mut command = built(checkout)?;
    command.args(["--offenders", OFFENDERS, "--seeds", &seeds, "--every-step"]);
    run_command("simulations", command.args(["--fresh", &fresh]))
}
