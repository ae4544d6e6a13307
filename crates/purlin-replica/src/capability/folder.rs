//! Keeps a set from starting empty after its folder was removed. The other members may have lost theirs too.
//!
//! The empty file `created` is in the folder, and `NAME.created` beside it. Format 1.

use std::{io, path::Path};

use purlin_host::DataDir;

const CREATED: &str = "created";

/// Fails if `dir` has lost all its files.
pub(super) fn check(data: &DataDir, dir: &Path) -> Result<(), String> {
    let (disk, marker) = (data.disk(), dir.with_extension(CREATED));
    let exists = |path: &Path| disk.open(path, false).is_ok();
    let has_files = disk.list(dir).is_ok_and(|names| names.iter().any(|it| it != "lost+found"));
    match (exists(&marker), has_files) {
        (true, true) => return Ok(()),
        (true, false) => {
            return Err(format!(
                "{} is missing or empty: put it back, or delete {} to continue with only the data of other members",
                dir.display(),
                marker.display()
            ));
        }
        _ => {}
    }
    let mark = || -> io::Result<()> {
        disk.create_dir(dir)?;
        disk.open(&dir.join(CREATED), true)?;
        disk.sync_dir(dir)?;
        disk.open(&marker, true).map(drop)
    };
    // After a failure, as on a full disk, the next start tries again.
    if let Err(error) = mark() {
        tracing::warn!(dir = %dir.display(), %error, "cannot record that a replica exists");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use purlin_store::RealDisk;

    use super::*;

    #[test]
    fn a_removed_folder_is_refused_unless_it_is_abandoned() {
        let root = tempfile::tempdir().unwrap();
        let (data, dir) =
            (DataDir::open(RealDisk::shared(), root.path()).unwrap(), root.path().join("crdt"));
        let remove = || {
            check(&data, &dir).and_then(|()| check(&data, &dir)).unwrap();
            fs::remove_dir_all(&dir).unwrap();
            assert!(check(&data, &dir).unwrap_err().contains("crdt.created"));
        };
        remove();
        fs::remove_file(root.path().join("crdt.created")).unwrap();
        remove();
        fs::write(root.path().join("members"), "n2 127.0.0.1:7400\n").unwrap();
        check(&data, &dir).unwrap_err();
    }
}
