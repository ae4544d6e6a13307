//! `cargo xtask test`: runs every check.
//!
//! The steps run in three stages. Each stage has a foreground and a background list of steps, which
//! run at the same time: downloads overlap with the build, and lints use the processor time that
//! waiting tests leave.

use std::ffi::OsString;
use std::process::Command;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::{docs, features, layers, needs, sim, test_binaries, tools, unused};

/// The steps to run.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Runs only this step; may be given several times.
    #[arg(long = "only", value_name = "STEP", value_parser = step_names())]
    only: Vec<String>,
    /// Fails on the first failure of a test, instead of repeating it to see whether it is flaky.
    #[arg(long)]
    strict: bool,
}

/// A step of the suite: its command-line name, description and function.
struct Step {
    name: &'static str,
    does: &'static str,
    run: fn(&Checkout, &Suite) -> Result<(), Failure>,
}

/// Two lists of steps that run at the same time, each in order.
struct Stage {
    foreground: &'static [Step],
    background: &'static [Step],
}

const STAGES: &[Stage] = &[
    Stage {
        foreground: &[
            Step { name: "fmt", does: "formatting", run: fmt },
            Step { name: "layers", does: "dependencies of crates", run: |it, _| layers::run(it) },
            Step { name: "unused", does: "unused dependencies", run: |it, _| unused::run(it) },
            Step {
                name: "docs-check",
                does: "links, paths and generated pages",
                run: |it, _| docs::run(it),
            },
        ],
        background: &[],
    },
    Stage {
        foreground: &[Step { name: "build", does: "binaries and tests", run: build }],
        background: &[
            Step { name: "packages", does: "the programs that the tests run", run: packages },
            Step { name: "deny", does: "licences, bans, sources, advisories", run: deny },
            Step { name: "package", does: "every published crate can be packaged", run: package },
        ],
    },
    Stage {
        foreground: &[
            Step { name: "tests", does: "all tests and examples", run: tests },
            Step {
                name: "sim",
                does: "previously failing seeds, fixed seeds and one new seed per scenario",
                run: |it, _| sim::budget(it),
            },
            Step { name: "doc-tests", does: "code in doc comments and README.md", run: doc_tests },
            Step { name: "dist", does: "packages, unit file and Dockerfile", run: dist },
        ],
        background: &[
            Step { name: "clippy", does: "lints, warnings are errors", run: clippy },
            Step { name: "rustdoc", does: "doc comments and their links", run: rustdoc },
            Step {
                name: "features",
                does: "each feature of purlin alone, and its number of crates",
                run: |it, _| features::run(it),
            },
        ],
    },
];

/// Pairs of a step and an earlier step whose result it uses.
const PREREQUISITES: &[(&str, &str)] =
    &[("tests", "build"), ("tests", "packages"), ("sim", "build"), ("dist", "build")];

/// The state of one run.
#[derive(Debug, Default)]
struct Suite {
    /// Whether a flaky test fails the suite.
    is_strict: bool,
    log: Mutex<Log>,
}

/// The results of the steps so far.
#[derive(Debug, Default)]
struct Log {
    /// The test programs that were built and have not run yet.
    programs: Vec<test_binaries::Program>,
    /// The variables to set for the tests.
    environment: Vec<(&'static str, OsString)>,
    /// Things that were not checked, each with its reason.
    skipped: Vec<String>,
    /// The tests that failed once and passed every repetition.
    flaky: Vec<String>,
    /// The duration and name of each test that ran.
    test_times: Vec<(Duration, String)>,
    /// The duration and name of each step that ran.
    step_times: Vec<(Duration, &'static str)>,
    failures: Vec<String>,
}

impl Options {
    fn includes(&self, step: &str) -> bool {
        let selects = |only: &str| only == step || PREREQUISITES.contains(&(only, step));
        self.only.is_empty() || self.only.iter().any(|only| selects(only))
    }
}

impl Suite {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no step panics")
    }

    /// Prints a skipped check and records it for the summary.
    fn skip(&self, message: String) {
        println!("NOT CHECKED: {message}");
        self.log().skipped.push(message);
    }

    /// Runs the chosen steps in order, until any step of the suite has failed.
    fn run_steps(&self, checkout: &Checkout, options: &Options, steps: &[Step]) {
        for step in steps.iter().filter(|step| options.includes(step.name)) {
            if !self.log().failures.is_empty() {
                return;
            }
            println!("\n==> {}: {}", step.name, step.does);
            let started = Instant::now();
            let outcome = (step.run)(checkout, self);
            self.log().step_times.push((started.elapsed(), step.name));
            if let Err(Failure(why)) = outcome {
                println!("\n==> {} FAILED", step.name);
                self.log().failures.push(format!("step `{}` failed: {why}", step.name));
            }
        }
    }
}

fn step_names() -> Vec<&'static str> {
    let steps = STAGES.iter().flat_map(|stage| stage.foreground.iter().chain(stage.background));
    steps.map(|step| step.name).collect()
}

/// Runs the chosen steps. After a failure, running steps finish and no other starts.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let suite = Suite { is_strict: options.strict, ..Suite::default() };
    let started = Instant::now();
    for stage in STAGES {
        let is_shared = stage.foreground.iter().any(|step| options.includes(step.name));
        let background = if is_shared { checkout.in_background() } else { checkout.clone() };
        thread::scope(|scope| {
            scope.spawn(|| suite.run_steps(&background, options, stage.background));
            suite.run_steps(checkout, options, stage.foreground);
        });
    }
    let mut log = suite.log();
    summarize(&mut log, started.elapsed());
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
        println!("NOT CHECKED: {message}");
    }
}

fn packages(checkout: &Checkout, suite: &Suite) -> Result<(), Failure> {
    let installed = needs::install(checkout);
    for message in installed.skipped {
        suite.skip(message);
    }
    suite.log().environment = installed.environment;
    Ok(())
}

fn build(checkout: &Checkout, suite: &Suite) -> Result<(), Failure> {
    let programs = test_binaries::build(checkout)?;
    suite.log().programs = programs;
    Ok(())
}

fn fmt(checkout: &Checkout, _: &Suite) -> Result<(), Failure> {
    execute(checkout.cargo().args(["fmt", "--all", "--check"]))
}

fn clippy(checkout: &Checkout, _: &Suite) -> Result<(), Failure> {
    execute(checkout.cargo().args([
        "clippy",
        "--workspace",
        "--all-features",
        "--all-targets",
        "--locked",
        "--",
        "-D",
        "warnings",
    ]))
}

fn rustdoc(checkout: &Checkout, _: &Suite) -> Result<(), Failure> {
    // `--lib`: the binary and the library are both named purlin, so their pages would collide.
    execute(
        checkout
            .cargo()
            .args([
                "doc",
                "--workspace",
                "--all-features",
                "--no-deps",
                "--lib",
                "--locked",
                "--keep-going",
            ])
            // Module docs link to private modules. In the public docs these links become plain
            // text.
            .env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private_intra_doc_links"),
    )
}

fn package(checkout: &Checkout, _: &Suite) -> Result<(), Failure> {
    let mut command = checkout.cargo();
    // Verifying would compile the workspace a second time.
    command.args([
        "package",
        "--quiet",
        "--workspace",
        "--exclude=bench",
        "--allow-dirty",
        "--no-verify",
    ]);
    execute(&mut command)
}

fn deny(checkout: &Checkout, suite: &Suite) -> Result<(), Failure> {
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
            suite.skip(format!(
                "security advisories: the RustSec database cannot be fetched here ({why})"
            ));
            Ok(())
        }
    }
}

fn tests(_: &Checkout, suite: &Suite) -> Result<(), Failure> {
    let programs = std::mem::take(&mut suite.log().programs);
    let mut environment = suite.log().environment.clone();
    // A commit must get the same verdict every time. Plain `cargo test` draws new cases.
    environment.push(("PROPTEST_RNG_SEED", "1".into()));
    let mut times = Vec::new();
    let flaky = test_binaries::run(programs, &environment, &mut times, suite.is_strict);
    suite.log().test_times = times;
    suite.log().flaky = flaky?;
    Ok(())
}

fn dist(checkout: &Checkout, suite: &Suite) -> Result<(), Failure> {
    crate::dist::check_debug_build(checkout, &mut |why| suite.skip(why))
}

fn doc_tests(checkout: &Checkout, _: &Suite) -> Result<(), Failure> {
    execute(checkout.cargo_test().args(["--no-fail-fast", "--doc"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps_of(only: &str) -> Vec<&'static str> {
        let options = Options { only: vec![only.to_owned()], strict: false };
        step_names().into_iter().filter(|step| options.includes(step)).collect()
    }

    #[test]
    fn a_chosen_step_runs_with_its_prerequisites() {
        assert_eq!(steps_of("tests"), ["build", "packages", "tests"]);
        assert_eq!(steps_of("clippy"), ["clippy"]);
    }
}
