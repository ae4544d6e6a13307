//! `cargo xtask projects`: builds and tests what `purlin new` writes, outside the checkout.

use std::{fs, process::Command};

use clap::Args;

use crate::checkout::{Checkout, Failure, run as execute};

const SCENARIOS: &str = "crates/purlin-advise/scenarios";
/// These two share their dependencies, so the second builds quickly.
const IN_THE_SUITE: [&str; 2] = ["ticket-sales", "game-rooms"];

/// The projects to build.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Scenarios of `purlin advise`, such as chat. Default: all twelve.
    scenarios: Vec<String>,
}

pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    execute(checkout.cargo().args(["build", "--locked", "--package", "purlin-cli"]))?;
    let mut scenarios = options.scenarios.clone();
    if scenarios.is_empty() {
        let files = fs::read_dir(checkout.root.join(SCENARIOS)).map_err(Failure::new)?.flatten();
        scenarios.extend(
            files.filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".toml")?.to_owned())),
        );
    }
    scenarios.iter().try_for_each(|scenario| check(checkout, scenario))
}

/// Uses the binary that the step `build` has made.
pub(crate) fn check_two(checkout: &Checkout) -> Result<(), Failure> {
    IN_THE_SUITE.iter().try_for_each(|scenario| check(checkout, scenario))
}

fn check(checkout: &Checkout, scenario: &str) -> Result<(), Failure> {
    let outside = tempfile::tempdir().map_err(Failure::new)?;
    let (project, answers) =
        (outside.path().join(scenario), checkout.root.join(format!("{SCENARIOS}/{scenario}.toml")));
    execute(
        Command::new(checkout.target().join("debug/purlin"))
            .arg("new")
            .arg(&project)
            .arg("--answers")
            .arg(answers),
    )?;
    // Tests compile all features for the simulator, so only the lint shows that the listed ones are enough.
    for arguments in [&["clippy", "--quiet", "--", "-D", "warnings"][..], &["test", "--quiet"]] {
        let mut cargo = checkout.cargo();
        cargo.current_dir(&project).env("CARGO_TARGET_DIR", checkout.target().join("projects"));
        execute(cargo.args(arguments))?;
    }
    Ok(())
}
