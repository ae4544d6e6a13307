//! Installs pinned versions of programs that Debian lacks into this checkout's target directory.

use std::path::PathBuf;
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture, on_path, run};

/// Update manually. A new cargo-deny may add lints, and CI must not start failing without a commit.
const CARGO_DENY: &str = "0.19.0";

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
    let prefix = checkout.target().join("tools").join(package.replace(['=', ' '], "-"));
    // An interrupted installation leaves the folder, but not this file.
    let complete = prefix.join("complete");
    if !complete.exists() {
        if !on_path("micromamba") {
            return Err(Failure(format!("{package} needs micromamba, which is not installed")));
        }
        println!("installing {package} into {}", prefix.display());
        drop(std::fs::remove_dir_all(&prefix));
        let mut install = Command::new("micromamba");
        install.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]);
        download(install.arg(&prefix).args(package.split(' ')))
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
