//! File helpers: decoding text files, writing files atomically, and keeping secrets private.

use std::{
    fmt,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, BufWriter, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use purlin_core::text;

/// Reads a text file, allowing for differences between editors such as a byte order mark.
///
/// # Errors
/// The message includes the path but never the content, which may be secret.
pub fn read_text(path: &Path) -> Result<String, String> {
    if text::looks_secret(&path.to_string_lossy()) && !path.exists() {
        return Err("cannot read a file: give its path, not its content".to_owned());
    }
    let cannot = |error: &dyn fmt::Display| format!("cannot read {}: {error}", path.display());
    let bytes = fs::read(path).map_err(|error| cannot(&error))?;
    text::decode(&bytes).map_err(|error| cannot(&error))
}

/// A string that must not appear in messages or logs. `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret, for code that must send or store it.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Reads the token in the first line of a file.
///
/// # Errors
/// Fails like [`read_text`], and also if the first line is empty.
pub fn read_token(path: &Path) -> Result<Secret, String> {
    let text = read_text(path)?;
    let token = text.lines().next().unwrap_or_default().trim();
    if token.is_empty() {
        return Err(format!("the first line of {} is empty", path.display()));
    }
    Ok(Secret::new(token))
}

/// Who may read a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only the owner.
    Private,
    /// All users.
    Public,
}

/// Creates `path` and its parents. New directories get mode 0700.
pub fn private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates a new directory in `parent` with mode 0700. Its name is `prefix` plus a random suffix.
pub fn new_private_dir(parent: &Path, prefix: &str) -> io::Result<PathBuf> {
    let path = parent.join(format!("{prefix}{}", random_hex::<8>()));
    DirBuilder::new().mode(0o700).create(&path)?;
    Ok(path)
}

/// Creates a private file in `TMPDIR` that has no name, so it disappears when it is closed.
pub fn temporary() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("purlin-{}", random_hex::<8>()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

/// Writes `content` to `path` atomically: readers see the old file or the new one.
pub fn write(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    let aside = path.with_added_extension("new");
    // A temporary file left by a crash may have different permissions.
    match fs::remove_file(&aside) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    write_through(&aside, path, content, access)
}

/// Creates the file `aside` with `content`, flushes it and renames it to `path`. The file has its
/// final permissions before it has any content, and is removed after a failure.
fn write_through(aside: &Path, path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    let mode = match access {
        Access::Private => 0o600,
        Access::Public => 0o644,
    };
    let mut file = OpenOptions::new().create_new(true).write(true).mode(mode).open(aside)?;
    file.write_all(content)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(aside, path))
        .inspect_err(|_| drop(fs::remove_file(aside)))
}

/// Returns `N` random bytes in hexadecimal, from the operating system. Fit for tokens.
#[must_use]
pub fn random_hex<const N: usize>() -> String {
    use ring::rand::{SecureRandom as _, SystemRandom};
    let mut bytes = [0_u8; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system gives randomness after boot");
    text::hex(&bytes)
}

/// The file of an export. A regular file is replaced only by a complete export.
#[derive(Debug)]
pub struct Destination {
    pub writer: BufWriter<File>,
    /// The incomplete file and its final path. `None` for a pipe or a device.
    paths: Option<(PathBuf, PathBuf)>,
}

impl Destination {
    pub fn create(path: &Path) -> io::Result<Self> {
        if fs::metadata(path).is_ok_and(|it| !it.is_file()) {
            let writer = BufWriter::new(File::options().write(true).open(path)?);
            return Ok(Self { writer, paths: None });
        }
        // A symbolic link must keep its target.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let partial = path.with_added_extension(format!("{}.partial", random_hex::<4>()));
        // An export may hold personal data.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
        Ok(Self { writer: BufWriter::new(file), paths: Some((partial, path)) })
    }

    pub fn commit(mut self) -> io::Result<()> {
        self.writer.flush()?;
        if let Some((partial, path)) = &self.paths {
            self.writer.get_ref().sync_all()?;
            fs::rename(partial, path)?;
        }
        self.paths = None;
        Ok(())
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if let Some((partial, _)) = &self.paths {
            drop(fs::remove_file(partial));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn random_hex_returns_fresh_text_of_the_requested_length() {
        let (one, other) = (random_hex::<32>(), random_hex::<32>());
        assert_eq!(one.len(), 64);
        assert_ne!(one, other);
        assert_eq!(random_hex::<3>().len(), 6);
    }

    #[test]
    fn a_new_directory_is_private() {
        let parent = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| new_private_dir(parent.path(), "a-").unwrap());
        assert_ne!(one, other);
        assert_eq!(fs::metadata(&one).unwrap().permissions().mode() & 0o777, 0o700);
        new_private_dir(&parent.path().join("none"), "a-").unwrap_err();
    }

    #[test]
    fn an_atomic_write_leaves_only_the_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.b");
        write(&path, b"one", Access::Public).unwrap();
        write(&path, b"two", Access::Private).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
