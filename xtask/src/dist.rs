//! `cargo xtask dist`: builds the release archive, the Debian package and their checksums.
//!
//! Both packages contain the tree that [`tree`] assembles. [`check`] inspects them, and
//! [`clean_root`] installs the Debian package under a real systemd.

mod check;
mod clean_root;
mod code_bytes;
mod deb;
mod notices;
mod tree;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use clap::Args;

use crate::checkout::{Checkout, Failure, capture, on_path, run as execute};
use crate::packages;

/// What to package, and whether to check the result.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Packages this binary instead of building one. It must run on this machine.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Also installs the Debian package in a clean root under systemd, and builds the container
    /// image. Needs root, and takes some minutes.
    #[arg(long)]
    check: bool,
}

/// Receives the name and the reason of each check that this machine cannot run.
type Skip<'a> = &'a mut dyn FnMut(&str, String);

/// The inputs of all packages.
#[derive(Debug)]
struct Release<'a> {
    checkout: &'a Checkout,
    binary: PathBuf,
    version: String,
    /// The modification time of all files, in Unix seconds. Equal inputs give equal packages.
    timestamp: String,
    /// The gzip level.
    compression: u8,
}

/// The files that [`package`] wrote.
#[derive(Debug)]
struct Packages {
    dir: PathBuf,
    archive: PathBuf,
    /// `None` on a system without dpkg.
    deb: Option<PathBuf>,
}

pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => {
            let build = ["build", "--release", "--locked", "-p", "purlin-cli", "--all-features"];
            packages::install_for_build(&[packages::FOR_KAFKA, &[packages::PERL]].concat());
            // The binary contains OpenSSL, so that it runs on systems with any version or none.
            execute(checkout.cargo().args(build).env_remove("OPENSSL_NO_VENDOR"))?;
            let binary = checkout.target().join("release/purlin");
            check::features(&binary)?;
            binary
        }
    };
    let release = Release::new(checkout, &binary, 6)?;
    code_bytes::print(checkout, &binary)?;
    let packages = package(&release, &checkout.target().join("dist"))?;
    let sums = packages.dir.join("SHA256SUMS");
    for file in [&packages.archive].into_iter().chain(&packages.deb).chain([&sums]) {
        println!("wrote {}", file.display());
    }
    if packages.deb.is_none() {
        println!("no Debian package was built: that needs the packages dpkg and dpkg-dev");
    }
    let skip: Skip<'_> = &mut |name, why| println!("NOT CHECKED [{name}]: {why}");
    check::files(&release, &packages, skip)?;
    if options.check {
        check::dockerfile(checkout, skip)?;
        clean_root::check(checkout, &packages, skip)?;
        check::image(&release, skip)?;
    }
    Ok(())
}

/// Packages the binary that the tests have built, and runs the checks that take seconds.
pub(crate) fn check_debug_build(checkout: &Checkout, skip: Skip<'_>) -> Result<(), Failure> {
    let binary = checkout.target().join("debug/purlin");
    let release = Release::new(checkout, &binary, 1)?;
    let dir = checkout.target().join("dist-debug");
    check::features(&binary)?;
    check::files(&release, &package(&release, &dir)?, skip)?;
    check::dockerfile(checkout, skip)?;
    remove_dir(&dir)
}

impl<'a> Release<'a> {
    fn new(checkout: &'a Checkout, binary: &Path, compression: u8) -> Result<Self, Failure> {
        let binary = fs::canonicalize(binary).map_err(cannot("read", binary))?;
        let printed = capture(Command::new(&binary).arg("--version"))?;
        let version = printed.trim().strip_prefix("purlin ").ok_or_else(|| {
            Failure(format!("{} is not purlin: --version prints {printed:?}", binary.display()))
        })?;
        let mut last_commit = Command::new("git");
        last_commit.current_dir(&checkout.root).args(["log", "-1", "--format=%ct"]);
        let timestamp = env::var("SOURCE_DATE_EPOCH").or_else(|_| capture(&mut last_commit));
        // A source archive has no history.
        let timestamp = timestamp.map_or_else(|_| "0".to_owned(), |it| it.trim().to_owned());
        Ok(Self { checkout, binary, version: version.to_owned(), timestamp, compression })
    }

    /// The name of the archive's top directory, such as `purlin-0.1.0-x86_64-linux`.
    fn name(&self) -> String {
        format!("purlin-{}-{}-{}", self.version, env::consts::ARCH, env::consts::OS)
    }
}

/// Replaces the content of `dir` with the packages.
fn package(release: &Release<'_>, dir: &Path) -> Result<Packages, Failure> {
    remove_dir(dir)?;
    let staging = dir.join("staging");
    let tree = staging.join(release.name());
    tree::assemble(release, &tree)?;
    let archive = dir.join(format!("{}.tar.gz", release.name()));
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    tar.arg(format!("--mtime=@{}", release.timestamp));
    tar.arg(format!("--use-compress-program=gzip --no-name -{}", release.compression));
    execute(tar.arg("--file").arg(&archive).arg("--directory").arg(&staging).arg(release.name()))?;
    let has_dpkg = on_path("dpkg-deb") && on_path("dpkg-shlibdeps");
    let deb = has_dpkg.then(|| deb::build(release, &tree, dir)).transpose()?;
    remove_dir(&staging)?;
    let names = [&archive].into_iter().chain(&deb).filter_map(|file| file.file_name());
    let sums = capture(Command::new("sha256sum").current_dir(dir).args(names))?;
    write(&dir.join("SHA256SUMS"), &sums)?;
    Ok(Packages { dir: dir.to_owned(), archive, deb })
}

fn cannot(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure + use<> {
    let text = format!("cannot {verb} {}", path.display());
    move |error| Failure(format!("{text}: {error}"))
}

fn create_parent(file: &Path) -> Result<(), Failure> {
    let dir = file.parent().expect("a file has a folder");
    fs::create_dir_all(dir).map_err(cannot("create", dir))
}

fn write(file: &Path, text: &str) -> Result<(), Failure> {
    create_parent(file)?;
    fs::write(file, text).map_err(cannot("write", file))
}

fn copy(from: &Path, to: &Path) -> Result<(), Failure> {
    create_parent(to)?;
    fs::copy(from, to).map(drop).map_err(cannot("copy", from))
}

fn remove_dir(dir: &Path) -> Result<(), Failure> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(cannot("remove", dir)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_names_the_version_of_the_workspace() {
        let chart = Checkout::find().unwrap().read("deploy/helm/purlin/Chart.yaml").unwrap();
        let version = env!("CARGO_PKG_VERSION");
        assert!(chart.contains(&format!("\nversion: {version}\nappVersion: {version}\n")));
    }

    #[test]
    fn the_image_is_built_with_the_minimum_rust_version() {
        let dockerfile = Checkout::find().unwrap().read("Dockerfile").unwrap();
        assert!(dockerfile.contains(&format!("FROM rust:{}-", env!("CARGO_PKG_RUST_VERSION"))));
    }

    #[test]
    fn the_build_context_contains_every_crate_of_the_workspace() {
        let checkout = Checkout::find().unwrap();
        let rules = checkout.read(".dockerignore").unwrap();
        let included: Vec<_> = rules.lines().filter_map(|rule| rule.strip_prefix('!')).collect();
        for package in checkout.metadata.workspace_packages() {
            let manifest = package.manifest_path.strip_prefix(&checkout.root).unwrap();
            assert!(included.iter().any(|dir| manifest.starts_with(dir)), "{manifest}");
        }
    }
}
