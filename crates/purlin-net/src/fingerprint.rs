//! Change detection for certificate and key files.

use std::path::Path;

use ring::digest;

use crate::certs;

/// A hash that detects changed file contents without keeping a copy of the secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(crate) fn of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self::of_contents(texts.into_iter().map(|text| Some(text.as_bytes())))
    }

    /// Hashes the current contents of the files. An unreadable file counts as changed.
    pub(crate) fn of_files<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Self {
        Self::of_contents(paths.into_iter().map(|path| certs::read(path).ok()))
    }

    fn of_contents(contents: impl IntoIterator<Item = Option<impl AsRef<[u8]>>>) -> Self {
        let mut all = digest::Context::new(&digest::SHA256);
        for content in contents {
            // Hash fixed-length digests, so that different lists never produce the same input.
            match content {
                Some(content) => {
                    all.update(digest::digest(&digest::SHA256, content.as_ref()).as_ref());
                }
                None => all.update(&[0; 32]),
            }
        }
        Self(*all.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_that_vanished_differs_from_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let gone = Fingerprint::of_files([&*path]);
        fs::write(&path, "").unwrap();
        let empty = Fingerprint::of_files([&*path]);
        assert!(gone != empty && empty == Fingerprint::of([""]));
    }
}
