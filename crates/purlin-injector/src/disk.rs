//! A disk that a fault can fill.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

/// The size of a node's disk: enough for several log segments and snapshots, but quick to fill.
const DISK_BYTES: u64 = 96 << 20;

/// A small disk in memory. Unmounted when dropped.
#[derive(Debug)]
pub struct Disk {
    folder: PathBuf,
}

impl Disk {
    /// Mounts a tmpfs at `folder`. Requires root.
    pub fn mount(folder: &Path, name: &str) -> Result<Self, String> {
        sweep();
        let refused = |error: io::Error| format!("cannot create {}: {error}", folder.display());
        fs::create_dir_all(folder).map_err(refused)?;
        let label = format!("purlin-{}-{name}", std::process::id());
        let options = format!("size={DISK_BYTES},mode=0700");
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, &label])
            .arg(folder)
            .output()
            .map_err(|error| format!("cannot run mount: {error}"))?;
        if output.status.success() {
            return Ok(Self { folder: folder.to_owned() });
        }
        Err(format!("cannot mount a disk: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }

    fn ballast(&self) -> PathBuf {
        self.folder.join("ballast")
    }

    /// Fills the disk completely.
    pub fn fill(&self) -> io::Result<()> {
        let mut file = File::create(self.ballast())?;
        let zeros = vec![0; 1 << 20];
        let mut bytes = zeros.len();
        while bytes > 0 {
            match file.write_all(&zeros[..bytes]) {
                Ok(()) => {}
                // A smaller write may still fit.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => bytes /= 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Undoes [`Disk::fill`].
    pub fn free(&self) -> io::Result<()> {
        match fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unmount(&self.folder);
    }
}

fn unmount(folder: &Path) {
    // Nothing useful can be done about a failure: `sweep` tries again next time.
    Command::new("umount").arg("--lazy").arg(folder).output().ok();
}

/// Unmounts the disks of earlier runs that were killed before they could clean up.
fn sweep() {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (label, folder) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let owner = label
            .strip_prefix("purlin-")
            .and_then(|rest| rest.split('-').next())
            .and_then(|pid| pid.parse::<u32>().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            unmount(Path::new(folder));
        }
    }
}
