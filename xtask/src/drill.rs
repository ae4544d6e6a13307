//! `cargo xtask drill`: builds the drill and runs it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

use clap::Args;

use crate::checkout::{Checkout, Failure};

/// Arguments passed to the drill, which documents them.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// For example `--simulate`, `--seed N`, `--minutes M` or `--help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let (release, arguments): (Vec<_>, Vec<_>) =
        options.arguments.iter().partition(|word| *word == "--release");
    let mut cargo = checkout.cargo();
    cargo.args(["run", "--locked", "--package", "drill"]).args(release.first());
    // Replacing this process keeps the exit code.
    Err(Failure(format!("cannot start cargo: {}", cargo.arg("--").args(arguments).exec())))
}
