//! `cargo xtask bench`: installs the benchmarks' dependencies and runs the benchmarks.

use std::ffi::OsString;

use clap::Args;

use crate::checkout::{Checkout, Failure, run as execute};
use crate::packages;

/// Arguments passed to the bench program, which documents them.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// For example `--only NAME`, `--json FILE` or `--help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Builds `purlin` and the bench program in release mode, and runs the benchmarks.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let is_read_only =
        options.arguments.iter().any(|word| word == "--help" || word == "-h" || word == "--list");
    packages::install_for_build(packages::FOR_KAFKA);
    if !is_read_only {
        // Results are ratios to other systems, so a missing system is a failure, not a skip.
        packages::ensure(packages::FOR_BENCHES)?;
        execute(checkout.cargo().args(["build", "--release", "--package", "purlin-cli"]))?;
    }
    execute(
        checkout
            .cargo()
            .args(["run", "--release", "--package", "bench", "--"])
            .args(&options.arguments),
    )
}
