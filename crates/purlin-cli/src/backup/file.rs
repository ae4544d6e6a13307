//! The backup file: a header, the optionally encrypted contents, and a checksum.
//!
//! docs/operations/backup.md specifies the layout. The checksum covers the encrypted bytes, so
//! damage and a wrong passphrase give different errors.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    num::NonZeroU32,
    path::Path,
};

use bytes::{Buf as _, Bytes};
use purlin_command::files::{self, Secret};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{SHA256, SHA256_OUTPUT_LEN, digest},
    pbkdf2,
    rand::{SecureRandom as _, SystemRandom},
};

const MAGIC: &[u8] = b"PURLINBK";
const FORMAT: u32 = 1;
const SALT_BYTES: usize = 16;
/// The magic, the format, the number of iterations and the salt.
const HEADER_BYTES: usize = MAGIC.len() + 4 + 4 + SALT_BYTES;
/// The PBKDF2 iterations for new files.
const ITERATIONS: u32 = if cfg!(test) { 10 } else { 600_000 };
/// Bounds the time that opening a file can take.
const ITERATIONS_MAX: u32 = 20_000_000;

/// Wraps `contents` in the file format.
pub(super) fn encode(contents: &[u8], passphrase: Option<&Secret>) -> Vec<u8> {
    let iterations = passphrase.map_or(0, |_| ITERATIONS);
    let mut salt = [0; SALT_BYTES];
    SystemRandom::new().fill(&mut salt).expect("the operating system gives randomness after boot");
    let mut file =
        [MAGIC, &FORMAT.to_le_bytes(), &iterations.to_le_bytes(), &salt, contents].concat();
    if let Some((passphrase, iterations)) = passphrase.zip(NonZeroU32::new(iterations)) {
        let (key, nonce) = derive_key(passphrase, iterations, &salt);
        let (header, body) = file.split_at_mut(HEADER_BYTES);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(header), body);
        file.extend(tag.expect("a backup is below the cipher's limit of 256 GiB").as_ref());
    }
    file.extend(digest(&SHA256, &file).as_ref());
    file
}

/// Verifies and decrypts `file`, and returns its contents.
pub(super) fn decode(mut file: Vec<u8>, passphrase: Option<&Secret>) -> Result<Bytes, String> {
    if !file.starts_with(MAGIC) {
        return Err("the file is not a Purlin backup".to_owned());
    }
    let checksum = file.split_off(file.len().saturating_sub(SHA256_OUTPUT_LEN));
    if file.len() < HEADER_BYTES || digest(&SHA256, &file).as_ref() != checksum {
        return Err("the file is damaged or truncated: its checksum does not match".to_owned());
    }
    let (header, body) = file.split_at_mut(HEADER_BYTES);
    let mut fields = &header[MAGIC.len()..];
    let (format, iterations, salt) = (fields.get_u32_le(), fields.get_u32_le(), fields);
    if format != FORMAT {
        return Err(format!("the file has format {format}, not {FORMAT}: use a newer release"));
    }
    if iterations > ITERATIONS_MAX {
        return Err(format!("{iterations} key derivation rounds exceed limit {ITERATIONS_MAX}"));
    }
    let length = match (NonZeroU32::new(iterations), passphrase) {
        (None, None) => body.len(),
        // A passphrase also authenticates the file, so a plain substitute must not pass.
        (None, Some(_)) => {
            return Err("the file is not encrypted, but a passphrase was given".into());
        }
        (Some(_), None) => return Err("the file is encrypted: pass --passphrase-file".to_owned()),
        (Some(iterations), Some(passphrase)) => {
            let (key, nonce) = derive_key(passphrase, iterations, salt);
            let opened = key.open_in_place(nonce, Aad::from(header), body);
            opened.map_err(|_unspecified| "the passphrase is wrong, or the file was altered")?.len()
        }
    };
    Ok(Bytes::from(file).slice(HEADER_BYTES..HEADER_BYTES + length))
}

/// Derives the key of one file. The random salt makes it unique, so the nonce is constant.
fn derive_key(passphrase: &Secret, iterations: NonZeroU32, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let (mut key, passphrase) = ([0; 32], passphrase.reveal().as_bytes());
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, passphrase, &mut key);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("ChaCha20 keys have 32 bytes");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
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

/// Replaces `path` atomically and durably, even if another backup to the same path is running.
pub(super) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let partial = path.with_added_extension(format!("{}.partial", files::random_hex::<4>()));
    files::write_through(&partial, path, bytes, files::Access::Private)?;
    directory_of(path)?.sync_all()
}

fn directory_of(path: &Path) -> io::Result<File> {
    File::open(path.with_file_name("."))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let mut file = encode(b"", None)[..HEADER_BYTES].to_vec();
        file[MAGIC.len()] = 2;
        file.extend(digest(&SHA256, &file).as_ref());
        assert!(decode(file, None).unwrap_err().contains("format 2"));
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
}
