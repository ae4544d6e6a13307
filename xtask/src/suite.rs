//! `cargo xtask test` and `cargo xtask release-check`: run the checks.
//!
//! The steps run in three stages. Each stage has a foreground and a background list of steps, which
//! run at the same time: downloads overlap with the build, and lints use the processor time that
//! waiting tests leave.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::Command;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use crate::changed::{self, Selection};
use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::flaky::Policy;
use crate::passes::{self, Passes};
use crate::{
    crates, docs, features, layers, lints, needs, packages, signatures, sim, test_binaries, tools,
    unused,
};

/// The steps to run.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Runs only this step; may be given several times.
    #[arg(long = "only", value_name = "STEP", value_parser = step_names())]
    only: Vec<String>,
    /// Fails on the first failure of a test, instead of repeating it to see whether it is flaky.
    #[arg(long)]
    strict: bool,
    /// Runs only what the changes since this branch left BASE can affect, committed or not.
    #[arg(long, value_name = "BASE", num_args = 0..=1, default_missing_value = "main")]
    #[arg(conflicts_with = "only")]
    changed: Option<String>,
    /// Continues after a failure with the steps that do not need the failed one.
    #[arg(long)]
    keep_going: bool,
    /// Fails if this machine cannot run a check, instead of printing NOT CHECKED.
    #[arg(long)]
    complete: bool,
    /// Exempts the check of this name from --complete; may be given several times.
    #[arg(long, value_name = "NAME", requires = "complete")]
    allow_unchecked: Vec<String>,
}

/// When the checks of [`passes::SLOW`] run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlowChecks {
    /// If their inputs differ from those of their recorded pass, or `--only` names them.
    IfChanged,
    Always,
}

/// A step of the suite: its command-line name, description and function.
struct Step {
    name: &'static str,
    does: &'static str,
    run: fn(&Checkout, &Suite<'_>) -> Result<(), Failure>,
}

/// Two lists of steps that run at the same time, each in order.
struct Stage {
    foreground: &'static [Step],
    background: &'static [Step],
}

const STAGES: &[Stage] = &[
    Stage {
        foreground: &[
            Step { name: "fmt", does: "formatting", run: |it, _| lints::fmt(it) },
            Step { name: "layers", does: "dependencies of crates", run: |it, _| layers::run(it) },
            Step { name: "unused", does: "unused dependencies", run: |it, _| unused::run(it) },
            Step {
                name: "repeats",
                does: "every test program says which tests may be repeated",
                run: |it, _| Policy::read(it).map(drop),
            },
            Step {
                name: "docs-check",
                does: "links, paths and generated pages",
                run: |it, _| docs::run(it),
            },
        ],
        background: &[],
    },
    Stage {
        foreground: &[
            Step { name: "build", does: "binaries and tests", run: build },
            Step {
                name: "clippy",
                does: "the lints of that build, warnings are errors",
                run: clippy,
            },
        ],
        background: &[
            Step { name: "packages", does: "the programs that the tests run", run: packages },
            Step { name: "deny", does: "licences, bans, sources, advisories", run: deny },
            Step { name: "scripts", does: "lints of JavaScript, Python and Go", run: scripts },
        ],
    },
    Stage {
        foreground: &[
            Step { name: "drill", does: "the drill's tests", run: drill },
            Step { name: "tests", does: "all other tests and examples", run: tests },
            Step {
                name: "sim",
                does: "previously failing seeds, fixed seeds and one new seed per scenario",
                run: simulate,
            },
            Step { name: "doc-tests", does: "code in doc comments and README.md", run: doc_tests },
            Step { name: "dist", does: "packages, unit file and Dockerfile", run: dist },
            Step {
                name: "projects",
                does: "two projects of `purlin new`",
                run: |it, _| crate::projects::check_two(it),
            },
        ],
        // The feature matrix keeps only one processor busy, so it runs beside tests and simulations.
        background: &[
            Step {
                name: "features",
                does: "the smallest selections of features, and their numbers of crates",
                run: |it, _| features::smallest(it),
            },
            Step {
                name: "all-features",
                does: "each feature of purlin alone",
                run: |it, _| features::each(it),
            },
            Step {
                name: "rustdoc",
                does: "doc comments and their links",
                run: |it, _| lints::rustdoc(it),
            },
            Step { name: "signatures", does: "released public items", run: released_signatures },
            Step {
                name: "package",
                does: "the crates and the example capability compile from the packages",
                run: |it, _| crates::compile(it),
            },
            Step {
                name: "baselines",
                does: "format and lints of the stand-alone packages in bench",
                run: |it, _| lints::baselines(it),
            },
        ],
    },
];

/// The steps that select all features, and so compile librdkafka.
const COMPILE_KAFKA: &[&str] = &["build", "doc-tests", "package", "rustdoc"];

/// Pairs of a step and an earlier step whose result it uses.
const PREREQUISITES: &[(&str, &str)] = &[
    ("clippy", "build"),
    ("drill", "build"),
    ("drill", "packages"),
    ("tests", "build"),
    ("tests", "packages"),
    ("sim", "build"),
    ("dist", "build"),
    ("projects", "build"),
    ("signatures", "rustdoc"),
];

/// The state of one run.
#[derive(Debug)]
struct Suite<'a> {
    options: &'a Options,
    /// What `--changed` has selected, unless that is everything.
    selection: Option<Selection>,
    /// The slow checks that are skipped, because they have passed with the present inputs.
    unchanged: Vec<&'static str>,
    log: Mutex<Log>,
}

/// The results of the steps so far.
#[derive(Debug, Default)]
struct Log {
    /// The test programs that were built and have not run yet.
    programs: Vec<test_binaries::Program>,
    /// The warnings of the build.
    warnings: BTreeSet<String>,
    /// The variables to set for the tests.
    environment: Vec<(&'static str, OsString)>,
    /// Whether every program that the tests need is installed.
    has_all_servers: bool,
    /// Things that were not checked, each with its reason.
    skipped: Vec<String>,
    /// The tests that failed once and passed every repetition.
    flaky: Vec<String>,
    /// The duration and name of each test that ran.
    test_times: Vec<(Duration, String)>,
    /// The duration and name of each step that ran.
    step_times: Vec<(Duration, &'static str)>,
    /// The steps and groups of tests that ran in full and passed.
    passed: Vec<&'static str>,
    failed_steps: Vec<&'static str>,
    failures: Vec<String>,
}

impl<'a> Suite<'a> {
    fn new(options: &'a Options, selection: Option<Selection>) -> Self {
        Self { options, selection, unchanged: Vec::new(), log: Mutex::default() }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no step panics")
    }

    fn includes(&self, step: &str) -> bool {
        let selects = |chosen: &str| chosen == step || PREREQUISITES.contains(&(chosen, step));
        match &self.selection {
            Some(selection) => selection.steps.iter().copied().any(selects),
            None => {
                self.options.only.is_empty() || self.options.only.iter().any(|only| selects(only))
            }
        }
    }

    /// Leaves out each slow check that `has_passed`, unless `--only` names it.
    fn leave_out(&mut self, has_passed: impl Fn(&str) -> bool) {
        let would_run = |check: &&str| match step_names().contains(check) {
            true => self.includes(check) && self.options.only.is_empty(),
            false => self.includes("tests"),
        };
        let names = passes::SLOW.iter().map(|it| it.name);
        self.unchanged = names.filter(would_run).filter(|check| has_passed(check)).collect();
    }

    /// Whether the failures so far allow `step` to start.
    fn may_start(&self, step: &str) -> bool {
        let log = self.log();
        let needs = |failed: &&str| PREREQUISITES.contains(&(step, failed));
        log.failures.is_empty() || (self.options.keep_going && !log.failed_steps.iter().any(needs))
    }

    /// Prints a check that cannot run, and records it for the summary or as a failure.
    fn skip(&self, name: &str, why: &str) {
        let message = format!("NOT CHECKED [{name}]: {why}");
        println!("{message}");
        if self.options.complete && !self.options.allow_unchecked.iter().any(|it| it == name) {
            self.log()
                .failures
                .push(format!("{message}; only --allow-unchecked {name} allows that"));
        }
        self.log().skipped.push(message);
    }

    /// Runs the chosen steps in order, as far as failures allow.
    fn run_steps(&self, checkout: &Checkout, steps: &[Step]) {
        for step in steps.iter().filter(|it| self.includes(it.name) && self.may_start(it.name)) {
            if self.unchanged.contains(&step.name) {
                continue;
            }
            println!("\n==> {}: {}", step.name, step.does);
            let (started, unchecked) = (Instant::now(), self.log().skipped.len());
            let outcome = (step.run)(checkout, self);
            let mut log = self.log();
            log.step_times.push((started.elapsed(), step.name));
            if outcome.is_ok() && log.skipped.len() == unchecked {
                log.passed.push(step.name);
            }
            if let Err(Failure(why)) = outcome {
                println!("\n==> {} FAILED", step.name);
                log.failed_steps.push(step.name);
                log.failures.push(format!("step `{}` failed: {why}", step.name));
            }
        }
    }
}

fn step_names() -> Vec<&'static str> {
    let steps = STAGES.iter().flat_map(|stage| stage.foreground.iter().chain(stage.background));
    steps.map(|step| step.name).collect()
}

/// Runs the chosen steps. After a failure, running steps finish, and others start only with
/// `--keep-going`.
pub(crate) fn run(checkout: &Checkout, options: &Options, slow: SlowChecks) -> Result<(), Failure> {
    let selection = options.changed.as_ref().map(|base| changed::since(checkout, base));
    let mut suite = Suite::new(options, selection.transpose()?.flatten());
    let passes = Passes::read(checkout);
    if slow == SlowChecks::IfChanged {
        suite.leave_out(|check| passes.has_passed(check));
    }
    let started = Instant::now();
    if COMPILE_KAFKA.iter().any(|step| suite.includes(step)) {
        packages::install_for_build(&[packages::FOR_KAFKA, packages::OPENSSL].concat());
    }
    let checkout = &checkout.with_system_openssl();
    for stage in STAGES {
        let is_shared = stage.foreground.iter().any(|step| suite.includes(step.name));
        let background = if is_shared { checkout.in_background() } else { checkout.clone() };
        thread::scope(|scope| {
            scope.spawn(|| suite.run_steps(&background, stage.background));
            suite.run_steps(checkout, stage.foreground);
        });
    }
    let mut log = suite.log();
    summarize(&mut log, started.elapsed());
    for check in &suite.unchanged {
        println!(
            "SKIPPED [{check}]: it has passed with these inputs; `cargo xtask release-check` runs it"
        );
    }
    if passes.record(checkout, &log.passed)? {
        println!(
            "{} has new passes: commit it, so that other clones skip these checks",
            passes::RECORD
        );
    }
    if log.failures.is_empty() { Ok(()) } else { Err(Failure(log.failures.join("\n"))) }
}

fn summarize(log: &mut Log, total: Duration) {
    if !log.test_times.is_empty() {
        println!("\n==> the slowest of {} tests", log.test_times.len());
    }
    log.test_times.sort();
    for (time, name) in log.test_times.iter().rev().take(10) {
        println!("{:>8.1} s  {name}", time.as_secs_f64());
    }
    println!("\n==> time per step, slowest first (steps overlap)");
    log.step_times.sort();
    for (time, name) in log.step_times.iter().rev() {
        println!("{name:>12} {:>8.1} s", time.as_secs_f64());
    }
    println!("{:>12} {:>8.1} s", "total", total.as_secs_f64());
    for test in &log.flaky {
        println!("FLAKY: {test} failed (see above), then passed {} times", crate::flaky::REPEATS);
    }
    for message in &log.skipped {
        println!("{message}");
    }
}

fn packages(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    let installed = needs::install(checkout, &suite.unchanged);
    suite.log().has_all_servers = installed.skipped.is_empty();
    for (name, why) in installed.skipped {
        suite.skip(&name, &why);
    }
    suite.log().environment = installed.environment;
    Ok(())
}

fn build(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    let test_binaries::Built { mut programs, warnings } =
        test_binaries::build(checkout, suite.selection.as_ref())?;
    let unchanged = passes::SLOW.iter().filter(|it| suite.unchanged.contains(&it.name));
    let skipped: Vec<_> = unchanged.flat_map(|it| it.tests).copied().collect();
    programs.iter_mut().for_each(|program| program.skip(&skipped));
    suite.log().programs = programs;
    suite.log().warnings = warnings;
    Ok(())
}

fn clippy(_: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    let warnings = std::mem::take(&mut suite.log().warnings);
    warnings.iter().for_each(|warning| print!("{warning}"));
    match warnings.len() {
        0 => Ok(()),
        count => Err(Failure(format!("warnings: {count}"))),
    }
}

fn scripts(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    match tools::for_scripts(checkout) {
        Ok(programs) => lints::scripts(checkout, &programs),
        Err(Failure(why)) => {
            suite.skip("scripts", &why);
            Ok(())
        }
    }
}

fn released_signatures(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    match signatures::unsupported(checkout) {
        Some(why) => suite.skip("signatures", &why),
        None => signatures::check(checkout)?,
    }
    Ok(())
}

fn deny(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    let binary = tools::cargo_deny(checkout)?;
    let deny = || {
        let mut command = Command::new(&binary);
        command.current_dir(&checkout.root);
        command
    };
    execute(deny().args(["check", "--hide-inclusion-graph", "bans", "licenses", "sources"]))?;
    match capture(deny().args(["fetch", "db"])) {
        Ok(_) => execute(deny().args(["check", "--disable-fetch", "advisories"])),
        Err(Failure(stderr)) => {
            let why = stderr.lines().last().unwrap_or("no reason given");
            suite.skip(
                "advisories",
                &format!(
                    "security advisories: the RustSec database cannot be fetched here ({why})"
                ),
            );
            Ok(())
        }
    }
}

/// Runs the test programs of the drill, or else all others.
fn run_programs(checkout: &Checkout, suite: &Suite<'_>, of_drill: bool) -> Result<(), Failure> {
    let is_chosen = |it: &mut test_binaries::Program| (it.package == "drill") == of_drill;
    let programs = suite.log().programs.extract_if(.., is_chosen).collect();
    let mut environment = suite.log().environment.clone();
    // A commit must get the same verdict every time. Plain `cargo test` draws new cases.
    environment.push(("PROPTEST_RNG_SEED", "1".into()));
    let mut times = Vec::new();
    let policy = Policy::read(checkout)?;
    let policy = (!suite.options.strict).then_some(&policy);
    let flaky = test_binaries::run(programs, &environment, &mut times, policy);
    let mut log = suite.log();
    log.test_times.extend(times);
    log.flaky.extend(flaky?);
    Ok(())
}

/// The drill keeps all processors busy. As a step of its own it slows no test that has a timeout, and the
/// summary shows its time, for which the budget is three minutes.
fn drill(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    run_programs(checkout, suite, true)
}

fn tests(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    run_programs(checkout, suite, false)?;
    let mut log = suite.log();
    // A test skips if its server is missing, so only a run with all servers is a pass.
    if suite.selection.is_none() && log.has_all_servers {
        let groups = passes::SLOW.iter().map(|it| it.name);
        log.passed.extend(groups.filter(|name| !step_names().contains(name)));
    }
    Ok(())
}

fn dist(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    crate::dist::check_debug_build(checkout, &mut |name, why| suite.skip(name, &why))
}

fn doc_tests(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    let mut cargo = checkout.cargo_for_tests("test", suite.selection.as_ref().map(|it| &it.built));
    test_binaries::run_command("doc tests", cargo.args(["--no-fail-fast", "--doc"]))
}

fn simulate(checkout: &Checkout, suite: &Suite<'_>) -> Result<(), Failure> {
    match suite.selection.as_ref().and_then(|selection| selection.scenarios.as_ref()) {
        Some(scenarios) => sim::once(checkout, scenarios),
        None => sim::budget(checkout),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{Arguments, Task};

    fn options(line: &str) -> Options {
        match Arguments::parse_from(line.split_whitespace()).task {
            Task::Test(options) => options,
            other => panic!("{other:?}"),
        }
    }

    fn steps_of(line: &str) -> Vec<&'static str> {
        let options = options(line);
        step_names().into_iter().filter(|step| Suite::new(&options, None).includes(step)).collect()
    }

    fn fails_without(check: &str, options: &Options) -> bool {
        let suite = Suite::new(options, None);
        suite.skip(check, "cannot install");
        !suite.log().failures.is_empty()
    }

    #[test]
    fn a_chosen_step_runs_with_its_prerequisites() {
        assert_eq!(steps_of("xtask test --only tests"), ["build", "packages", "tests"]);
        assert_eq!(steps_of("xtask test --only clippy"), ["build", "clippy"]);
    }

    #[test]
    fn a_warning_of_the_build_fails_the_step_clippy() {
        let (options, checkout) = (options("xtask test"), Checkout::find().unwrap());
        let suite = Suite::new(&options, None);
        assert!(clippy(&checkout, &suite).is_ok());
        suite.log().warnings.insert(String::new());
        assert!(clippy(&checkout, &suite).is_err());
    }

    fn left_out(line: &str) -> Vec<&'static str> {
        let options = options(line);
        let mut suite = Suite::new(&options, None);
        suite.leave_out(|_| true);
        suite.unchanged
    }

    #[test]
    fn tests_simulations_lints_and_signatures_run_whatever_has_passed() {
        let mut steps = steps_of("xtask test");
        steps.retain(|step| left_out("xtask test").contains(step));
        assert_eq!(steps, ["dist", "projects", "features", "all-features", "package", "baselines"]);
    }

    #[test]
    fn a_slow_step_runs_if_it_is_named() {
        assert_eq!(left_out("xtask test --only package"), [""; 0]);
    }

    #[test]
    fn ci_fails_without_any_check_but_the_advisories() {
        let script = Checkout::find().unwrap().read(".ci/run").unwrap();
        let (_, line) = script.split_once("exec cargo ").unwrap();
        let options = options(&line.replace("\"$@\"", ""));
        assert!(fails_without("etcd", &options));
        assert!(!fails_without("advisories", &options));
    }

    #[test]
    fn a_missing_check_is_only_a_notice_elsewhere() {
        assert!(!fails_without("etcd", &options("xtask test --strict")));
    }

    #[test]
    fn keep_going_starts_the_steps_that_do_not_need_the_failed_one() {
        for (line, starts_rustdoc) in [("xtask test", false), ("xtask test --keep-going", true)] {
            let options = options(line);
            let suite = Suite::new(&options, None);
            let build = Step { name: "build", does: "", run: |_, _| Err(Failure::new("broken")) };
            suite.run_steps(&Checkout::find().unwrap(), &[build]);
            assert_eq!(
                (suite.may_start("tests"), suite.may_start("rustdoc")),
                (false, starts_rustdoc)
            );
        }
    }
}
