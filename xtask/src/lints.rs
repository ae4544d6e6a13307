//! The lints of formats, doc comments, scripts and the Rust baselines of the benchmarks. Clippy lints
//! the workspace in the test build.

use std::path::PathBuf;
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::docs::files_below;
use crate::{packages, tools};

const SCRIPT_FOLDERS: [&str; 4] = ["bench", "clients", "crates", "examples"];

/// Checks the format of the workspace.
pub(crate) fn fmt(checkout: &Checkout) -> Result<(), Failure> {
    execute(checkout.cargo().args(["fmt", "--all", "--check"]))
}

/// Checks the doc comments, and writes the JSON of each crate to `target/doc`. The script
/// `xtask/rustdoc` explains the command.
pub(crate) fn rustdoc(checkout: &Checkout) -> Result<(), Failure> {
    let mut command = checkout.cargo_for_tests("test", None);
    // Module docs link to private modules. In the public docs these links become plain text.
    command.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private_intra_doc_links");
    command.env("RUSTDOC", checkout.root.join("xtask/rustdoc"));
    command.env("PURLIN_JSON_FOLDER", checkout.target().join("doc"));
    execute(command.args(["--doc", "--no-fail-fast"]))
}

/// Lints JavaScript, TypeScript and Python with the linters in the folders `programs`, and lints and tests
/// the Go program.
pub(crate) fn scripts(checkout: &Checkout, programs: &[PathBuf]) -> Result<(), Failure> {
    let lint = |program: &str, arguments: &str, extensions: &[&str]| {
        let mut command = Command::new(program);
        command.env("PATH", tools::path_with(programs)?);
        command.current_dir(&checkout.root).args(arguments.split(' '));
        for extension in extensions {
            for folder in SCRIPT_FOLDERS {
                command.args(files_below(&checkout.root.join(folder), extension)?);
            }
        }
        execute(&mut command)
    };
    lint("biome", "lint --error-on-warnings", &["js", "mjs", "ts"])?;
    lint("ruff", "check --config xtask/ruff.toml --no-cache", &["py"])?;
    packages::ensure(&[packages::GO])?;
    let folder = checkout.root.join("drill/porcupine");
    for command in ["vet", "test"] {
        execute(Command::new("go").args([command, "."]).current_dir(&folder))?;
    }
    match capture(Command::new("gofmt").arg("-l").arg(folder))?.trim() {
        "" => Ok(()),
        files => Err(Failure(format!("run gofmt -w on {files}"))),
    }
}

/// Checks the format and the lints of each stand-alone package in `bench`.
pub(crate) fn baselines(checkout: &Checkout) -> Result<(), Failure> {
    // Only a package outside the workspace has its own lock file.
    for lock in files_below(&checkout.root.join("bench"), "lock")? {
        let manifest = lock.with_extension("toml");
        execute(checkout.cargo().args(["fmt", "--check", "--manifest-path"]).arg(&manifest))?;
        let mut clippy = checkout.cargo();
        clippy.args(["clippy", "--locked", "--all-targets", "--manifest-path"]).arg(&manifest);
        // With one directory, the packages share the dependencies that they have in common.
        clippy.arg("--target-dir").arg(checkout.target().join("baselines"));
        execute(clippy.args(["--", "-D", "warnings"]))?;
    }
    Ok(())
}
