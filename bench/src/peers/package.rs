//! Installs baselines on demand: the stand-alone packages beside `bench/src`, and programs from
//! conda-forge.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::failure::Failure;
use crate::harness::{Harness, install};

/// Restate's SDK and graphile-worker need a newer Node.js than Debian has.
const NODE: &str = "nodejs=26.10.0";

/// Builds the Rust package in `bench/NAME`, and returns the command that runs it.
pub(crate) fn cargo(harness: &Harness, name: &str) -> Result<Command, Failure> {
    cargo_with_remedy(harness, name, "see the messages of cargo above")
}

/// Like [`cargo`], for a package that needs more than Rust. A failed build reports `remedy`.
pub(crate) fn cargo_with_remedy(
    harness: &Harness,
    name: &str,
    remedy: &str,
) -> Result<Command, Failure> {
    let target = harness.peer_folder(name);
    let mut build = Command::new("cargo");
    build.current_dir(source(name)).args(["build", "--release", "--locked", "--target-dir"]);
    build.arg(&target);
    install(name, build, remedy)?;
    Ok(Command::new(target.join(format!("release/bench-{name}"))))
}

/// Installs the npm package in `bench/NAME` into the baseline's directory, and returns the command
/// that runs its `main.mjs`.
pub(crate) fn npm(harness: &Harness, name: &str) -> Result<Command, Failure> {
    let (node, folder) = (conda(harness, NODE, "node")?, harness.peer_folder(name));
    fs::create_dir_all(&folder).map_err(Failure::os("making a directory"))?;
    let copy = |file: &str, to: &Path| {
        let copied = fs::copy(source(name).join(file), to);
        copied.map_err(Failure::os(format!("copying bench/{name}/{file}")))
    };
    for file in ["package.json", "package-lock.json", "main.mjs"] {
        copy(file, &folder.join(file))?;
    }
    // This copy of the lock file is written last, so an interrupted installation is repeated.
    let installed = folder.join("node_modules/installed.json");
    if fs::read(&installed).ok() != fs::read(folder.join("package-lock.json")).ok() {
        let mut command = Command::new(&node);
        command.arg(node.with_file_name("npm"));
        // No baseline needs an install script, and Restate's sends telemetry.
        command.current_dir(&folder).args(["ci", "--ignore-scripts", "--omit=dev"]);
        command.args(["--no-audit", "--no-fund", "--no-update-notifier"]);
        install(name, command, "see the messages of npm above")?;
        copy("package-lock.json", &installed)?;
    }
    let mut command = Command::new(node);
    command.env("NODE_ENV", "production").arg(folder.join("main.mjs"));
    Ok(command)
}

/// Installs `package`, written as `NAME=VERSION`, once. Returns the path of its `program`.
pub(crate) fn conda(harness: &Harness, package: &str, program: &str) -> Result<PathBuf, Failure> {
    let folder = harness.peer_folder(&package.replace('=', "-"));
    let program = folder.join("bin").join(program);
    if !program.is_file() {
        let mut command = Command::new("micromamba");
        command.args(["create", "-qy", "-c", "conda-forge", package, "-p"]).arg(folder);
        install(package, command, "put `micromamba` into PATH")?;
    }
    Ok(program)
}

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}
