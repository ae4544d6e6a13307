//! The working copy: its location, its cargo metadata, and helpers that run commands.

use std::collections::BTreeSet;
use std::env;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cargo_metadata::{Metadata, MetadataCommand, Package};

/// Together, these packages enable the same features as the whole workspace. Without one of them, cargo
/// would compile most crates again.
const ALWAYS_SELECTED: [&str; 9] = [
    crate::features::INDIRECT,
    "purlin",
    "purlin-cli",
    "purlin-cluster",
    "purlin-dist",
    "purlin-server",
    "purlin-sim",
    "purlin-work",
    "xtask",
];

/// A task's failure, as a message for the user.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) String);

impl Failure {
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Self(message.to_string())
    }

    /// Creates a failure that lists each finding on its own line below `headline`.
    pub(crate) fn list(headline: &str, findings: &[String]) -> Self {
        Self(format!("{headline}\n  {}", findings.join("\n  ")))
    }
}

/// The repository this xtask was built from.
#[derive(Debug, Clone)]
pub(crate) struct Checkout {
    pub(crate) root: PathBuf,
    pub(crate) metadata: Metadata,
    is_background: bool,
    has_system_openssl: bool,
}

impl Checkout {
    /// Loads the cargo metadata of the workspace that contains this crate.
    pub(crate) fn find() -> Result<Self, Failure> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"))
            .parent()
            .expect("xtask/ lies in the repository's root")
            .to_owned();
        let metadata = MetadataCommand::new()
            .current_dir(&root)
            .no_deps()
            .exec()
            .map_err(|error| Failure(format!("cargo metadata failed: {error}")))?;
        Ok(Self { root, metadata, is_background: false, has_system_openssl: false })
    }

    /// Returns a checkout whose cargo commands print no progress and run at a low priority.
    pub(crate) fn in_background(&self) -> Self {
        Self { is_background: true, ..self.clone() }
    }

    /// Returns a checkout whose cargo commands link the system's OpenSSL, if pkg-config finds one. The
    /// feature `kafka-tls` would otherwise compile it, which takes minutes.
    pub(crate) fn with_system_openssl(&self) -> Self {
        let found = capture(Command::new("pkg-config").args(["--atleast-version=3", "openssl"]));
        Self { has_system_openssl: found.is_ok(), ..self.clone() }
    }

    /// The workspace's packages, except the one that only selects features.
    pub(crate) fn packages_with_code(&self) -> impl Iterator<Item = &Package> {
        let all = self.metadata.workspace_packages().into_iter();
        all.filter(|package| package.name != crate::features::INDIRECT)
    }

    /// Cargo's target directory, which respects `CARGO_TARGET_DIR`.
    pub(crate) fn target(&self) -> PathBuf {
        self.metadata.target_directory.clone().into_std_path_buf()
    }

    /// Creates a `cargo` command in the root, without the variables that `cargo run` set for xtask.
    pub(crate) fn cargo(&self) -> Command {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = Command::new(&cargo);
        if self.is_background {
            command = Command::new("nice");
            command.args(["-n", "12"]).arg(cargo).env("CARGO_TERM_QUIET", "true");
        }
        command.current_dir(&self.root);
        if self.has_system_openssl {
            command.env("OPENSSL_NO_VENDOR", "1");
        }
        // These variables describe the xtask package. Build scripts that watch them (ring's does)
        // would rerun on every switch between `cargo test` and `cargo xtask test`.
        for (key, _) in env::vars_os() {
            let name = key.to_string_lossy();
            if name.starts_with("CARGO_PKG_")
                || name.starts_with("CARGO_MANIFEST_")
                || name == "CARGO_CRATE_NAME"
                || name == "CARGO_BIN_NAME"
                || name == "CARGO_PRIMARY_PACKAGE"
            {
                command.env_remove(&key);
            }
        }
        // CI never reuses incremental state or runs a debugger. Panics still show their line.
        if env::var_os("CI").is_some() {
            command.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false");
            // The compiler's allocator then uses huge pages, which trades memory for fewer faults.
            command.env("MALLOC_CONF", "thp:always,metadata_thp:always");
        }
        command
    }

    /// Creates a `cargo build` or `cargo test` command for `packages` and [`ALWAYS_SELECTED`], or else for
    /// the whole workspace. Every task uses these flags, because others would compile the crates again.
    ///
    /// Clippy compiles the crates of the workspace. Its lints then cost a third of a separate pass.
    pub(crate) fn cargo_for_tests(
        &self,
        subcommand: &str,
        packages: Option<&BTreeSet<String>>,
    ) -> Command {
        let mut command = self.cargo();
        command.env("RUSTC_WORKSPACE_WRAPPER", clippy());
        command.args([subcommand, "--all-features", "--locked"]);
        match packages {
            Some(packages) => command.args(selecting(packages)),
            None => command.arg("--workspace"),
        };
        command
    }

    /// Reads a file, given its path relative to the repository's root.
    pub(crate) fn read(&self, path: &str) -> Result<String, Failure> {
        std::fs::read_to_string(self.root.join(path))
            .map_err(|error| Failure(format!("cannot read {path}: {error}")))
    }
}

/// Returns cargo's arguments that select `packages` with the features of the whole workspace.
pub(crate) fn selecting(packages: &BTreeSet<String>) -> impl Iterator<Item = String> {
    let all = packages.iter().map(String::as_str);
    all.chain(ALWAYS_SELECTED).map(|name| format!("--package={name}"))
}

/// Returns the path of Clippy's compiler in the toolchain that runs this program.
///
/// Cargo hashes this path as it is written. With the spelling of `cargo clippy`, both would share one build of
/// `purlin-macros`, and each would compile it again, and with it every crate.
pub(crate) fn clippy() -> PathBuf {
    PathBuf::from(env::var_os("CARGO").unwrap_or_default()).with_file_name("../bin/clippy-driver")
}

/// Runs `command` with inherited standard streams, and fails unless it exits with 0.
pub(crate) fn run(command: &mut Command) -> Result<(), Failure> {
    let status = command
        .status()
        .map_err(|error| Failure(format!("cannot start `{}`: {error}", line(command))))?;
    if status.success() {
        Ok(())
    } else {
        Err(Failure(format!("`{}` ended with {status}", line(command))))
    }
}

/// Runs `command` and returns its standard output. On a non-zero exit, fails with its standard
/// error.
pub(crate) fn capture(command: &mut Command) -> Result<String, Failure> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| Failure(format!("cannot start `{}`: {error}", line(command))))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(Failure(stderr))
    }
}

/// Whether a program of this name is on the search path.
pub(crate) fn on_path(program: &str) -> bool {
    // Debian keeps `ip` and `nft` in sbin, which an ordinary user's PATH often lacks.
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .any(|directory| directory.join(program).is_file())
}

/// The command as a person would type it.
fn line(command: &Command) -> String {
    let mut words = vec![
        Path::new(command.get_program())
            .file_name()
            .unwrap_or_else(|| command.get_program())
            .to_string_lossy()
            .into_owned(),
    ];
    words.extend(command.get_args().map(|word| word.to_string_lossy().into_owned()));
    words.join(" ")
}
