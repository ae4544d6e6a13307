//! Issued tokens: their text, and the records that nodes store.
//!
//! A token is `purlin_ID_SECRET`, and a join token is `purlin_join_ID_SECRET`. The id is public. The
//! secret has 256 random bits, so a fast hash without a salt is enough to protect it at rest.

use std::borrow::Cow;

use purlin_core::{WallTime, text::hex};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::{Digest, Permissions};

const PREFIX: &str = "purlin_";
const JOIN_PREFIX: &str = "purlin_join_";
const ID_DIGITS: usize = 16;
const SECRET_DIGITS: usize = 64;

/// The version of the stored [`Record`].
const VERSION: u8 = 1;

/// Builds a token's id from random bytes.
#[must_use]
pub fn new_id(random: [u8; ID_DIGITS / 2]) -> String {
    hex(&random)
}

/// Whether `text` has the form of an id.
#[must_use]
pub fn is_id(text: &str) -> bool {
    is_hex(text, ID_DIGITS)
}

/// Builds the text of a bearer token from its id and random bytes.
#[must_use]
pub fn bearer_text(id: &str, random: [u8; SECRET_DIGITS / 2]) -> String {
    format!("{PREFIX}{id}_{}", hex(&random))
}

/// Derives the text of a join token from the authority's private key.
///
/// A join never sends its token, so the issuing node needs the text and not only a hash. It derives
/// the text again instead of storing it.
#[must_use]
pub fn join_text(id: &str, authority_key: &[u8]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, authority_key);
    let secret = hmac::sign(&key, format!("purlin join token 1 {id}").as_bytes());
    format!("{JOIN_PREFIX}{id}_{}", hex(secret.as_ref()))
}

/// Returns the id in `text`, if it has the form of a bearer token.
#[must_use]
pub fn bearer_id(text: &str) -> Option<&str> {
    id_in(text.strip_prefix(PREFIX)?)
}

/// Returns the id in `text`, if it has the form of a join token.
#[must_use]
pub fn join_id(text: &str) -> Option<&str> {
    id_in(text.strip_prefix(JOIN_PREFIX)?)
}

fn id_in(text: &str) -> Option<&str> {
    let (id, secret) = text.split_once('_')?;
    (is_id(id) && is_hex(secret, SECRET_DIGITS)).then_some(id)
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Replaces the secret of each issued token in `text` with `...`.
#[must_use]
pub fn redact(text: &str) -> Cow<'_, str> {
    let mut redacted = Cow::Borrowed(text);
    for prefix in [PREFIX, JOIN_PREFIX] {
        let public = prefix.len() + ID_DIGITS + 1;
        for (at, _) in text.match_indices(prefix) {
            let token = text.get(at..at + public + SECRET_DIGITS).unwrap_or_default();
            if token.strip_prefix(prefix).and_then(id_in).is_some() {
                redacted = Cow::Owned(redacted.replace(&token[public..], "..."));
            }
        }
    }
    redacted
}

/// What the cluster stores about a token. It never changes and holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// The token's label. For a join token, the name of the new node.
    pub name: String,
    /// When the token was created.
    pub created_at: WallTime,
    /// The caller that created the token.
    pub created_by: String,
    /// The first moment at which the token is invalid, if there is one.
    pub expires_at: Option<WallTime>,
    /// What the token is for.
    pub purpose: Purpose,
}

/// What a token is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Purpose {
    /// Requests to the API of any node.
    Bearer {
        /// The hash of the token's text.
        digest: Digest,
        /// What the token may do.
        permissions: Permissions,
        /// The requests per second that each node admits.
        rate_max: Option<u32>,
        /// The size limit of a request body.
        body_bytes_max: Option<u32>,
    },
    /// One join.
    Join {
        /// The only node that accepts the token, so that one lock decides between two uses.
        issuer: String,
    },
}

impl Record {
    /// Encodes the record as a version byte and JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [vec![VERSION], serde_json::to_vec(self).expect("a record is plain data")].concat()
    }

    /// Decodes a record. Returns `None` for another version or an unknown field, because ignoring a
    /// restriction of a later release would widen the token.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes.strip_prefix(&[VERSION])?).ok()
    }

    /// Whether the token has expired at `now`.
    #[must_use]
    pub fn has_expired(&self, now: WallTime) -> bool {
        self.expires_at.is_some_and(|at| now >= at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;

    const ID: &str = "0101010101010101";
    const VERSION_1: &str = include_str!("../fixtures/records-1.jsonl");

    fn stored(line: &str) -> Vec<u8> {
        [&[1], line.as_bytes()].concat()
    }

    #[test]
    fn records_of_version_1_are_readable() {
        let records: Vec<_> =
            VERSION_1.lines().map(|line| Record::decode(&stored(line)).unwrap()).collect();
        let bearer = Purpose::Bearer {
            digest: Digest::of(b"abc"),
            permissions: Permissions {
                role: Role::Operate,
                grants: vec!["kv:shop/".parse().unwrap(), "jobs".parse().unwrap()],
            },
            rate_max: Some(100),
            body_bytes_max: None,
        };
        assert_eq!((&*records[0].name, &records[0].purpose), ("shop", &bearer));
        assert_eq!(records[1].purpose, Purpose::Join { issuer: "n1".to_owned() });
        assert!(!records[1].has_expired(WallTime::from_millis(1_999)));
        assert!(records[1].has_expired(WallTime::from_millis(2_000)));
        for (record, line) in records.iter().zip(VERSION_1.lines()) {
            assert_eq!(record.encode(), stored(line));
        }
    }

    #[test]
    fn a_record_of_a_later_release_grants_nothing() {
        let line = VERSION_1.lines().next().unwrap();
        assert_eq!(Record::decode(&[&[2], line.as_bytes()].concat()), None);
        for (old, new) in
            [("\"jobs\"", "\"streams\""), ("\"rate_max\"", "\"networks\":1,\"rate_max\"")]
        {
            assert_eq!(Record::decode(&stored(&line.replace(old, new))), None, "{new}");
        }
    }

    #[test]
    fn a_join_token_is_not_a_bearer_token() {
        let (bearer, join) = (bearer_text(ID, [7; 32]), join_text(ID, b"key"));
        assert_eq!((bearer_id(&bearer), join_id(&bearer)), (Some(ID), None));
        assert_eq!((bearer_id(&join), join_id(&join)), (None, Some(ID)));
    }

    #[test]
    fn a_join_token_depends_on_the_id_and_the_key() {
        let secret = |id, key| join_text(id, key).rsplit('_').next().unwrap().to_owned();
        assert_ne!(secret(ID, b"key"), secret(ID, b"other"));
        assert_ne!(secret(ID, b"key"), secret("0202020202020202", b"key"));
    }

    #[test]
    fn redaction_removes_only_secrets() {
        let text = format!("é/{}?purlin_é={}", bearer_text(ID, [7; 32]), join_text(ID, b"key"));
        assert_eq!(redact(&text), format!("é/purlin_{ID}_...?purlin_é=purlin_join_{ID}_..."));
    }
}
