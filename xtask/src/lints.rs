//! Lints the code outside the cargo workspace: scripts, and the Rust baselines of the benchmarks.

use std::path::Path;
use std::process::Command;

use crate::checkout::{Checkout, Failure, run as execute};
use crate::docs::files_below;

/// The packages of conda-forge. A new version may add lints, so update them by hand.
pub(crate) const SCRIPT_LINTERS: &str = "biome=2.4.10 ruff=0.16.9";
const SCRIPT_FOLDERS: [&str; 4] = ["bench", "clients", "crates", "examples"];

/// Lints JavaScript, TypeScript and Python with the linters in the folder `programs`.
pub(crate) fn scripts(checkout: &Checkout, programs: &Path) -> Result<(), Failure> {
    let lint = |program: &str, arguments: &str, extensions: &[&str]| {
        let mut command = Command::new(programs.join(program));
        command.current_dir(&checkout.root).args(arguments.split(' '));
        for extension in extensions {
            for folder in SCRIPT_FOLDERS {
                command.args(files_below(&checkout.root.join(folder), extension)?);
            }
        }
        execute(&mut command)
    };
    lint("biome", "lint --error-on-warnings", &["js", "mjs", "ts"])?;
    lint("ruff", "check --config xtask/ruff.toml --no-cache", &["py"])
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
