//! Development tasks, run as `cargo xtask <task>`.
//!
//! Read in this order: [`checkout`] locates the workspace and runs commands. [`suite`] implements
//! `cargo xtask test`. The other modules are its steps ([`needs`], [`layers`], [`unused`],
//! [`docs`], [`features`], [`crates`], [`lints`], [`signatures`], [`test_binaries`], [`tools`]), its
//! rules ([`changed`], [`passes`], [`flaky`], [`timeout`]) and the long-running tasks ([`bench`],
//! [`dist`], [`drill`], [`fuzz`], [`sim`]).
#![expect(clippy::print_stdout, reason = "tasks print their results")]

mod bench;
mod changed;
mod checkout;
mod crates;
#[cfg(test)]
mod determinism;
mod dist;
mod docs;
mod drill;
mod features;
mod flaky;
mod fuzz;
mod generated;
mod guarantees;
#[cfg(test)]
mod independence;
mod layers;
mod lints;
mod markdown;
mod namespaces;
mod needs;
mod packages;
mod passes;
mod projects;
mod released;
mod revisions;
mod signatures;
mod sim;
mod suite;
mod test_binaries;
mod timeout;
mod tools;
mod unused;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use checkout::{Checkout, Failure};
use suite::SlowChecks;

/// Project tasks of Purlin.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Installs what the tests need, then runs the checks; stops at the first that fails.
    ///
    /// A slow check is skipped while its inputs equal those of its pass in xtask/passes.toml.
    Test(suite::Options),
    /// Runs the checks of `test`, and skips none of the slow ones.
    ReleaseCheck(suite::Options),
    /// Adds the present public items to those that later releases must keep. Run it for a release.
    Freeze(signatures::Options),
    /// Builds purlin and the benchmarks in release mode, and compares the results with targets and
    /// other systems.
    Bench(bench::Options),
    /// Builds the release archive, the Debian package and their checksums.
    Dist(dist::Options),
    /// Checks that every crate depends only on crates in lower layers.
    #[command(alias = "floors")]
    Layers,
    /// Regenerates docs/reference, the programs shown in docs/guide, and each crate's README and
    /// licences.
    Docs,
    /// Checks the paths, links, tests, dependencies and commands named in the documentation.
    DocsCheck,
    /// Runs simulation scenarios: replays one seed, or runs many.
    Sim(sim::Options),
    /// Runs a shop through an operator's actions, and checks invariants across capabilities.
    Drill(drill::Options),
    /// Fuzzes the frame and datagram decoders.
    Fuzz(fuzz::Options),
    /// Builds and tests the projects that `purlin new` writes.
    Projects(projects::Options),
}

fn main() -> ExitCode {
    match run(Arguments::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure(message)) => {
            println!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<(), Failure> {
    let checkout = Checkout::find()?;
    match task {
        Task::Test(options) => suite::run(&checkout, &options, SlowChecks::IfChanged),
        Task::ReleaseCheck(options) => suite::run(&checkout, &options, SlowChecks::Always),
        Task::Freeze(options) => signatures::freeze(&checkout.with_system_openssl(), &options),
        Task::Bench(options) => bench::run(&checkout, &options),
        Task::Dist(options) => dist::run(&checkout, &options),
        Task::Layers => layers::run(&checkout),
        Task::Docs => generated::write(&checkout.with_system_openssl()),
        Task::DocsCheck => docs::run(&checkout),
        Task::Sim(options) => sim::run(&checkout, &options),
        Task::Drill(options) => drill::run(&checkout, &options),
        Task::Fuzz(options) => fuzz::run(&checkout, &options),
        Task::Projects(options) => projects::run(&checkout, &options),
    }
}
