//! Checks that each cargo feature of `purlin` compiles alone, and that small selections stay small.

use std::collections::BTreeSet;
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture, run as execute};

/// Feature selections, each with the most crates that it may compile.
const CRATES_MAX: &[(&str, usize)] = &[("", 60), ("cluster,pubsub", 120)];

/// Features of `purlin` that only add connectors, which share no code. They are linted in one selection.
const CONNECTORS: &str = "nats,pipelines-testing,rabbitmq";
/// Features that compile C libraries. Only the build of all features does that, because each other
/// selection would repeat it.
const NATIVE: &[&str] = &["kafka", "kafka-tls"];

/// The package that keeps the features of indirect dependencies equal in all selections. It has no
/// code.
pub(crate) const INDIRECT: &str = "indirect";

/// Fails if one of the smallest selections exceeds its number of crates, or does not compile.
pub(crate) fn smallest(checkout: &Checkout) -> Result<(), Failure> {
    for &(features, limit) in CRATES_MAX {
        let count = crate_count(checkout, features)?;
        println!("features [{features}] compile {count} crates (limit {limit})");
        if count > limit {
            return Err(Failure(format!("features [{features}] exceed {limit} crates")));
        }
    }
    lint(checkout, "purlin", "")?;
    lint(checkout, "purlin-server", "")
}

/// Fails if a feature does not compile alone.
pub(crate) fn each(checkout: &Checkout) -> Result<(), Failure> {
    let packages = checkout.metadata.workspace_packages();
    let purlin = packages.iter().find(|package| package.name.as_str() == "purlin");
    let features = purlin.expect("the workspace contains purlin").features.keys();
    let is_alone = |name: &&str| {
        *name != "default" && !NATIVE.contains(name) && !CONNECTORS.split(',').any(|it| it == *name)
    };
    for feature in features.map(String::as_str).filter(is_alone).chain([CONNECTORS]) {
        lint(checkout, "purlin", feature)?;
    }
    // With the smallest server and the build of all features, this compiles each `cfg` both ways.
    lint(checkout, "purlin-server", "coordination,supervisor")
}

fn lint(checkout: &Checkout, package: &str, features: &str) -> Result<(), Failure> {
    println!("checking {package} with features [{features}]");
    let mut command = cargo(checkout, "clippy", package, features);
    execute(command.args(["--package", INDIRECT, "--quiet", "--", "-D", "warnings"]))
}

fn crate_count(checkout: &Checkout, features: &str) -> Result<usize, Failure> {
    let mut command = cargo(checkout, "tree", "purlin", features);
    let tree = capture(command.args(["--edges", "normal,build", "--prefix", "none"]))?;
    let crates: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();
    Ok(crates.len())
}

fn cargo(checkout: &Checkout, subcommand: &str, package: &str, features: &str) -> Command {
    let mut command = checkout.cargo();
    command.args([subcommand, "--locked", "--package", package, "--no-default-features"]);
    command.args(["--features", features]);
    command
}
