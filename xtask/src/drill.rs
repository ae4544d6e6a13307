//! `cargo xtask drill`: builds the drill and runs it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::{fs, io};

use clap::Args;

use crate::checkout::{Checkout, Failure, run as execute};
use crate::docs::files_below;
use crate::{packages, revisions};

/// The dependencies of `drill/src/shop`, which the workspace of each release declares.
const SHOP_NEEDS: &str =
    "axum clap futures-util purlin purlin-server serde serde_json tokio tracing tracing-subscriber";
const SHOP_MAIN: &str = "#![allow(dead_code)]
mod shop;
fn main() -> std::process::ExitCode { shop::process::run_if_node().expect(\"the drill starts this\") }";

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
    let has = |words: &[&str]| arguments.iter().any(|it| words.iter().any(|word| it == word));
    let mut cargo = checkout.cargo();
    cargo.args(["run", "--locked", "--package", "drill"]).args(release.first());
    cargo.arg("--").args(&arguments);
    // The drill explains why it refuses `--earlier` with `--simulate`.
    let earlier = revisions::value_of("--earlier", &options.arguments);
    if let Some(revision) = earlier.filter(|_| !has(&["--help", "-h", "--simulate"])) {
        cargo.arg("--earlier-program").arg(build_shop(
            checkout,
            revision,
            release.first().copied(),
        )?);
    }
    if !has(&["--help", "-h"]) {
        // The drill names what it cannot check without them.
        drop(packages::ensure(if has(&["--simulate"]) {
            &[packages::GO]
        } else {
            packages::FOR_DRILLS
        }));
    }
    // Replacing this process keeps the exit code.
    Err(Failure(format!("cannot start cargo: {}", cargo.exec())))
}

/// Builds today's shop with the Purlin of `revision`, and returns the path of the program.
fn build_shop(
    checkout: &Checkout,
    revision: &str,
    release: Option<&OsString>,
) -> Result<PathBuf, Failure> {
    let commit = revisions::find(&checkout.root, revision, "crates/purlin-cells")?;
    let tree = checkout.target().join("drill-earlier");
    println!("building the shop with the Purlin of {revision} in {}", tree.display());
    revisions::check_out(&checkout.root, &tree, &commit)?;
    let mut manifest =
        "[package]\nname = \"shop\"\nedition.workspace = true\n[dependencies]\n".to_owned();
    manifest.extend(SHOP_NEEDS.split(' ').map(|name| format!("{name}.workspace = true\n")));
    let (drill, package) = (checkout.root.join("drill"), tree.join("crates/shop"));
    let mut sources = files_below(&drill.join("src/shop"), "rs")?;
    sources.push(drill.join("src/shop.rs"));
    let write = || -> io::Result<()> {
        fs::create_dir_all(package.join("src/shop"))?;
        for source in &sources {
            fs::copy(source, package.join(source.strip_prefix(&drill).map_err(io::Error::other)?))?;
        }
        fs::write(package.join("src/main.rs"), SHOP_MAIN)?;
        fs::write(package.join("Cargo.toml"), manifest)
    };
    write().map_err(|error| Failure(format!("cannot write {}: {error}", package.display())))?;
    let (mut build, target) = (checkout.cargo(), tree.join("target"));
    build.current_dir(&tree).args(["build", "--package", "shop"]).args(release);
    execute(build.arg("--target-dir").arg(&target))?;
    Ok(target.join(if release.is_some() { "release/shop" } else { "debug/shop" }))
}
