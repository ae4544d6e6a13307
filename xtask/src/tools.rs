//! Installs pinned versions of programs that Debian lacks into this checkout's target directory.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture, on_path, run};

/// Update manually. A new cargo-deny may add lints, and CI must not start failing without a commit.
const CARGO_DENY: &str = "0.19.0";
/// The linters and type checkers of scripts. A new version may add lints, so update them by hand.
const FROM_PYPI: &str = "mypy==2.5.0 ruff==0.17.8";
const FROM_NPM: &str = "typescript@7.1.2 @biomejs/biome@2.6.13";
/// Each interpreter of the clients, the arguments with which it fails if it is too old, and its package in conda-forge.
const INTERPRETERS: [(&str, [&str; 2], &str); 2] = [
    (
        "python3",
        ["-c", "import sys, ensurepip; sys.exit(sys.version_info < (3, 15))"],
        "python=3.15.1",
    ),
    (
        "node",
        ["-e", "process.exit(Number(parseInt(process.versions.node) < 26))"],
        "nodejs=26.10.0",
    ),
];

/// The pinned cargo-deny, installed into the target directory unless it is already there.
pub(crate) fn cargo_deny(checkout: &Checkout) -> Result<PathBuf, Failure> {
    let root = checkout.target().join("tools");
    let binary = root.join("bin/cargo-deny");
    if has_version(&binary) {
        return Ok(binary);
    }
    // conda-forge has a binary, which saves a build of 100 s.
    match from_conda(checkout, &format!("cargo-deny={CARGO_DENY}")) {
        Ok(folder) => return Ok(folder.join("cargo-deny")),
        Err(Failure(why)) => println!("{why}, so cargo builds it"),
    }
    // A debug build takes a quarter of the time of a release build and checks this tree in seconds.
    run(checkout
        .cargo()
        .args(["install", "--quiet", "--locked", "--debug", "--force"])
        .args(["cargo-deny", "--version", CARGO_DENY])
        .arg("--root")
        .arg(&root)
        .env("CARGO_TARGET_DIR", root.join("build")))?;
    // Remove the build directory, which takes half a gigabyte and is not needed again.
    let build = root.join("build");
    std::fs::remove_dir_all(&build)
        .map_err(|error| Failure(format!("cannot remove {}: {error}", build.display())))?;
    Ok(binary)
}

/// Installs `package`, written as one or more `NAME=VERSION`, from conda-forge unless that was done before. Returns
/// the folder of its programs.
pub(crate) fn from_conda(checkout: &Checkout, package: &str) -> Result<PathBuf, Failure> {
    install_once(checkout, package, |prefix| {
        if !on_path("micromamba") {
            return Err(Failure::new("it needs micromamba, which is not installed"));
        }
        let mut install = Command::new("micromamba");
        install.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]);
        download(install.arg(prefix).args(package.split(' ')))
    })
}

/// Installs the linters and type checkers of scripts, and Python and Node.js if this machine's are too old. Returns the
/// folders of the programs.
pub(crate) fn for_scripts(checkout: &Checkout) -> Result<Vec<PathBuf>, Failure> {
    let mut folders = Vec::new();
    for (program, arguments, package) in INTERPRETERS {
        if capture(Command::new(program).args(arguments)).is_err() {
            folders.push(from_conda(checkout, package)?);
        }
    }
    let path = path_with(&folders)?;
    folders.push(install_once(checkout, FROM_PYPI, |prefix| {
        capture(Command::new("python3").env("PATH", &path).args(["-m", "venv"]).arg(prefix))?;
        download(
            Command::new(prefix.join("bin/pip"))
                .args(["install", "--quiet"])
                .args(FROM_PYPI.split(' ')),
        )
    })?);
    folders.push(install_once(checkout, FROM_NPM, |prefix| {
        let mut npm = Command::new("npm");
        npm.env("PATH", &path)
            .args(["install", "--global", "--no-audit", "--no-fund"])
            .args(FROM_NPM.split(' '));
        download(npm.arg("--prefix").arg(prefix))
    })?);
    Ok(folders)
}

/// Returns a `PATH` that begins with `folders`.
pub(crate) fn path_with(folders: &[PathBuf]) -> Result<OsString, Failure> {
    let inherited = env::var_os("PATH").unwrap_or_default();
    env::join_paths(folders.iter().cloned().chain(env::split_paths(&inherited)))
        .map_err(Failure::new)
}

/// Lets `install` fill a new folder for `package`, unless that was done before. Returns the folder of its programs.
fn install_once(
    checkout: &Checkout,
    package: &str,
    install: impl FnOnce(&Path) -> Result<String, Failure>,
) -> Result<PathBuf, Failure> {
    let prefix = checkout.target().join("tools").join(package.replace(['=', ' ', '@', '/'], "-"));
    // An interrupted installation leaves the folder, but not this file.
    let complete = prefix.join("complete");
    if !complete.exists() {
        println!("installing {package} into {}", prefix.display());
        drop(std::fs::remove_dir_all(&prefix));
        install(&prefix)
            .map_err(|Failure(why)| Failure(format!("cannot install {package}: {why}")))?;
        std::fs::write(complete, "").map_err(Failure::new)?;
    }
    Ok(prefix.join("bin"))
}

/// Runs an installer, and once more if it fails, because a failed download would reject the commit.
pub(crate) fn download(command: &mut Command) -> Result<String, Failure> {
    capture(command).or_else(|_| capture(command))
}

/// Whether `binary` is the pinned version.
fn has_version(binary: &PathBuf) -> bool {
    capture(Command::new(binary).arg("--version"))
        .is_ok_and(|text| text.trim() == format!("cargo-deny {CARGO_DENY}"))
}
