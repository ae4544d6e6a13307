//! `cargo xtask test --changed`: selects the steps and tests that a change can affect.
//!
//! A changed crate runs all its tests, and so does each crate that depends on it. The exception is
//! the node and the crates above it, which contain every capability. For a change below the node
//! they run only the tests that the affected crates' guarantees name, and those named after a crate.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use cargo_metadata::{DependencyKind, Package};

use crate::checkout::{Checkout, Failure, capture};
use crate::{docs, guarantees};

const NODE: &str = "purlin";
/// These take seconds.
const STEPS_ALWAYS: &[&str] = &["fmt", "layers", "unused", "repeats", "docs-check", "scripts"];
const STEPS_FOR_CODE: &[&str] = &["drill", "tests", "doc-tests", "clippy", "signatures"];
const STEPS_FOR_MANIFESTS: &[&str] = &["deny", "package", "features", "all-features"];

/// What reads the files outside the crates. A change of any other such file selects everything.
struct Readers {
    /// Prefixes of paths.
    files: &'static [&'static str],
    steps: &'static [&'static str],
    crates: &'static [&'static str],
    tests: &'static [&'static str],
}

const READERS: &[Readers] = &[
    Readers {
        files: &["docs/", "README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md"],
        steps: &["drill", "tests", "doc-tests"],
        crates: &["purlin-advise"],
        tests: &[
            "in_the_manual",
            "documents::",
            "tour::",
            "reference::",
            "clients::",
            "advise::",
            "policy::tests",
        ],
    },
    Readers { files: &["clients/"], steps: &["tests"], crates: &[], tests: &["client"] },
    Readers {
        files: &["deploy/", "Dockerfile", ".dockerignore"],
        steps: &["tests", "dist"],
        crates: &[],
        tests: &["chart::", "monitoring::"],
    },
    Readers { files: &["sim/"], steps: &["sim"], crates: &[], tests: &[] },
];

/// The part of the suite that a change can affect.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) steps: BTreeSet<&'static str>,
    /// The crates that run all their tests.
    pub(crate) crates: BTreeSet<String>,
    /// The other crates run the tests whose name contains one of these.
    pub(crate) tests: BTreeSet<String>,
    /// The crates whose tests are built, because they have a selected test or scenario.
    pub(crate) built: BTreeSet<String>,
    /// The simulator's scenarios, or `None` for all.
    pub(crate) scenarios: Option<BTreeSet<String>>,
}

/// Selects for the files that differ from the common ancestor of `HEAD` and `base`, committed or
/// not. Returns `None` if the change can affect everything.
pub(crate) fn since(checkout: &Checkout, base: &str) -> Result<Option<Selection>, Failure> {
    let git = |arguments: &[&str]| {
        capture(Command::new("git").current_dir(&checkout.root).args(arguments))
            .map_err(|Failure(why)| Failure(format!("cannot compare with {base:?}: {why}")))
    };
    let ancestor = git(&["merge-base", "HEAD", base])?;
    let files = git(&["diff", "--name-only", "--no-renames", "-z", ancestor.trim()])?
        + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files: Vec<&str> = files.split_terminator('\0').collect();
    println!("{} files differ from {base}", files.len());
    let selection = select(checkout, &files)?;
    if let Some(Selection { crates, tests, .. }) = &selection {
        println!("all tests of {crates:?} run, and elsewhere those that match {tests:?}");
    }
    Ok(selection)
}

fn select(checkout: &Checkout, files: &[&str]) -> Result<Option<Selection>, Failure> {
    let packages = checkout.metadata.workspace_packages();
    let mut selection = Selection::default();
    let (mut changed, mut are_all_in_crates) = (BTreeSet::new(), true);
    selection.steps.extend(STEPS_ALWAYS);
    for file in files {
        let reads = |it: &&Readers| it.files.iter().any(|prefix| file.starts_with(prefix));
        let owner = owner(&packages, &checkout.root.join(file));
        // The tasks define every step.
        if let Some(package) = owner.filter(|it| it.name != "xtask") {
            changed.insert(package.name.as_str());
            selection.steps.extend(STEPS_FOR_CODE);
            if file.ends_with("Cargo.toml") {
                selection.steps.extend(STEPS_FOR_MANIFESTS);
            } else if package.name == NODE || package.name == "purlin-server" {
                selection.steps.extend(["features", "all-features"]);
            }
        } else if let Some(readers) = READERS.iter().find(reads) {
            are_all_in_crates = false;
            selection.steps.extend(readers.steps);
            selection.crates.extend(readers.crates.iter().map(|it| (*it).to_owned()));
            selection.tests.extend(readers.tests.iter().map(|it| (*it).to_owned()));
        } else {
            println!("{file} can affect every step");
            return Ok(None);
        }
    }
    // The crates from the node up get the fixtures through the test kit.
    if changed.contains("purlin-fixtures") {
        changed.insert("purlin-testkit");
    }
    if changed.contains("bench") {
        selection.steps.insert("baselines");
    }
    let affected = affected(&packages, &changed);
    let is_whole_sim = selection.steps.contains("sim") || affected.contains("purlin-sim");
    let (all_scenarios, mut scenarios) = (guarantees::scenarios(checkout)?, BTreeSet::new());
    for package in packages.iter().filter(|it| affected.contains(it.name.as_str())) {
        let named = guarantees::named_by(package)?;
        selection.tests.extend(named.tests);
        if let Some(name) = package.name.strip_prefix("purlin-") {
            selection.tests.insert(name.replace('-', "_"));
            scenarios.extend(all_scenarios.keys().filter(|it| it.starts_with(name)).cloned());
        }
        selection.crates.insert(package.name.to_string());
        scenarios.extend(named.scenarios);
    }
    if is_whole_sim || !scenarios.is_empty() {
        selection.steps.insert("sim");
    }
    selection.scenarios = (!is_whole_sim).then_some(scenarios);
    // These tests read the source and the generated pages of every crate.
    selection.crates.insert("xtask".to_owned());
    selection.tests.insert("reference::".to_owned());
    selection.built = with_selected_tests(checkout, &selection)?;
    if are_all_in_crates {
        // The name of a test can match by chance, but a change cannot affect a crate that does not use it.
        let users = with_dependents(&packages, changed);
        let is_user =
            |it: &&&Package| it.dependencies.iter().any(|it| users.contains(it.name.as_str()));
        let users = BTreeSet::from_iter(packages.iter().filter(is_user).map(|it| it.name.as_str()));
        selection
            .built
            .retain(|name| selection.crates.contains(name) || users.contains(name.as_str()));
    }
    Ok(Some(selection))
}

/// Returns the crates that have a selected test or scenario.
fn with_selected_tests(
    checkout: &Checkout,
    selection: &Selection,
) -> Result<BTreeSet<String>, Failure> {
    let mut built = selection.crates.clone();
    built.extend(selection.steps.contains("sim").then(|| "purlin-sim".to_owned()));
    let packages = checkout.metadata.workspace_packages();
    for (file, tests) in docs::tests_by_file(&checkout.root)? {
        let Some(package) = owner(&packages, &checkout.root.join(&file)) else { continue };
        let path = checkout.root.join(&file).with_extension("");
        let folder = package.manifest_path.parent().expect("a manifest has a folder");
        let module =
            path.strip_prefix(folder).unwrap_or(&path).to_string_lossy().replace('/', "::");
        let is_selected = |test: &String| {
            let name = format!("{module}::tests::{test}");
            selection.tests.iter().any(|part| name.contains(part))
        };
        if tests.iter().any(is_selected) {
            built.insert(package.name.to_string());
        }
    }
    Ok(built)
}

/// Returns the crate that contains the file at `path`. A crate can lie in the folder of another.
fn owner<'a>(packages: &[&'a Package], path: &Path) -> Option<&'a Package> {
    let contains =
        |it: &&Package| it.manifest_path.parent().is_some_and(|dir| path.starts_with(dir));
    packages.iter().copied().filter(contains).max_by_key(|it| it.manifest_path.as_str().len())
}

/// Returns the crates that run all their tests.
fn affected<'a>(packages: &[&'a Package], changed: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let from_node_up = with_dependents(packages, BTreeSet::from([NODE]));
    let (upper, lower): (BTreeSet<_>, _) =
        changed.iter().partition(|it| from_node_up.contains(*it));
    let lower = &with_dependents(packages, lower) - &from_node_up;
    let upper = with_dependents(packages, upper);
    let tests_with = |package: &Package, crates: &BTreeSet<&str>| {
        package.dependencies.iter().any(|it| crates.contains(it.name.as_str()))
    };
    let testers = packages.iter().filter(|it| {
        tests_with(it, &upper)
            || (tests_with(it, &lower) && !from_node_up.contains(it.name.as_str()))
    });
    testers.map(|it| it.name.as_str()).chain(&lower | &upper).collect()
}

/// Adds the crates that depend on `crates`, directly or not, except through dev-dependencies.
fn with_dependents<'a>(
    packages: &[&'a Package],
    mut crates: BTreeSet<&'a str>,
) -> BTreeSet<&'a str> {
    while let Some(dependent) = packages.iter().find(|package| {
        let mut used =
            package.dependencies.iter().filter(|it| it.kind != DependencyKind::Development);
        !crates.contains(package.name.as_str()) && used.any(|it| crates.contains(it.name.as_str()))
    }) {
        crates.insert(dependent.name.as_str());
    }
    crates
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(file: &str) -> Option<Selection> {
        select(&Checkout::find().unwrap(), &[file]).unwrap()
    }

    #[test]
    fn a_capability_runs_its_own_tests_and_its_guarantees() {
        let selection = selected("crates/purlin-work-engine/src/lib.rs").unwrap();
        assert!(selection.crates.contains("purlin-work"));
        assert!(
            !selection.crates.contains("purlin-cli") && !selection.crates.contains("purlin-net")
        );
        assert!(selection.tests.iter().any(|test| test.starts_with("a_")));
        assert!(selection.scenarios.unwrap().iter().any(|name| name.starts_with("work")));
        assert!(selection.steps.contains("clippy") && !selection.steps.contains("features"));
    }

    #[test]
    fn a_capability_does_not_build_the_tests_of_other_fronts() {
        let built = selected("crates/purlin-tables/src/lib.rs").unwrap().built;
        assert!(built.contains("purlin-tables-front") && built.contains("purlin"), "{built:?}");
        assert!(
            !built.contains("purlin-flags-front") && !built.contains("purlin-net"),
            "{built:?}"
        );
    }

    /// Lists each crate that these arguments of cargo select for tests, with its features.
    fn resolved(arguments: impl Iterator<Item = String>) -> BTreeSet<String> {
        let mut tree = Checkout::find().unwrap().cargo();
        tree.args(["tree", "--locked", "--all-features", "--prefix=none", "--format={p} {f}"]);
        let text = capture(tree.args(arguments)).unwrap();
        text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    }

    #[test]
    fn a_selection_reuses_the_build_of_the_workspace() {
        let all = resolved(std::iter::once("--workspace".to_owned()));
        let others = &resolved(crate::checkout::selecting(&BTreeSet::new())) - &all;
        assert!(
            others.is_empty(),
            "enable the missing features in xtask/indirect, or add to ALWAYS_SELECTED: {others:#?}"
        );
    }

    #[test]
    fn a_fixture_runs_the_tests_that_use_it() {
        let selection = selected("crates/purlin-fixtures/src/lib.rs").unwrap();
        assert!(
            selection.crates.contains("purlin-cli") && selection.crates.contains("purlin-names")
        );
    }

    #[test]
    fn a_manifest_runs_the_feature_matrix() {
        assert!(selected("crates/purlin-cache/Cargo.toml").unwrap().steps.contains("features"));
    }

    #[test]
    fn a_page_runs_no_lints() {
        let selection = selected("docs/tour.md").unwrap();
        assert!(selection.tests.contains("tour::") && !selection.steps.contains("clippy"));
    }

    #[test]
    fn a_file_without_known_readers_selects_everything() {
        for file in ["Cargo.lock", "xtask/src/main.rs", "new/file"] {
            assert!(selected(file).is_none(), "{file}");
        }
    }
}
