//! A disk that a fault can fill, or that can lose its power.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// The size of a node's disk: enough for several log segments and snapshots, but quick to fill.
const DISK_BYTES: u64 = 96 << 20;
/// The size of an image. Its file system needs a journal, and lets logs reserve space.
const IMAGE_BYTES: u64 = 192 << 20;
/// A file that is written just before a power cut and not flushed, so the cut must lose it.
const CONTROL: &str = "unflushed";

/// A small disk. Unmounted when dropped.
#[derive(Debug)]
pub struct Disk {
    folder: PathBuf,
    /// The file behind the loop device, unless the disk is in memory.
    image: Option<PathBuf>,
}

impl Disk {
    /// Mounts a tmpfs at `folder`. Requires root.
    pub fn mount(folder: &Path, name: &str) -> Result<Self, String> {
        prepare(folder)?;
        let options = format!("size={DISK_BYTES},mode=0700");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, &label(name)]).arg(folder))?;
        Ok(Self { folder: folder.to_owned(), image: None })
    }

    /// Mounts ext4 on a loop device at `folder`, from an image beside it. Requires root, e2fsprogs
    /// and xfsprogs.
    pub fn mount_image(folder: &Path, name: &str) -> Result<Self, String> {
        prepare(folder)?;
        run(Command::new("xfs_io").arg("-V"))?;
        let image = folder.with_file_name(label(name));
        File::create(&image).and_then(|it| it.set_len(IMAGE_BYTES)).map_err(failed(&image))?;
        run(Command::new("mkfs.ext4").args(["-q", "-b", "4096", "-m", "0"]).arg(&image))?;
        mount_loop(&image, folder)?;
        let disk = Self { folder: folder.to_owned(), image: Some(image) };
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700)).map_err(failed(folder))?;
        File::open(folder).and_then(|it| it.sync_all()).map_err(failed(folder))?;
        Ok(disk)
    }

    /// Loses all that was not flushed, and replays the journal as a boot does. Kill the disk's users
    /// first. A disk in memory loses nothing.
    ///
    /// # Errors
    /// A program has failed, or the cut has not lost a file that it must lose.
    pub fn cut_power(&self) -> Result<(), String> {
        let Some(image) = &self.image else { return Ok(()) };
        let (control, copy) = (self.folder.join(CONTROL), image.with_extension("copy"));
        // A full disk refuses it, and this cut then has no control.
        fs::write(&control, CONTROL).ok();
        // This stops all I/O at once, without a flush. It works for ext4 too.
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.folder))?;
        // The mount namespaces of other nodes can keep the old image mounted.
        run(Command::new("cp").arg("--sparse=always").arg(image).arg(&copy))?;
        unmount(&self.folder);
        fs::rename(&copy, image).map_err(failed(image))?;
        mount_loop(image, &self.folder)?;
        match fs::read(&control) {
            Ok(kept) if !kept.is_empty() => {
                Err("a power cut has kept an unflushed file".to_owned())
            }
            _ => Ok(()),
        }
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

/// Names a disk with its owner, for [`sweep`].
fn label(name: &str) -> String {
    format!("purlin-{}-{name}", std::process::id())
}

fn prepare(folder: &Path) -> Result<(), String> {
    sweep();
    fs::create_dir_all(folder).map_err(failed(folder))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot write {}: {error}", path.display())
}

fn mount_loop(image: &Path, folder: &Path) -> Result<(), String> {
    // Without a periodic commit, only a flush makes a write durable.
    run(Command::new("mount").args(["-o", "loop,commit=600"]).arg(image).arg(folder))
}

fn run(command: &mut Command) -> Result<(), String> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("cannot run {program}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())),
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
        let (source, folder) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let image = source.strip_prefix("/dev/").and_then(|device| {
            fs::read_to_string(format!("/sys/block/{device}/loop/backing_file")).ok()
        });
        let label = image.as_deref().and_then(|it| it.rsplit('/').next()).unwrap_or(source);
        let owner = label
            .strip_prefix("purlin-")
            .and_then(|rest| rest.split('-').next())
            .and_then(|pid| pid.parse::<u32>().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            unmount(Path::new(&folder.replace("\\040", " ")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_cut_keeps_only_what_was_flushed() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("data");
        let disk = match Disk::mount_image(&folder, "test") {
            Ok(disk) => disk,
            Err(why) => {
                return assert!(std::env::var("PURLIN_POWER_CUTS_REQUIRED").is_err(), "{why}");
            }
        };
        for round in ["one", "two"] {
            let mut log = File::create(folder.join(round)).unwrap();
            log.write_all(b"flushed").unwrap();
            log.sync_all().unwrap();
            log.write_all(b" and more").unwrap();
            drop(log);
            disk.cut_power().unwrap();
            assert_eq!(fs::read_to_string(folder.join(round)).unwrap(), "flushed");
        }
    }
}
