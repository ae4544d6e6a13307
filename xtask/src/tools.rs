//! Installs a pinned version of cargo-deny into this checkout's target directory.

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
    println!("installing cargo-deny {CARGO_DENY} into {}", root.display());
    // conda-forge has a binary, which saves a build of 100 s.
    if on_path("micromamba") {
        let mut install = Command::new("micromamba");
        install.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]);
        match capture(install.arg(&root).arg(format!("cargo-deny={CARGO_DENY}"))) {
            Ok(_) => return Ok(binary),
            Err(Failure(why)) => println!("micromamba failed, so cargo builds it: {why}"),
        }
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

/// Whether `binary` is the pinned version.
fn has_version(binary: &PathBuf) -> bool {
    capture(Command::new(binary).arg("--version"))
        .is_ok_and(|text| text.trim() == format!("cargo-deny {CARGO_DENY}"))
}
