//! Encryption of job arguments.
//!
//! Encrypted arguments are the JSON object `{"$encrypted":"1.KEY.DATA"}`. `1` is the format version
//! and `KEY` identifies the key. `DATA` is the base64 of a salt and a ChaCha20-Poly1305 ciphertext.
//! The kind is authenticated, so a ciphertext cannot be passed to the handler of another kind.

use std::fmt;

use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use ring::{aead, hmac};

use crate::WorkError;

const PREFIX: &str = r#"{"$encrypted":""#;
const SUFFIX: &str = r#""}"#;
const SALT_BYTES: usize = 16;

/// The keys of [encrypted](crate::Kind::encrypted) arguments. The first encrypts, and all decrypt.
///
/// To rotate, append the new key on every node, and then move it to the front. Remove the old key
/// when its jobs have ended.
#[derive(Clone, Default)]
pub struct Keys(Vec<Key>);

#[derive(Clone)]
struct Key {
    id: String,
    secret: hmac::Key,
}

impl Keys {
    /// Parses one key of 64 hexadecimal digits per line. `#` starts a comment.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] names the line, but never its content.
    pub fn parse(text: &str) -> Result<Self, WorkError> {
        let invalid = |problem: &str| {
            WorkError::Invalid(format!("{problem}: create a key with `openssl rand -hex 32`"))
        };
        let mut keys = Vec::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let digits = line.split('#').next().unwrap_or_default().trim();
            if !digits.is_empty() {
                let problem = || invalid(&format!("line {number} is not 64 hexadecimal digits"));
                keys.push(Key::parse(digits).ok_or_else(problem)?);
            }
        }
        if keys.is_empty() { Err(invalid("the list of keys is empty")) } else { Ok(Self(keys)) }
    }

    /// Returns whether there is no key, so that nothing can be encrypted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn require(&self, kind: &str) -> Result<(), WorkError> {
        if self.0.is_empty() {
            return Err(WorkError::Invalid(format!(
                "kind {kind:?} encrypts its arguments, but this node has no key: set work.key_file"
            )));
        }
        Ok(())
    }

    /// Encrypts `args`. `salt` must be random.
    pub(crate) fn seal(&self, kind: &str, args: String, salt: u128) -> Result<String, WorkError> {
        self.require(kind)?;
        let (key, salt, mut data) = (&self.0[0], salt.to_be_bytes(), args.into_bytes());
        let (cipher, nonce) = key.cipher(&salt);
        cipher
            .seal_in_place_append_tag(nonce, aead::Aad::from(kind), &mut data)
            .expect("the cipher accepts 256 GiB");
        let data = BASE64.encode([&salt[..], &data].concat());
        Ok(format!("{PREFIX}1.{}.{data}{SUFFIX}", key.id))
    }

    /// Decrypts `args`. Returns `None` if they are not encrypted.
    pub(crate) fn open(&self, kind: &str, args: &str) -> Result<Option<String>, String> {
        let Some(sealed) = args.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX))
        else {
            return Ok(None);
        };
        let (id, data) = (sealed.strip_prefix("1.").and_then(|rest| rest.split_once('.')))
            .ok_or("the arguments are encrypted in an unknown format: upgrade this node")?;
        let key = self.0.iter().find(|key| key.id == id).ok_or_else(|| {
            format!("the arguments are encrypted with key {id:.8}: add it to work.key_file")
        })?;
        let args = key.open(kind, data);
        Ok(Some(args.ok_or("the encrypted arguments are damaged or belong to another kind")?))
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|key| &key.id)).finish()
    }
}

impl Key {
    fn parse(digits: &str) -> Option<Self> {
        let bytes: [u8; 32] = purlin_core::text::parse_hex(digits)?.try_into().ok()?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &bytes);
        let id = u32::from_be_bytes(*hmac::sign(&secret, b"key id").as_ref().first_chunk()?);
        Some(Self { id: format!("{id:08x}"), secret })
    }

    /// Derives a key for one message. Random nonces under one key are safe for only 2^32 messages,
    /// which a busy cluster enqueues in a day.
    fn cipher(&self, salt: &[u8; SALT_BYTES]) -> (aead::LessSafeKey, aead::Nonce) {
        let derived = hmac::sign(&self.secret, salt);
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, derived.as_ref())
            .expect("a SHA-256 tag has the 32 bytes of a key");
        (aead::LessSafeKey::new(key), aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]))
    }

    fn open(&self, kind: &str, data: &str) -> Option<String> {
        let mut data = BASE64.decode(data).ok()?;
        let (salt, ciphertext) = data.split_first_chunk_mut()?;
        let (cipher, nonce) = self.cipher(salt);
        let args = cipher.open_in_place(nonce, aead::Aad::from(kind), ciphertext).ok()?;
        String::from_utf8(args.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGS: &str = r#"{"card":"4242"}"#;
    const SEALED: &str = r#"{"$encrypted":"1.3fc3b419.AAAAAAAAAAAAAAAAAAAABxNQuJM0C0za0GQeaIwy6D87bvg0fHDlAT5+JsYSnlk"}"#;

    fn keys(digits: &[&str]) -> Keys {
        let lines: Vec<_> = digits.iter().map(|digit| digit.repeat(64)).collect();
        Keys::parse(&lines.join("\n")).unwrap()
    }

    #[test]
    fn the_stored_format_is_stable() {
        assert_eq!(keys(&["a"]).seal("pay", ARGS.into(), 7).unwrap(), SEALED);
    }

    #[test]
    fn an_old_key_decrypts_until_it_is_removed() {
        assert_eq!(keys(&["b", "a"]).open("pay", SEALED).unwrap().unwrap(), ARGS);
        assert!(keys(&["b"]).open("pay", SEALED).unwrap_err().contains("work.key_file"));
    }

    #[test]
    fn a_changed_ciphertext_or_kind_is_detected() {
        assert!(keys(&["a"]).open("echo", SEALED).is_err());
        assert!(keys(&["a"]).open("pay", &SEALED.replacen("AAAA", "AAAB", 1)).is_err());
    }

    #[test]
    fn a_key_file_may_have_a_bom_comments_crlf_and_capitals() {
        let text = format!("\u{feff}# keys\r\n\r\n {} # March\r\n", "A".repeat(64));
        assert_eq!(Keys::parse(&text).unwrap().open("pay", SEALED).unwrap().unwrap(), ARGS);
    }

    #[test]
    fn an_invalid_key_is_not_quoted() {
        let error = Keys::parse("\nhunter2").unwrap_err().to_string();
        assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
    }
}
