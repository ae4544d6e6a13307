//! Checks out an earlier commit beside this one, for `bench --compare` and `drill --earlier`.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use crate::checkout::{Failure, capture};

/// Returns the value of `option` in the arguments of another program, which reports a missing value.
pub(crate) fn value_of<'a>(option: &str, arguments: &'a [OsString]) -> Option<&'a str> {
    let mut words = arguments.iter().filter_map(|word| word.to_str());
    let found = words.find(|word| word.split('=').next() == Some(option))?;
    let attached = found.split_once('=').map(|(_, value)| value);
    attached.or_else(|| words.next().filter(|word| !word.starts_with('-')))
}

/// Returns the hash of the commit that `revision` names, if that commit has the package in `folder`.
pub(crate) fn find(root: &Path, revision: &str, folder: &str) -> Result<String, Failure> {
    let find = |object: String| {
        capture(git(root).args(["rev-parse", "--verify", "--quiet", "--end-of-options", &object]))
    };
    let commit = find(format!("{revision}^{{commit}}")).map_err(|_unknown| {
        Failure(format!("`{revision}` is not a commit, branch or tag of this repository"))
    })?;
    match find(format!("{}:{folder}/Cargo.toml", commit.trim())) {
        Ok(_) => Ok(commit.trim().to_owned()),
        Err(_) => Err(Failure(format!("{revision} has no {folder}: choose a later commit"))),
    }
}

/// Makes `tree` a worktree of the repository in `root`, at `commit`.
pub(crate) fn check_out(root: &Path, tree: &Path, commit: &str) -> Result<(), Failure> {
    // In a folder without `.git`, a checkout would change the repository around it.
    let done = if tree.join(".git").exists() {
        capture(git(tree).args(["checkout", "--force", "--detach", commit]))
    } else {
        // After `cargo clean`, git still lists the worktree, and only `--force` replaces it.
        capture(git(root).args(["worktree", "add", "--force", "--detach"]).arg(tree).arg(commit))
    };
    done.map(drop).map_err(|Failure(why)| {
        Failure(format!("cannot check out {commit}: {why}; delete {} and retry", tree.display()))
    })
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

    use super::{check_out, find, git, value_of};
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
            assert_eq!(value_of("--compare", &arguments), revision, "{line}");
        }
    }

    #[test]
    fn an_unknown_revision_or_one_without_benchmarks_is_refused() {
        let root = repository();
        assert!(find(root.path(), "v9", "bench").unwrap_err().0.contains("`v9` is not"));
        assert!(find(root.path(), "HEAD~", "bench").unwrap_err().0.contains("has no bench"));
    }

    #[test]
    fn the_worktree_keeps_its_build_for_another_commit() {
        let root = repository();
        let tree = root.path().join("target/tree");
        check_out(root.path(), &tree, "HEAD~").unwrap();
        fs::create_dir(tree.join("target")).unwrap();
        check_out(root.path(), &tree, &find(root.path(), "HEAD", "bench").unwrap()).unwrap();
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
