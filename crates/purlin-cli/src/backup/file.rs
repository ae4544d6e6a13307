//! The backup file: a header, the optionally encrypted contents, and a checksum.
//!
//! docs/operations/backup.md specifies the layouts. In format 1 the contents are one piece. The
//! checksum covers the encrypted bytes, so damage and a wrong passphrase give different errors.
//! Format 2 has the same header, and is for backups with pages: see [`super::segments`].

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Write},
    num::NonZeroU32,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use bytes::{Buf as _, Bytes};
use purlin_command::files::{self, Secret};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{SHA256, SHA256_OUTPUT_LEN, digest},
    pbkdf2,
    rand::{SecureRandom as _, SystemRandom},
};

use super::segments::SegmentReader;

const MAGIC: &[u8] = b"PURLINBK";
const FORMAT_WHOLE: u32 = 1;
pub(super) const FORMAT_SEGMENTS: u32 = 2;
const SALT_BYTES: usize = 16;
/// The magic, the format, the number of iterations and the salt.
pub(super) const HEADER_BYTES: usize = MAGIC.len() + 4 + 4 + SALT_BYTES;
/// The PBKDF2 iterations for new files.
const ITERATIONS: u32 = if cfg!(test) { 10 } else { 600_000 };
/// Bounds the time that opening a file can take.
const ITERATIONS_MAX: u32 = 20_000_000;

/// The start of a file, and the key that follows from it.
pub(super) struct Header {
    pub(super) bytes: Vec<u8>,
    /// `None` if the file is not encrypted. The random salt makes the key unique to the file.
    pub(super) key: Option<LessSafeKey>,
}

impl Header {
    /// Creates the header of a new file.
    pub(super) fn new(format: u32, passphrase: Option<&Secret>) -> Self {
        let iterations = passphrase.map_or(0, |_| ITERATIONS);
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new()
            .fill(&mut salt)
            .expect("the operating system gives randomness after boot");
        let bytes = [MAGIC, &format.to_le_bytes(), &iterations.to_le_bytes(), &salt].concat();
        let key = passphrase
            .zip(NonZeroU32::new(iterations))
            .map(|(passphrase, iterations)| derive_key(passphrase, iterations, &salt));
        Self { bytes, key }
    }

    /// Derives the key from `bytes`, which are the first [`HEADER_BYTES`] of a file.
    pub(super) fn open(bytes: &[u8], passphrase: Option<&Secret>) -> Result<Self, String> {
        let mut fields = &bytes[MAGIC.len() + 4..];
        let (iterations, salt) = (fields.get_u32_le(), fields);
        if iterations > ITERATIONS_MAX {
            return Err(format!(
                "{iterations} key derivation rounds exceed limit {ITERATIONS_MAX}"
            ));
        }
        let key = match (NonZeroU32::new(iterations), passphrase) {
            (None, None) => None,
            // A passphrase also authenticates the file, so a plain substitute must not pass.
            (None, Some(_)) => {
                return Err("the file is not encrypted, but a passphrase was given".into());
            }
            (Some(_), None) => {
                return Err("the file is encrypted: pass --passphrase-file".to_owned());
            }
            (Some(iterations), Some(passphrase)) => Some(derive_key(passphrase, iterations, salt)),
        };
        Ok(Self { bytes: bytes.to_vec(), key })
    }
}

/// The contents of an opened file.
pub(super) enum Contents<R = File> {
    /// The verified contents of a file of format 1.
    Whole(Bytes),
    /// An open file of format 2. Its header is read, and its segments are read on demand.
    Segments(Box<SegmentReader<R>>),
}

/// Opens a file of either format.
pub(super) fn open(mut file: File, passphrase: Option<&Secret>) -> Result<Contents, String> {
    let unreadable = |error: io::Error| error.to_string();
    let mut bytes = Vec::new();
    (&mut file).take(HEADER_BYTES as u64).read_to_end(&mut bytes).map_err(unreadable)?;
    if !bytes.starts_with(MAGIC) {
        return Err("the file is not a Purlin backup".to_owned());
    }
    let format = (bytes.len() == HEADER_BYTES).then(|| (&bytes[MAGIC.len()..]).get_u32_le());
    match format {
        None | Some(FORMAT_WHOLE) => {
            file.read_to_end(&mut bytes).map_err(unreadable)?;
            decode(bytes, passphrase).map(Contents::Whole)
        }
        Some(FORMAT_SEGMENTS) => {
            let header = Header::open(&bytes, passphrase)?;
            Ok(Contents::Segments(Box::new(SegmentReader::new(file, header))))
        }
        Some(format) => Err(format!(
            "the file has format {format}, not {FORMAT_WHOLE} or {FORMAT_SEGMENTS}: it is damaged, or needs a newer release"
        )),
    }
}

/// Wraps `contents` in file format 1.
pub(super) fn encode(contents: &[u8], passphrase: Option<&Secret>) -> Vec<u8> {
    let header = Header::new(FORMAT_WHOLE, passphrase);
    let mut file = [header.bytes.as_slice(), contents].concat();
    if let Some(key) = &header.key {
        let aad = Aad::from(&header.bytes);
        let tag = key.seal_in_place_separate_tag(only_nonce(), aad, &mut file[HEADER_BYTES..]);
        file.extend(tag.expect("a backup is below the cipher's limit of 256 GiB").as_ref());
    }
    file.extend(digest(&SHA256, &file).as_ref());
    file
}

/// Verifies and decrypts a `file` of format 1, and returns its contents.
fn decode(mut file: Vec<u8>, passphrase: Option<&Secret>) -> Result<Bytes, String> {
    let checksum = file.split_off(file.len().saturating_sub(SHA256_OUTPUT_LEN));
    if file.len() < HEADER_BYTES || digest(&SHA256, &file).as_ref() != checksum {
        return Err("the file is damaged or truncated: its checksum does not match".to_owned());
    }
    let header = Header::open(&file[..HEADER_BYTES], passphrase)?;
    let body = &mut file[HEADER_BYTES..];
    let length = match &header.key {
        None => body.len(),
        Some(key) => {
            let opened = key.open_in_place(only_nonce(), Aad::from(&header.bytes), body);
            opened.map_err(|_unspecified| "the passphrase is wrong, or the file was altered")?.len()
        }
    };
    Ok(Bytes::from(file).slice(HEADER_BYTES..HEADER_BYTES + length))
}

/// Returns the nonce of format 1. It is constant, because a key encrypts only one message.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn derive_key(passphrase: &Secret, iterations: NonZeroU32, salt: &[u8]) -> LessSafeKey {
    let (mut key, passphrase) = ([0; 32], passphrase.reveal().as_bytes());
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, passphrase, &mut key);
    LessSafeKey::new(
        UnboundKey::new(&CHACHA20_POLY1305, &key).expect("ChaCha20 keys have 32 bytes"),
    )
}

/// Whether `path` is an encrypted backup.
pub(super) fn is_encrypted(path: &Path) -> bool {
    let mut header = [0; HEADER_BYTES];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && header.starts_with(MAGIC)
        && (&header[MAGIC.len() + 4..]).get_u32_le() > 0
}

/// Checks that the directory of `path` exists, and that writing would replace at most a backup.
pub(super) fn check_destination(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => directory_of(path).map(drop),
        Err(error) => Err(error),
        Ok(metadata) if !metadata.is_file() => Err(io::Error::other("it is not a regular file")),
        Ok(_) => {
            let mut start = Vec::new();
            File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
            match MAGIC.starts_with(&start) {
                true => Ok(()),
                false => Err(io::Error::other("it exists and is not a backup")),
            }
        }
    }
}

/// A file that is being written beside its destination. It is locked, and dropping it removes it.
pub(super) struct PartialFile {
    file: File,
    path: PathBuf,
}

impl PartialFile {
    /// Creates the file under a random name, so that two backups to `destination` can run at once.
    pub(super) fn create(destination: &Path) -> io::Result<Self> {
        remove_abandoned(destination).ok();
        let path =
            destination.with_added_extension(format!("{}.partial", files::random_hex::<4>()));
        let file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(&path)?;
        // On a file system without locks, no other backup can lock and remove it either.
        file.lock().ok();
        Ok(Self { file, path })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Replaces the destination atomically and durably. It must be in the same directory.
    pub(super) fn commit(self, destination: &Path) -> io::Result<()> {
        self.sync()?;
        fs::rename(&self.path, destination)?;
        directory_of(destination)?.sync_all()
    }
}

/// Keeps other backups from replacing the file `path`. Gives up after 30 s, because the caller's script may hold the lock.
pub(super) fn lock(path: &Path) -> Option<File> {
    for _ in 0..300 {
        let file = File::open(path).ok()?;
        match file.try_lock() {
            Ok(()) if file.metadata().ok()?.ino() == fs::metadata(path).ok()?.ino() => {
                return Some(file);
            }
            Err(fs::TryLockError::Error(_)) => return None,
            _ => std::thread::sleep(std::time::Duration::from_millis(100)),
        }
    }
    None
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After a commit, the path no longer exists.
        drop(fs::remove_file(&self.path));
    }
}

/// Removes the partial files of killed backups to `destination`.
fn remove_abandoned(destination: &Path) -> io::Result<()> {
    let is_random =
        |it: &OsStr| it.len() == 8 && it.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit);
    for entry in fs::read_dir(destination.with_file_name("."))? {
        let entry = entry?;
        let (path, stem) = (entry.path(), entry.path().with_extension(""));
        // An empty file may be so new that it has no lock yet.
        if path.extension().is_some_and(|it| it == "partial")
            && stem.extension().is_some_and(is_random)
            && stem.file_stem() == destination.file_name()
            && entry.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)
            // NFS locks only a file that is open for writing.
            && OpenOptions::new().write(true).open(&path).is_ok_and(|it| it.try_lock().is_ok())
        {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn directory_of(path: &Path) -> io::Result<File> {
    File::open(path.with_file_name("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut partial = PartialFile::create(path)?;
        partial.write_all(bytes)?;
        partial.commit(path)
    }

    #[test]
    fn damage_at_any_byte_is_detected() {
        for passphrase in [None, Some(&Secret::new("right"))] {
            let file = encode(b"contents", passphrase);
            assert_eq!(decode(file.clone(), passphrase).unwrap(), "contents");
            for at in 0..file.len() {
                let mut flipped = file.clone();
                flipped[at] ^= 1;
                decode(flipped, passphrase).unwrap_err();
                decode(file[..at].to_vec(), passphrase).unwrap_err();
            }
        }
    }

    #[test]
    fn encrypted_contents_need_the_right_passphrase() {
        let file = encode(b"contents", Some(&Secret::new("right")));
        assert!(!String::from_utf8_lossy(&file).contains("contents"));
        assert!(decode(file.clone(), None).unwrap_err().contains("--passphrase-file"));
        assert!(decode(file, Some(&Secret::new("other"))).unwrap_err().contains("is wrong"));
    }

    #[test]
    fn a_plain_file_cannot_replace_an_encrypted_one() {
        decode(encode(b"contents", None), Some(&Secret::new("right"))).unwrap_err();
    }

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, &Header::new(3, None).bytes).unwrap();
        assert!(open(File::open(&path).unwrap(), None).err().unwrap().contains("format 3"));
    }

    #[test]
    fn an_unfinished_backup_leaves_only_the_earlier_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, b"earlier").unwrap();
        PartialFile::create(&path).unwrap().write_all(b"later").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::read(&path).unwrap(), b"earlier");
    }

    #[test]
    fn a_backup_removes_only_the_partial_files_of_killed_backups_to_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.purlin");
        let mut running = PartialFile::create(&path).unwrap();
        running.write_all(b"data").unwrap();
        let names =
            ["a.purlin.0123abcd.partial", "b.purlin.0123abcd.partial", "a.purlin.x.partial"];
        names.iter().for_each(|it| fs::write(dir.path().join(it), b"data").unwrap());
        write(&path, b"data").unwrap();
        assert_eq!(names.map(|it| dir.path().join(it).exists()), [false, true, true]);
        running.commit(&path).unwrap();
    }

    #[test]
    fn only_a_backup_may_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, &encode(b"", None)).unwrap();
        check_destination(&path).unwrap();
        write(&path, b"notes").unwrap();
        check_destination(&path).unwrap_err();
        check_destination(dir.path()).unwrap_err();
    }

    #[test]
    fn a_backup_that_waits_for_another_locks_that_ones_file() {
        let directory = tempfile::tempdir().unwrap();
        let [path, next] = ["file", "next"].map(|it| directory.path().join(it));
        [&path, &next]
            .iter()
            .for_each(|it| fs::write(it, it.file_name().unwrap().as_encoded_bytes()).unwrap());
        let first = lock(&path).unwrap();
        std::thread::scope(|threads| {
            let second = threads.spawn(|| lock(&path).unwrap());
            fs::rename(&next, &path).unwrap();
            drop(first);
            assert_eq!(io::read_to_string(second.join().unwrap()).unwrap(), "next");
        });
    }
}
