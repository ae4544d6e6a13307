//! Asks Git which files have changed.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{InputError, files};

/// Lists the files that differ from the common ancestor of `revision` and `HEAD`, and the untracked ones.
pub(crate) fn since(revision: &str, roots: &[PathBuf]) -> Result<BTreeSet<PathBuf>, InputError> {
    let mut repositories = BTreeSet::new();
    for root in roots {
        let found =
            root.canonicalize().ok().and_then(|it| files::repository(&it).map(Path::to_owned));
        let outside = || {
            InputError(format!(
                "--changed-since needs Git, but {} is in no repository",
                files::shown(root)
            ))
        };
        repositories.insert(found.ok_or_else(outside)?);
    }
    let mut changed = BTreeSet::new();
    for repository in repositories {
        let diff = [
            "diff",
            "--name-only",
            "-z",
            "--no-ext-diff",
            "--merge-base",
            "--end-of-options",
            revision,
            "--",
        ];
        for arguments in [&diff[..], &["ls-files", "-z", "--others", "--exclude-standard"]] {
            let names = git(&repository, arguments).map_err(|why| {
                InputError(format!(
                    "cannot compare with {revision:?}: {why}; a shallow clone must fetch it first"
                ))
            })?;
            changed.extend(names.split_terminator('\0').map(|name| repository.join(name)));
        }
    }
    Ok(changed)
}

fn git(repository: &Path, arguments: &[&str]) -> Result<String, String> {
    // The repository's own configuration could name a program as its monitor.
    let run = Command::new("git")
        .current_dir(repository)
        .args(["-c", "core.fsmonitor=false"])
        .args(arguments)
        .output();
    let output = run.map_err(|error| format!("git does not start: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(purlin_review::one_line(
            String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default(),
        )),
    }
}
