//! The packages of the published crates: their README, their licences, and that they compile.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

use cargo_metadata::Package;

use crate::checkout::{Checkout, Failure, run as execute};

const LICENCES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];
/// The crate whose README is that of the repository.
const MAIN: &str = "purlin";
const EXAMPLE: &str = "examples/capability";

/// Returns the path and text of each crate's README.
pub(crate) fn readmes(checkout: &Checkout) -> Vec<(PathBuf, String)> {
    let others = published(checkout).filter(|package| package.name != MAIN);
    others.map(|package| (file_of(package, "README.md"), readme(package))).collect()
}

fn readme(package: &Package) -> String {
    let repository = env!("CARGO_PKG_REPOSITORY");
    format!(
        "<!-- Generated from Cargo.toml by `cargo xtask docs`. -->\n# {}\n\n{}.\n\n\
         This crate is part of [Purlin]({repository}), a library and a command for distributed \
         systems.\nThe repository has the guide and the reference.\n\n\
         Licensed under [Apache-2.0](LICENSE-APACHE) or [MIT](LICENSE-MIT), at your choice.\n",
        package.name,
        package.description.as_deref().unwrap_or_default().trim_end_matches('.'),
    )
}

/// Lists the links from a crate to a file in the repository's root that do not exist. Cargo packages
/// the content of a link.
pub(crate) fn missing_links(checkout: &Checkout) -> Vec<PathBuf> {
    let links = published(checkout).flat_map(|package| {
        let names = LICENCES.into_iter().chain((package.name == MAIN).then_some("README.md"));
        names.map(|name| file_of(package, name))
    });
    links.filter(|link| !link.exists()).collect()
}

/// Creates the [`missing_links`].
pub(crate) fn link(checkout: &Checkout) -> Result<(), Failure> {
    for link in missing_links(checkout) {
        let depth = link.components().count() - checkout.root.components().count() - 1;
        let target = PathBuf::from("../".repeat(depth)).join(link.file_name().unwrap_or_default());
        symlink(target, &link)
            .map_err(|error| Failure(format!("cannot create {}: {error}", link.display())))?;
    }
    Ok(())
}

/// Packages the published crates, and unpacks them as a workspace, beside a copy of the example
/// capability. Returns its folder.
///
/// # Errors
/// Fails if a package lacks its README or a licence, or depends on a crate that is not published.
fn package(checkout: &Checkout) -> Result<PathBuf, Failure> {
    let mut command = checkout.cargo();
    // Cargo would resolve and compile the dependencies again for each crate. The unpacked workspace
    // does both once.
    command.args(["package", "--quiet", "--allow-dirty", "--no-verify", "--exclude-lockfile"]);
    execute(command.args(published(checkout).map(|it| format!("--package={}", it.name))))?;
    let workspace = checkout.target().join("package-workspace");
    let cannot =
        |error: io::Error| Failure(format!("cannot write {}: {error}", workspace.display()));
    drop(fs::remove_dir_all(&workspace));
    fs::create_dir_all(&workspace).map_err(cannot)?;
    let mut manifest =
        "[workspace]\nresolver = '3'\nmembers = ['purlin*', 'capability']\n[patch.crates-io]\n"
            .to_owned();
    for package in published(checkout) {
        let folder = format!("{}-{}", package.name, package.version);
        let archive = checkout.target().join(format!("package/{folder}.crate"));
        // `-m`: cargo gives all files one old date, which would hide changes from the next build.
        execute(Command::new("tar").arg("-xzmf").arg(archive).current_dir(&workspace))?;
        let mut names = LICENCES.into_iter().chain(["README.md"]);
        if let Some(name) = names.find(|name| !workspace.join(&folder).join(name).is_file()) {
            return Err(Failure(format!(
                "the package {folder} lacks {name}: run `cargo xtask docs`"
            )));
        }
        manifest += &format!("{} = {{ path = '{folder}' }}\n", package.name);
    }
    execute(Command::new("cp").arg("-R").arg(checkout.root.join(EXAMPLE)).arg(&workspace))?;
    let example = without_paths(&checkout.read(&format!("{EXAMPLE}/Cargo.toml"))?);
    fs::write(workspace.join("capability/Cargo.toml"), example).map_err(cannot)?;
    fs::write(workspace.join("Cargo.toml"), manifest + &dev_profile(checkout)?).map_err(cannot)?;
    fs::copy(checkout.root.join("Cargo.lock"), workspace.join("Cargo.lock")).map_err(cannot)?;
    execute(checkout.cargo().args(["update", "--quiet", "--workspace"]).current_dir(&workspace))?;
    Ok(workspace)
}

/// Returns the repository's profile `dev`. With it, cargo reuses the dependencies of other steps.
fn dev_profile(checkout: &Checkout) -> Result<String, Failure> {
    let manifest: toml::Table = checkout.read("Cargo.toml")?.parse().map_err(Failure::new)?;
    let dev = &manifest["profile"]["dev"];
    let profile = BTreeMap::from([("profile", BTreeMap::from([("dev", dev)]))]);
    toml::to_string(&profile).map_err(Failure::new)
}

/// Checks that the crates and the example capability compile from the packages alone, as they do
/// for a user of a registry.
pub(crate) fn compile(checkout: &Checkout) -> Result<(), Failure> {
    let workspace = package(checkout)?;
    let mut check = checkout.cargo();
    check.args(["check", "--workspace", "--all-features", "--target-dir"]).arg(checkout.target());
    execute(check.current_dir(workspace))?;
    println!("every published crate and the example capability compile from the packages");
    Ok(())
}

/// Removes the paths from the dependencies in a manifest, so that only their versions remain.
fn without_paths(manifest: &str) -> String {
    let mut parts = manifest.split("path = \"../../crates/");
    let first = parts.next().into_iter();
    first.chain(parts.map(|part| part.split_once("\", ").map_or(part, |(_, rest)| rest))).collect()
}

pub(crate) fn published(checkout: &Checkout) -> impl Iterator<Item = &Package> {
    let is_published = |it: &&Package| it.publish.as_ref().is_none_or(|to| !to.is_empty());
    checkout.metadata.workspace_packages().into_iter().filter(is_published)
}

fn file_of(package: &Package, name: &str) -> PathBuf {
    package.manifest_path.with_file_name(name).into()
}
