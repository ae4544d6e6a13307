//! Encrypts the data of events with one key for each subject, so that deleting the key forgets them.
//!
//! Stored data is the format version 1, a tag of 16 bytes and a ChaCha20-Poly1305 ciphertext. The tag
//! is an HMAC of the data, and selects the message's key. A repeated append thus gives the same bytes.
//!
//! A restore can bring another key of a subject. That one then encrypts new events, and the further keys still open theirs.

pub(crate) mod restore;
mod used;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ring::{aead, hmac, rand::SecureRandom as _};

pub(crate) use self::used::UsedKeys;
use crate::{
    Event, EventError, Scope,
    append::Draft,
    backend::{Commit, Freshness},
    event::body::{Body, Field},
    limits::check_text,
};

/// The records that hold the keys.
pub(crate) const PREFIX: &str = "k/";
/// The records that keep a restore from bringing a deleted key back. Each is named after a hash of that key.
pub(crate) const ERASURES: &str = "e/";
/// The records that hold the further keys of a subject, encrypted with its first key. So release 0.1.2, which deletes
/// only that one, forgets them all.
const FURTHER: &str = "l/";
const FORMAT: u8 = 1;
const TAG_BYTES: usize = 16;
const SECRET_BYTES: usize = 32;

struct Key(hmac::Key);

impl Key {
    fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// The first byte keeps the uses of the key apart.
    fn sign(&self, purpose: u8, bytes: &[u8]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(&[purpose]);
        context.update(bytes);
        context.sign()
    }

    fn hash(&self) -> String {
        let hash = self.sign(2, &[]);
        let start = hash.as_ref().first_chunk().expect("a SHA-256 tag has 32 bytes");
        format!("{:032x}", u128::from_be_bytes(*start))
    }

    fn cipher(&self, tag: &[u8]) -> (aead::LessSafeKey, aead::Nonce) {
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, self.sign(1, tag).as_ref())
            .expect("a SHA-256 tag has the 32 bytes of a key");
        (aead::LessSafeKey::new(key), aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]))
    }

    fn seal(&self, data: &[u8]) -> Vec<u8> {
        let (tag, mut data) = (self.sign(0, data), data.to_vec());
        let tag = &tag.as_ref()[..TAG_BYTES];
        let (cipher, nonce) = self.cipher(tag);
        let sealed = cipher.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut data);
        sealed.expect("the cipher accepts 256 GiB");
        [&[FORMAT], tag, &data].concat()
    }

    /// Returns `None` for data of another key of the subject.
    fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (tag, data) = sealed.strip_prefix(&[FORMAT])?.split_at_checked(TAG_BYTES)?;
        let (cipher, nonce) = self.cipher(tag);
        Some(cipher.open_in_place(nonce, aead::Aad::empty(), &mut data.to_vec()).ok()?.to_vec())
    }
}

/// Returns the name of the record which says that the key `secret` is deleted.
fn erasure_of(secret: &[u8]) -> String {
    format!("{ERASURES}{}", Key::new(secret).hash())
}

/// Returns the first key of a subject, and the keys in its record `further`.
fn open_all(first: Bytes, further: Option<&Bytes>) -> Vec<Bytes> {
    let further = further.and_then(|it| Key::new(&first).open(it)).unwrap_or_default();
    [first].into_iter().chain(further.chunks(SECRET_BYTES).map(Bytes::copy_from_slice)).collect()
}

/// Makes `secrets` the keys of `subject`, if its first key still has `version`.
fn store(commit: &mut Commit, subject: &str, version: u64, secrets: &[Bytes]) {
    let further = match secrets {
        [] | [_] => None,
        [first, further @ ..] => Some(Key::new(first).seal(&further.concat()).into()),
    };
    commit.checks.push((format!("{PREFIX}{subject}"), version));
    commit.writes.push((format!("{PREFIX}{subject}"), secrets.first().cloned()));
    commit.writes.push((format!("{FURTHER}{subject}"), further));
}

impl Scope {
    /// Deletes the key of `subject`, which makes the data of its events unreadable. Returns whether
    /// the key existed. A later event of the subject gets a new key. A restore into this scope does not
    /// bring the key back.
    ///
    /// # Limits
    /// Read models and backups keep what they have copied. The key's bytes stay in free disk space
    /// until it is reused.
    ///
    /// # Errors
    /// The subject is invalid, or the back end did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn forget(&self, subject: &str) -> Result<bool, EventError> {
        check_text("the subject", subject)?;
        let subjects = BTreeSet::from([subject]);
        while let Some((version, secrets)) =
            self.all_keys(&subjects, Freshness::Latest).await?.remove(subject)
        {
            let erasures =
                secrets.iter().map(|it| (erasure_of(it), Some(Bytes::from_static(&[FORMAT]))));
            let mut commit = Commit { checks: Vec::new(), writes: erasures.collect() };
            store(&mut commit, subject, version, &[]);
            if self.commit(&commit).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Encrypts the drafts that `sealed` lists with their subjects. Creates the missing keys.
    pub(crate) async fn seal(
        &self,
        drafts: &mut [Draft],
        sealed: &[(usize, &str)],
    ) -> Result<UsedKeys, EventError> {
        let subjects: BTreeSet<&str> = sealed.iter().map(|(_, subject)| *subject).collect();
        let keys = loop {
            let keys = self.keys(&subjects, Freshness::Latest).await?;
            let mut commit = Commit::default();
            for subject in subjects.iter().filter(|it| !keys.contains_key(**it)).take(1_000) {
                let mut secret = vec![0; SECRET_BYTES];
                let filled = ring::rand::SystemRandom::new().fill(&mut secret);
                filled.expect("the operating system gives randomness after boot");
                commit.checks.push((format!("{PREFIX}{subject}"), 0));
                commit.writes.push((format!("{PREFIX}{subject}"), Some(secret.into())));
            }
            if commit.writes.is_empty() {
                break keys;
            }
            self.commit(&commit).await.map_err(before_append)?;
        };
        for (at, subject) in sealed {
            let body = Body::parse(drafts[*at].body.clone()).expect("it was just encoded");
            let data = keys[*subject].seal(body.field(Field::Data));
            drafts[*at].body = Bytes::from(body.with(Field::Data, &data));
        }
        Ok(UsedKeys(keys.into_iter().map(|(subject, key)| (subject, key.hash())).collect()))
    }

    /// Decrypts the events that have a subject, or marks them as forgotten.
    pub(crate) async fn unseal(
        &self,
        events: &mut [Event],
        age: Freshness,
    ) -> Result<(), EventError> {
        let subjects: BTreeSet<&str> = events.iter().filter_map(Event::subject).collect();
        if subjects.is_empty() {
            return Ok(());
        }
        let keys = Box::pin(self.keys(&subjects, age)).await?;
        let mut unopened = Vec::new();
        for event in events {
            let Some(subject) = event.subject() else { continue };
            match keys.get(subject).map(|key| key.open(event.data())) {
                Some(None) => unopened.push(event),
                data => reveal(event, data.flatten()),
            }
        }
        let subjects = unopened.iter().filter_map(|it| it.subject()).collect();
        let all = Box::pin(self.all_keys(&subjects, age)).await?;
        for event in unopened {
            let secrets =
                event.subject().and_then(|it| all.get(it)).into_iter().flat_map(|it| &it.1);
            let data = secrets.map(|it| Key::new(it)).find_map(|key| key.open(event.data()));
            reveal(event, data);
        }
        Ok(())
    }

    /// Returns all keys of each subject that has one, with the version of its first key.
    async fn all_keys(
        &self,
        subjects: &BTreeSet<&str>,
        age: Freshness,
    ) -> Result<BTreeMap<String, (u64, Vec<Bytes>)>, EventError> {
        let names =
            subjects.iter().flat_map(|it| [format!("{PREFIX}{it}"), format!("{FURTHER}{it}")]);
        let records = self.records(&Vec::from_iter(names), age).await?;
        let keys =
            subjects.iter().zip(records.as_chunks().0).filter_map(|(subject, [first, further])| {
                let (first, further) = (first.as_ref()?, further.as_ref().map(|it| &it.value));
                Some((
                    (*subject).to_owned(),
                    (first.version, open_all(first.value.clone(), further)),
                ))
            });
        Ok(keys.collect())
    }

    async fn keys(
        &self,
        subjects: &BTreeSet<&str>,
        age: Freshness,
    ) -> Result<BTreeMap<String, Key>, EventError> {
        let names: Vec<_> = subjects.iter().map(|subject| format!("{PREFIX}{subject}")).collect();
        let records = self.records(&names, age).await?.into_iter().flatten();
        Ok(records.map(|it| (it.key[PREFIX.len()..].to_owned(), Key::new(&it.value))).collect())
    }
}

/// Gives `event` its decrypted data, or marks it as forgotten.
fn reveal(event: &mut Event, data: Option<Vec<u8>>) {
    event.is_forgotten = data.is_none();
    event.replace(Field::Data, &data.unwrap_or_default());
}

/// A key whose creation has an unknown outcome is harmless, and no event was sent yet.
fn before_append(error: EventError) -> EventError {
    match error {
        EventError::Store(crate::StoreError::Unknown(why)) => {
            crate::StoreError::Unavailable(format!("cannot create the key of a subject: {why}"))
                .into()
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_opens_unchanged_data() {
        let (key, other) = (Key::new(&[1; 32]), Key::new(&[2; 32]));
        let mut sealed = key.seal(b"ada@example.org");
        assert_eq!(key.open(&sealed).unwrap(), b"ada@example.org");
        assert_eq!((other.open(&sealed), key.open(b"")), (None, None));
        sealed[20] ^= 1;
        assert_eq!(key.open(&sealed), None);
    }
}
