//! Skips a slow check while its inputs equal those of its last pass.
//!
//! [`RECORD`] holds a digest of the inputs for each such check, and is committed, so a fresh clone can
//! skip the check too. `cargo xtask release-check` skips nothing.

mod manifests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Seek as _, Write as _};
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture};

pub(crate) const RECORD: &str = "xtask/passes.toml";
const HEADER: &str = "# The inputs with which each slow check last passed. `cargo xtask test` writes this file: commit it.\n\
                      # After a merge conflict, keep either side. src/passes.rs lists the inputs.\n";

/// A slow check and its inputs. The version of the compiler is an input of each.
#[derive(Debug)]
pub(crate) struct Slow {
    /// The name of a step, or of a group of tests.
    pub(crate) name: &'static str,
    /// Whether the manifests of the published crates count, and the versions of their dependencies.
    manifests: bool,
    /// Git pathspecs of the files whose content counts.
    files: &'static [&'static str],
    /// Crates whose files count, with those of the workspace's crates that their tests need.
    crates: &'static [&'static str],
    /// Git pathspecs of the files whose names count.
    names: &'static [&'static str],
    /// The lines of the crates' Rust files count if they contain one of these.
    lines: &'static [&'static str],
    /// For a group of tests: each test program's source file, with a part of the names of its tests.
    pub(crate) tests: &'static [(&'static str, &'static str)],
}

const MANIFESTS: Slow =
    Slow { name: "", manifests: true, files: &[], crates: &[], names: &[], lines: &[], tests: &[] };
const CONNECTORS: &str = "crates/purlin-connectors/tests/integration/main.rs";
const PROCESSES: &str = "crates/purlin-cli/tests/processes/main.rs";

pub(crate) const SLOW: &[Slow] = &[
    Slow {
        name: "features",
        // The crates of the smallest selections that have features. The others compile as in the test build.
        files: &[
            "xtask/src/features.rs",
            "crates/purlin/src",
            "crates/purlin-api/src",
            "crates/purlin-cluster/src",
            "crates/purlin-core/src",
            "crates/purlin-data-front/src",
            "crates/purlin-endpoint/src",
            "crates/purlin-host/src",
            "crates/purlin-pubsub/src",
            "crates/purlin-pubsub-front/src",
            "crates/purlin-server/src",
            "crates/purlin-work-engine/src",
        ],
        ..MANIFESTS
    },
    Slow {
        name: "all-features",
        files: &["xtask/src/features.rs", "xtask/indirect"],
        lines: &["feature = \""],
        ..MANIFESTS
    },
    Slow {
        name: "package",
        files: &["examples/capability", "xtask/src/crates.rs"],
        names: &["crates", ":!*.rs"],
        lines: &["include!", "include_bytes!", "include_str!", "#[path", "CARGO_MANIFEST_DIR"],
        ..MANIFESTS
    },
    Slow {
        name: "projects",
        files: &["crates/purlin-advise", "crates/purlin-scaffold", "xtask/src/projects.rs"],
        ..MANIFESTS
    },
    Slow { name: "dist", files: &["deploy", "Dockerfile", "xtask/src/dist*"], ..MANIFESTS },
    Slow {
        name: "baselines",
        manifests: false,
        files: &[
            "bench/*/Cargo.*",
            "bench/*/src/*",
            "bench/src/documents",
            "clippy.toml",
            "rustfmt.toml",
        ],
        ..MANIFESTS
    },
    Slow {
        name: "brokers",
        crates: &["purlin-connectors"],
        tests: &[
            (CONNECTORS, "kafka::"),
            (CONNECTORS, "nats::"),
            (CONNECTORS, "postgres::"),
            (CONNECTORS, "rabbitmq::"),
            (CONNECTORS, "redis::"),
        ],
        ..MANIFESTS
    },
    Slow {
        name: "kubernetes",
        files: &[
            "deploy/helm",
            "crates/purlin-cli/src",
            "crates/purlin-cli/tests/processes/chart*",
            "crates/purlin-cli/tests/processes/discovery.rs",
            "crates/purlin-server/src",
        ],
        crates: &["purlin-discovery"],
        tests: &[
            ("crates/purlin-discovery/tests/integration/main.rs", "kubernetes::"),
            (PROCESSES, "chart::"),
            (PROCESSES, "kubernetes"),
        ],
        ..MANIFESTS
    },
    Slow {
        name: "otp-releases",
        files: &["crates/purlin/tests/integration/beam*", "xtask/src/needs.rs"],
        crates: &["purlin-beam"],
        ..MANIFESTS
    },
];

/// The digest of the present inputs of each slow check, and the recorded ones.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    present: BTreeMap<&'static str, String>,
    recorded: BTreeMap<String, String>,
}

impl Passes {
    /// Reads the record and the inputs. Outside a git repository, no check counts as passed.
    pub(crate) fn read(checkout: &Checkout) -> Self {
        let digests = SLOW.iter().map(|it| Some((it.name, it.digest(checkout).ok()?)));
        Self { present: digests.flatten().collect(), recorded: recorded(checkout) }
    }

    /// Whether `check` has passed with its present inputs.
    pub(crate) fn has_passed(&self, check: &str) -> bool {
        self.present.get(check).is_some_and(|digest| self.recorded.get(check) == Some(digest))
    }

    /// Records a pass of each slow check in `checks`. Returns whether the file has changed.
    pub(crate) fn record(&self, checkout: &Checkout, checks: &[&str]) -> Result<bool, Failure> {
        // Another run may have recorded passes since this one began.
        let before = recorded(checkout);
        let mut recorded = before.clone();
        let passed = self.present.iter().filter(|(name, _)| checks.contains(name));
        recorded.extend(passed.map(|(name, digest)| ((*name).to_owned(), digest.clone())));
        if recorded == before {
            return Ok(false);
        }
        let text = HEADER.to_owned() + &toml::to_string(&recorded).map_err(Failure::new)?;
        fs::write(checkout.root.join(RECORD), text)
            .map_err(|error| Failure(format!("cannot write {RECORD}: {error}")))?;
        Ok(true)
    }
}

/// Reads the record. If it is missing or damaged, no check has passed.
fn recorded(checkout: &Checkout) -> BTreeMap<String, String> {
    checkout.read(RECORD).ok().and_then(|text| toml::from_str(&text).ok()).unwrap_or_default()
}

impl Slow {
    fn digest(&self, checkout: &Checkout) -> Result<String, Failure> {
        let mut inputs = capture(Command::new("rustc").arg("--version"))?.into_bytes();
        inputs.extend(format!("{self:?}").bytes());
        if self.manifests {
            inputs.extend(manifests::of_published_crates(checkout)?.bytes());
        }
        let folders = folders_needed_by(checkout, self.crates);
        let mut files = listed(checkout, self.files)?;
        files.extend(listed(checkout, &Vec::from_iter(folders.iter().map(String::as_str)))?);
        let read = |file: &str| fs::read(checkout.root.join(file)).unwrap_or_default();
        for file in files.iter().filter(|file| !file.ends_with("guarantees.toml")) {
            inputs.extend(file.bytes().chain(read(file)));
        }
        inputs.extend(listed(checkout, self.names)?.iter().flat_map(|name| name.bytes()));
        let sources: &[&str] = if self.lines.is_empty() { &[] } else { &["crates/*.rs"] };
        for file in listed(checkout, sources)? {
            for line in String::from_utf8_lossy(&read(&file)).lines() {
                if self.lines.iter().any(|part| line.contains(part)) {
                    inputs.extend(file.bytes().chain(line.bytes()));
                }
            }
        }
        let mut file = tempfile::tempfile().map_err(Failure::new)?;
        file.write_all(&inputs).and_then(|()| file.rewind()).map_err(Failure::new)?;
        let output = Command::new("git").args(["hash-object", "--stdin"]).stdin(file).output();
        let digest = String::from_utf8(output.map_err(Failure::new)?.stdout);
        let digest = digest.map_err(Failure::new)?.trim().to_owned();
        if digest.is_empty() { Err(Failure::new("git printed no digest")) } else { Ok(digest) }
    }
}

/// Lists the files that match `pathspecs`, committed or not, without those that git ignores.
fn listed(checkout: &Checkout, pathspecs: &[&str]) -> Result<BTreeSet<String>, Failure> {
    if pathspecs.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut git = Command::new("git");
    git.current_dir(&checkout.root).args(["ls-files", "-zco", "--exclude-standard", "--"]);
    let files = capture(git.args(pathspecs))?;
    let present = files.split_terminator('\0').filter(|file| checkout.root.join(file).exists());
    Ok(present.map(str::to_owned).collect())
}

/// Returns the folders of `crates`, and the sources of the workspace's crates that their tests need.
fn folders_needed_by(checkout: &Checkout, crates: &[&str]) -> BTreeSet<String> {
    let packages = checkout.metadata.workspace_packages();
    let (mut folders, mut waiting) = (BTreeSet::new(), crates.to_vec());
    while let Some(name) = waiting.pop() {
        let Some(package) = packages.iter().find(|it| it.name == name) else { continue };
        let is_tested = crates.contains(&name);
        if folders.insert(format!("crates/{name}/{}", if is_tested { "" } else { "src" })) {
            folders.insert(format!("crates/{name}/Cargo.toml"));
            let is_needed = |kind| is_tested || kind != cargo_metadata::DependencyKind::Development;
            let needed = package.dependencies.iter().filter(|it| is_needed(it.kind));
            waiting.extend(needed.map(|it| it.name.as_str()));
        }
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a repository with a manifest and a source file, and a pass of `all-features` for them.
    fn passed() -> (tempfile::TempDir, Checkout) {
        let (root, mut checkout) = (tempfile::tempdir().unwrap(), Checkout::find().unwrap());
        checkout.root = root.path().to_owned();
        capture(Command::new("git").arg("init").current_dir(&root)).unwrap();
        for folder in ["xtask", "bench", "crates/a", "crates/purlin"] {
            fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        fs::write(root.path().join("Cargo.toml"), "").unwrap();
        fs::write(root.path().join("Cargo.lock"), "").unwrap();
        fs::write(root.path().join("crates/a/lib.rs"), "#[cfg(feature = \"a\")]\n").unwrap();
        assert!(!Passes::read(&checkout).has_passed("all-features"));
        assert!(Passes::read(&checkout).record(&checkout, &["all-features"]).unwrap());
        (root, checkout)
    }

    #[test]
    fn a_pass_counts_only_until_one_of_its_inputs_changes() {
        for (file, text, still_counts) in [
            ("crates/a/lib.rs", "fn added() {}\n#[cfg(feature = \"a\")]\n", true),
            ("crates/a/lib.rs", "#[cfg(feature = \"b\")]\n", false),
            ("crates/a/new.rs", "#[cfg(feature = \"a\")]\n", false),
            ("crates/purlin/Cargo.toml", "[features]\n", false),
            ("bench/Cargo.toml", "[features]\n", true),
            ("Cargo.toml", "[profile.release]\nlto = true\n", true),
            ("Cargo.toml", "[workspace.lints.rust]\nunused = 'deny'\n", false),
            ("Cargo.toml", "[workspace.dependencies]\npurlin = '2'\n", false),
            ("Cargo.toml", "[workspace.dependencies]\nkameo = '2'\n", true),
            ("Cargo.lock", "[[package]]\nname = 'purlin'\nversion = '2'\n", false),
            ("Cargo.lock", "[[package]]\nname = 'bench'\nversion = '2'\n", true),
        ] {
            let (root, checkout) = passed();
            fs::write(root.path().join(file), text).unwrap();
            assert_eq!(Passes::read(&checkout).has_passed("all-features"), still_counts, "{text}");
        }
    }

    #[test]
    fn a_pass_of_one_check_does_not_count_for_another() {
        let (_root, checkout) = passed();
        assert!(!Passes::read(&checkout).has_passed("package"));
    }

    #[test]
    fn no_pass_counts_outside_a_repository() {
        let (root, checkout) = passed();
        fs::remove_dir_all(root.path().join(".git")).unwrap();
        assert!(!Passes::read(&checkout).has_passed("all-features"));
    }

    #[test]
    fn every_input_and_test_program_exists() {
        let checkout = Checkout::find().unwrap();
        for slow in SLOW {
            let programs = slow.tests.iter().map(|(program, _)| program);
            let paths = slow.files.iter().chain(slow.names).chain(programs);
            for path in paths.filter(|it| !it.starts_with(':') && !it.contains('*')) {
                assert!(checkout.root.join(path).exists(), "{path}");
            }
        }
    }

    #[test]
    fn the_inputs_of_a_crate_include_its_fixtures_but_no_crate_above_it() {
        let folders = folders_needed_by(&Checkout::find().unwrap(), &["purlin-connectors"]);
        assert!(folders.contains("crates/purlin-pipeline-engine/src"));
        assert!(folders.contains("crates/purlin-fixtures/src"));
        assert!(!folders.contains("crates/purlin-tables/src"));
    }
}
