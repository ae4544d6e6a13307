//! The lines of an audit log and their hash chain.
//!
//! A line is one JSON object. Its last field, `hash`, is the SHA-256 of the text before `,"hash":`.
//! That text includes `prev`, the hash of the previous line.
//!
//! # Guarantees
//! The chain has no secret. It shows a line that was changed, inserted or removed between others.
//! It does not show that the newest or the oldest lines were removed, or that all later hashes were
//! computed again. A [`Head`] that was kept elsewhere shows both, up to its own line.

#[cfg(test)]
mod tests;

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{Digest, token::redact};

/// The version of a line. A later release may add fields without changing it.
const VERSION: u8 = 1;

const HASH_FIELD: &str = ",\"hash\":\"";

/// The longest text in a field, in characters. Longer text is shortened.
const TEXT_CHARS_MAX: usize = 512;

/// An administrative request at one stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Act {
    /// The time of this stage, in Unix milliseconds.
    pub at_ms: u64,
    /// The node that served the request.
    pub node: String,
    /// The caller, such as `admin`, `token:NAME:ID` or `oidc:SUBJECT`.
    pub who: String,
    /// The IP address of the client, or of its proxy.
    pub from: String,
    /// The method, path and query.
    pub what: String,
    /// The stage or the result.
    pub outcome: Outcome,
    /// The number of the entry that recorded the start of this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started: Option<u64>,
    /// What the handler did, or the code of its error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The stage or the result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The handler is about to run. Without a later entry, the result is unknown.
    Started,
    /// The request succeeded.
    Done,
    /// The request failed and changed nothing.
    NotDone,
    /// The request may have taken effect.
    Unknown,
    /// The caller lacked the permission.
    Refused,
}

impl Outcome {
    /// Returns the name used in a line.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Done => "done",
            Self::NotDone => "not_done",
            Self::Unknown => "unknown",
            Self::Refused => "refused",
        }
    }
}

impl Act {
    /// Removes the secrets of issued tokens from the texts, and shortens them.
    #[must_use]
    pub fn sanitized(mut self) -> Self {
        for text in [&mut self.who, &mut self.what].into_iter().chain(&mut self.detail) {
            *text = redact(text).chars().take(TEXT_CHARS_MAX).collect();
        }
        self
    }
}

/// An act with its position in the chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Entry {
    #[serde(rename = "v")]
    version: u8,
    /// The entry's number, from 1.
    pub seq: u64,
    /// The recorded act.
    #[serde(flatten)]
    pub act: Act,
    /// How many entries the node failed to write since the previous one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lost: u64,
    /// The hash of the previous entry. The first entry has none.
    pub prev: Option<Digest>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The number and hash of an entry, written `SEQ:HASH`. It depends on all earlier entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The entry's number.
    pub seq: u64,
    /// The entry's hash.
    pub hash: Digest,
}

impl fmt::Display for Head {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.seq, self.hash)
    }
}

impl FromStr for Head {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.trim().split_once(':');
        let head = parts.and_then(|(seq, hash)| {
            Some(Self { seq: seq.parse().ok()?, hash: Digest::parse(hash)? })
        });
        head.ok_or("a head is a number, a colon and 64 hexadecimal digits")
    }
}

/// Builds the line that records `act` after `previous`, without a line ending.
#[must_use]
pub fn seal(act: Act, lost: u64, previous: Option<Head>) -> (String, Head) {
    let seq = previous.map_or(1, |head| head.seq.saturating_add(1));
    let entry = Entry { version: VERSION, seq, act, lost, prev: previous.map(|head| head.hash) };
    let json = serde_json::to_string(&entry).expect("an entry is plain data");
    let covered = json.strip_suffix('}').expect("an entry is an object");
    let hash = Digest::of(covered.as_bytes());
    (format!("{covered}{HASH_FIELD}{hash}\"}}"), Head { seq, hash })
}

/// Parses a line. Returns `None` if it is malformed or does not match its own hash.
#[must_use]
pub fn parse(line: &str) -> Option<(Entry, Head)> {
    let (covered, hash) = line.strip_suffix("\"}")?.rsplit_once(HASH_FIELD)?;
    let hash = Digest::parse(hash).filter(|hash| *hash == Digest::of(covered.as_bytes()))?;
    let entry: Entry = serde_json::from_str(&format!("{covered}}}")).ok()?;
    let head = Head { seq: entry.seq, hash };
    (entry.version == VERSION).then_some((entry, head))
}

/// Splits a file into lines. Omits an incomplete last line, which a crash during a write leaves.
#[must_use]
pub fn lines(file: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(file);
    let whole = text.split_inclusive('\n').filter(|it| it.ends_with('\n') || parse(it).is_some());
    whole.map(|line| line.trim_end_matches('\n').to_owned()).collect()
}

/// A defect of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Defect {
    /// A line is malformed or does not match its hash.
    #[error("a line after entry {after} was changed or damaged")]
    Changed {
        /// The last valid entry before the line, or 0.
        after: u64,
    },
    /// Two valid lines are not consecutive entries of one chain.
    #[error("entry {seq} does not continue entry {after}: lines were removed, moved or replaced")]
    Broken {
        /// The earlier line's number.
        after: u64,
        /// The later line's number.
        seq: u64,
    },
    /// The entry of a kept head has another hash.
    #[error("entry {0} differs from the kept head: the log was rewritten")]
    Rewritten(u64),
    /// The log ends before the entry of a kept head.
    #[error("the log ends before entry {0} of the kept head: its end was removed")]
    Truncated(u64),
    /// The log begins after the entry of a kept head.
    #[error("the log begins after entry {0} of the kept head: it was rotated out or removed")]
    TooOld(u64),
}

/// The result of [`verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verification {
    /// The number of the oldest valid entry.
    pub first: Option<u64>,
    /// The newest valid entry.
    pub head: Option<Head>,
    /// How many entries the node recorded as not written.
    pub lost: u64,
    /// The defects, in the order of the log. Empty if the log is intact.
    pub defects: Vec<Defect>,
}

/// Checks the chain of `lines`, and that it contains each head in `kept`.
#[must_use]
pub fn verify(lines: &[String], kept: &[Head]) -> Verification {
    let (mut found, mut unseen) = (Verification::default(), kept.to_vec());
    let mut follows_damage = false;
    for line in lines {
        let after = found.head.map_or(0, |head| head.seq);
        let Some((entry, head)) = parse(line) else {
            found.defects.extend((!follows_damage).then_some(Defect::Changed { after }));
            follows_damage = true;
            continue;
        };
        let continues =
            |it: Head| entry.prev == Some(it.hash) && it.seq.checked_add(1) == Some(head.seq);
        if !std::mem::take(&mut follows_damage) && !found.head.is_none_or(continues) {
            found.defects.push(Defect::Broken { after, seq: head.seq });
        }
        unseen.retain(|it| *it != head);
        found.first.get_or_insert(head.seq);
        found.lost = found.lost.saturating_add(entry.lost);
        found.head = Some(head);
    }
    let (first, last) = (found.first.unwrap_or(0), found.head.map_or(0, |head| head.seq));
    found.defects.extend(unseen.into_iter().map(|Head { seq, .. }| match seq {
        _ if seq > last => Defect::Truncated(seq),
        _ if seq < first => Defect::TooOld(seq),
        _ => Defect::Rewritten(seq),
    }));
    found
}
