//! `cargo xtask bench`: installs the benchmarks' dependencies and runs the benchmarks.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::packages;

/// Arguments passed to the bench program, which documents them.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// For example `--only NAME`, `--json FILE`, `--compare REV` or `--help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Builds `purlin` and the bench program in release mode, and runs the benchmarks.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    let arguments = &options.arguments;
    let is_read_only =
        arguments.iter().any(|word| word == "--help" || word == "-h" || word == "--list");
    let compared = compared_revision(arguments).filter(|_| !is_read_only);
    let commit = compared.map(|revision| find_commit(&checkout.root, revision)).transpose()?;
    packages::install_for_build(packages::FOR_KAFKA);
    if !is_read_only {
        // Results are ratios to other systems, so a missing system is a failure, not a skip.
        packages::ensure(packages::FOR_BENCHES)?;
    }
    let mut bench = Command::new(build(checkout, &checkout.root, &checkout.target())?);
    bench.current_dir(&checkout.root).args(arguments);
    if let Some(commit) = commit {
        bench.arg("--compare-program").arg(build_commit(checkout, &commit)?);
    }
    // Replacing this process keeps the exit code, which tells a missed bar from a failure.
    Err(Failure(format!("cannot start the bench program: {}", bench.exec())))
}

/// Builds `purlin` and the bench program of the sources in `root`, and returns the latter's path.
///
/// One build of both compiles each crate once. It also gives `purlin` the features of the peers and of
/// the simulator, so it has its own folder below `target`, apart from the release build.
fn build(checkout: &Checkout, root: &Path, target: &Path) -> Result<PathBuf, Failure> {
    let target = target.join("bench");
    let mut build = checkout.cargo();
    build.current_dir(root).args(["build", "--release", "--locked", "--target-dir"]).arg(&target);
    execute(build.args(["--package=purlin-cli", "--package=bench"]))?;
    Ok(target.join("release/bench"))
}

/// Returns the value of `--compare`. The bench program reports a missing value.
fn compared_revision(arguments: &[OsString]) -> Option<&str> {
    let mut words = arguments.iter().filter_map(|word| word.to_str());
    let option = words.find(|word| *word == "--compare" || word.starts_with("--compare="))?;
    option.strip_prefix("--compare=").or_else(|| words.next().filter(|word| !word.starts_with('-')))
}

/// Returns the hash of the commit that `revision` names, if that commit has benchmarks.
fn find_commit(root: &Path, revision: &str) -> Result<String, Failure> {
    let find = |object: String| {
        capture(git(root).args(["rev-parse", "--verify", "--end-of-options", &object]))
    };
    let commit = find(format!("{revision}^{{commit}}")).map_err(|Failure(why)| {
        Failure(format!("--compare needs a commit, branch or tag, not `{revision}` ({why})"))
    })?;
    match find(format!("{}:bench/Cargo.toml", commit.trim())) {
        Ok(_) => Ok(commit.trim().to_owned()),
        Err(_) => Err(Failure(format!("{revision} has no benchmarks: choose a later commit"))),
    }
}

/// Builds `purlin` and the bench program of `commit`, and returns the path of the bench program.
///
/// All commits share one worktree, which bounds the disk space and reuses the built dependencies.
fn build_commit(checkout: &Checkout, commit: &str) -> Result<PathBuf, Failure> {
    let tree = checkout.target().join("bench-compare");
    println!("building {commit} in {}", tree.display());
    check_out(&checkout.root, &tree, commit).map_err(|Failure(why)| {
        Failure(format!("cannot check out {commit}: {why}; delete {} and retry", tree.display()))
    })?;
    build(checkout, &tree, &tree.join("target"))
        .map_err(|Failure(why)| Failure(format!("{commit} does not build: {why}")))
}

/// Makes `tree` a worktree of the repository in `root`, at `commit`.
fn check_out(root: &Path, tree: &Path, commit: &str) -> Result<(), Failure> {
    // In a folder without `.git`, a checkout would change the repository around it.
    if tree.join(".git").exists() {
        capture(git(tree).args(["checkout", "--detach", commit])).map(drop)
    } else {
        // After `cargo clean`, git still lists the worktree, and only `--force` replaces it.
        let mut add = git(root);
        capture(add.args(["worktree", "add", "--force", "--detach"]).arg(tree).arg(commit))
            .map(drop)
    }
}

fn git(folder: &Path) -> Command {
    let mut git = Command::new("git");
    git.current_dir(folder);
    git
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::fs;

    use tempfile::TempDir;

    use super::{check_out, compared_revision, find_commit, git};
    use crate::checkout::capture;

    /// Returns a repository with two commits. Only the second has benchmarks.
    fn repository() -> TempDir {
        let root = tempfile::tempdir().unwrap();
        let run = |words: &str| capture(git(root.path()).args(words.split(' '))).unwrap();
        let commit =
            "-c user.name=a -c user.email=a@example.com commit --no-gpg-sign --allow-empty -m a";
        run("init");
        run(commit);
        fs::create_dir(root.path().join("bench")).unwrap();
        fs::write(root.path().join("bench/Cargo.toml"), "").unwrap();
        run("add .");
        run(commit);
        root
    }

    #[test]
    fn the_revision_follows_a_space_or_an_equals_sign() {
        for (line, revision) in [
            ("--quick --compare v1", Some("v1")),
            ("--compare=v1 --quick", Some("v1")),
            ("--compare --quick", None),
            ("--only compare", None),
        ] {
            let arguments: Vec<_> = line.split(' ').map(OsString::from).collect();
            assert_eq!(compared_revision(&arguments), revision, "{line}");
        }
    }

    #[test]
    fn an_unknown_revision_or_one_without_benchmarks_is_refused() {
        let root = repository();
        assert!(find_commit(root.path(), "v9").unwrap_err().0.contains("not `v9`"));
        assert!(find_commit(root.path(), "HEAD~").unwrap_err().0.contains("has no benchmarks"));
    }

    #[test]
    fn the_worktree_keeps_its_build_for_another_commit() {
        let root = repository();
        let tree = root.path().join("target/tree");
        check_out(root.path(), &tree, "HEAD~").unwrap();
        fs::create_dir(tree.join("target")).unwrap();
        check_out(root.path(), &tree, &find_commit(root.path(), "HEAD").unwrap()).unwrap();
        assert!(tree.join("bench").exists() && tree.join("target").exists());
    }

    #[test]
    fn a_deleted_worktree_is_created_again() {
        let root = repository();
        let tree = root.path().join("target/tree");
        check_out(root.path(), &tree, "HEAD").unwrap();
        fs::remove_dir_all(&tree).unwrap();
        check_out(root.path(), &tree, "HEAD").unwrap();
        assert!(tree.join("bench").exists());
    }
}
