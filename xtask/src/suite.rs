//! `cargo xtask test`: runs every check, cheapest first.

use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;

use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::{docs, features, layers, namespaces, packages, sim, test_binaries, tools, unused};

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
    run: fn(&Checkout, &mut Log) -> Result<(), Failure>,
}

const STEPS: &[Step] = &[
    Step { name: "packages", does: "Debian packages for the tests", run: needed_packages },
    Step { name: "fmt", does: "formatting", run: fmt },
    Step {
        name: "layers",
        does: "dependencies between crates",
        run: |checkout, _| layers::run(checkout),
    },
    Step { name: "unused", does: "unused dependencies", run: |checkout, _| unused::run(checkout) },
    Step {
        name: "docs-check",
        does: "links, paths and generated pages",
        run: |checkout, _| docs::run(checkout),
    },
    Step { name: "clippy", does: "lints, warnings are errors", run: clippy },
    Step { name: "rustdoc", does: "doc comments and the links between them", run: rustdoc },
    Step { name: "deny", does: "licences, bans, sources, advisories", run: deny },
    Step { name: "package", does: "every published crate can be packaged", run: package },
    Step {
        name: "features",
        does: "each feature of purlin alone, and its number of crates",
        run: |checkout, _| features::run(checkout),
    },
    Step { name: "tests", does: "all tests, and every example in a test of its own", run: tests },
    Step {
        name: "sim",
        does: "previously failing seeds, fixed seeds and one new seed per scenario",
        run: |checkout, _| sim::budget(checkout),
    },
    Step { name: "doc-tests", does: "the code in doc comments and in README.md", run: doc_tests },
];

/// The state shared by the steps and the summary.
#[derive(Debug, Default)]
struct Log {
    /// Things that were not checked, each with its reason.
    skipped: Vec<String>,
    /// Whether a flaky test fails the suite.
    is_strict: bool,
    /// The tests that failed once and passed every repetition.
    flaky: Vec<String>,
    /// The duration and name of each test that ran.
    test_times: Vec<(Duration, String)>,
    /// Whether network namespaces are available. `None` until checked.
    namespaces: Option<bool>,
    /// Whether a browser is available. `None` until checked.
    browser: Option<bool>,
    /// Whether etcd and PostgreSQL are available. `None` until checked.
    services: Option<bool>,
}

impl Log {
    /// Prints a skipped check and records it for the summary.
    fn skip(&mut self, message: String) {
        println!("NOT CHECKED: {message}");
        self.skipped.push(message);
    }
}

fn step_names() -> Vec<&'static str> {
    STEPS.iter().map(|step| step.name).collect()
}

/// Runs the chosen steps in order and stops at the first that fails.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let chosen =
        |step: &&Step| options.only.is_empty() || options.only.iter().any(|o| o == step.name);
    let mut log = Log { is_strict: options.strict, ..Log::default() };
    let mut taken: Vec<(&str, Duration)> = Vec::new();
    let mut failed = None;
    for step in STEPS.iter().filter(chosen) {
        println!("\n==> {}: {}", step.name, step.does);
        let started = Instant::now();
        let outcome = (step.run)(checkout, &mut log);
        taken.push((step.name, started.elapsed()));
        if let Err(Failure(why)) = outcome {
            failed = Some(Failure(format!("step `{}` failed: {why}", step.name)));
            break;
        }
    }
    summarize(taken, log);
    failed.map_or(Ok(()), Err)
}

fn summarize(mut taken: Vec<(&str, Duration)>, mut log: Log) {
    if !log.test_times.is_empty() {
        println!("\n==> the slowest of {} tests", log.test_times.len());
    }
    log.test_times.sort();
    for (time, name) in log.test_times.iter().rev().take(10) {
        println!("{:>8.1} s  {name}", time.as_secs_f64());
    }
    println!("\n==> time per step, slowest first");
    taken.sort_by_key(|(_, time)| std::cmp::Reverse(*time));
    for (name, time) in &taken {
        println!("{name:>12} {:>8.1} s", time.as_secs_f64());
    }
    let total: Duration = taken.iter().map(|(_, time)| *time).sum();
    println!("{:>12} {:>8.1} s", "total", total.as_secs_f64());
    for test in &log.flaky {
        println!("FLAKY: {test} failed (see above), then passed {} times", crate::flaky::REPEATS);
    }
    for message in &log.skipped {
        println!("NOT CHECKED: {message}");
    }
}

fn needed_packages(_: &Checkout, log: &mut Log) -> Result<(), Failure> {
    check_namespaces(log);
    check_browser(log);
    check_services(log);
    Ok(())
}

/// Checks once whether network namespaces work, and records a skip if not.
fn check_namespaces(log: &mut Log) -> bool {
    if let Some(known) = log.namespaces {
        return known;
    }
    let result = namespaces::available();
    log.namespaces = Some(result.is_ok());
    if let Err(Failure(why)) = &result {
        log.skip(format!(
            "partitions in network namespaces (crates/purlin-cli/tests/namespaces.rs): {why}"
        ));
    }
    result.is_ok()
}

/// The environment variable that forbids tests using `crates/purlin-browser` to skip.
const BROWSER_REQUIRED: &str = "PURLIN_BROWSER_REQUIRED";

/// Checks once whether Chromium runs, installing it if needed. Records a skip if it does not.
fn check_browser(log: &mut Log) -> bool {
    if let Some(known) = log.browser {
        return known;
    }
    let runs = || capture(Command::new("chromium").arg("--version"));
    let result = packages::ensure(packages::FOR_PAGES).and_then(|()| runs());
    log.browser = Some(result.is_ok());
    if let Err(Failure(why)) = &result {
        log.skip(format!("pages in a browser (crates/purlin-browser): {why}"));
    }
    result.is_ok()
}

/// The environment variable that forbids the tests of the `etcd` feature to skip.
const ETCD_REQUIRED: &str = "PURLIN_ETCD_REQUIRED";

/// The environment variable that forbids the tests of the `postgres` feature to skip.
const POSTGRES_REQUIRED: &str = "PURLIN_POSTGRES_REQUIRED";

/// Checks once for etcd and PostgreSQL, installing them if needed. Records a skip if that fails.
fn check_services(log: &mut Log) -> bool {
    if let Some(known) = log.services {
        return known;
    }
    let result = packages::ensure(packages::FOR_SERVICES);
    log.services = Some(result.is_ok());
    if let Err(Failure(why)) = &result {
        log.skip(format!("coordination on a real etcd, or jobs on a real PostgreSQL: {why}"));
    }
    result.is_ok()
}

fn fmt(checkout: &Checkout, _: &mut Log) -> Result<(), Failure> {
    execute(checkout.cargo().args(["fmt", "--all", "--check"]))
}

fn clippy(checkout: &Checkout, _: &mut Log) -> Result<(), Failure> {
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

fn rustdoc(checkout: &Checkout, _: &mut Log) -> Result<(), Failure> {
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

fn package(checkout: &Checkout, _: &mut Log) -> Result<(), Failure> {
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

fn deny(checkout: &Checkout, log: &mut Log) -> Result<(), Failure> {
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
            log.skip(format!(
                "security advisories: the RustSec database cannot be fetched here ({why})"
            ));
            Ok(())
        }
    }
}

fn tests(checkout: &Checkout, log: &mut Log) -> Result<(), Failure> {
    let mut build = checkout.cargo_test();
    build.args(["--no-run", "--tests"]);
    let required = [
        (check_namespaces(log), namespaces::REQUIRED),
        (check_browser(log), BROWSER_REQUIRED),
        (check_services(log), ETCD_REQUIRED),
        (check_services(log), POSTGRES_REQUIRED),
    ];
    let environment: Vec<_> = required
        .iter()
        .filter(|(is_present, _)| *is_present)
        .map(|(_, name)| (*name, "1"))
        // A commit must get the same verdict every time. Plain `cargo test` draws new cases.
        .chain([("PROPTEST_RNG_SEED", "1")])
        .collect();
    let times = &mut log.test_times;
    log.flaky =
        test_binaries::build_and_run(checkout, &mut build, &environment, times, log.is_strict)?;
    Ok(())
}

fn doc_tests(checkout: &Checkout, _: &mut Log) -> Result<(), Failure> {
    execute(checkout.cargo_test().args(["--no-fail-fast", "--doc"]))
}
