//! `cargo xtask bench`: installs the benchmarks' dependencies and runs the benchmarks.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::checkout::{Checkout, Failure, run as execute};
use crate::{packages, revisions};

/// Arguments passed to the bench program, which documents them.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// For example `--only NAME`, `--json FILE`, `--compare REV` or `--help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Builds `purlin` and the bench program in release mode, and runs the benchmarks.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let arguments = &options.arguments;
    let is_read_only =
        arguments.iter().any(|word| word == "--help" || word == "-h" || word == "--list");
    let compared = revisions::value_of("--compare", arguments).filter(|_| !is_read_only);
    let find = |revision| revisions::find(&checkout.root, revision, "bench");
    let commit = compared.map(find).transpose()?;
    packages::install_for_build(packages::FOR_KAFKA);
    if !is_read_only {
        // Results are ratios to other systems, so a missing system is a failure, not a skip.
        packages::ensure(packages::FOR_BENCHES)?;
    }
    let mut bench = Command::new(build(checkout, &checkout.root, &checkout.target())?);
    bench.current_dir(&checkout.root).args(arguments);
    if let Some(commit) = commit {
        bench.arg("--compare-program").arg(build_commit(checkout, &commit)?);
    }
    // Replacing this process keeps the exit code, which tells a missed bar from a failure.
    Err(Failure(format!("cannot start the bench program: {}", bench.exec())))
}

/// Builds `purlin` and the bench program of the sources in `root`, and returns the latter's path.
///
/// One build of both compiles each crate once. It also gives `purlin` the features of the simulator,
/// so it has its own folder below `target`, apart from the release build.
fn build(checkout: &Checkout, root: &Path, target: &Path) -> Result<PathBuf, Failure> {
    let target = target.join("bench");
    let mut build = checkout.cargo();
    build.current_dir(root).args(["build", "--release", "--locked", "--target-dir"]).arg(&target);
    execute(build.args(["--package=purlin-cli", "--package=bench"]))?;
    Ok(target.join("release/bench"))
}

/// Builds `purlin` and the bench program of `commit`, and returns the path of the bench program.
///
/// All commits share one worktree, which bounds the disk space and reuses the built dependencies.
fn build_commit(checkout: &Checkout, commit: &str) -> Result<PathBuf, Failure> {
    let tree = checkout.target().join("bench-compare");
    println!("building {commit} in {}", tree.display());
    revisions::check_out(&checkout.root, &tree, commit)?;
    build(checkout, &tree, &tree.join("target"))
        .map_err(|Failure(why)| Failure(format!("{commit} does not build: {why}")))
}
