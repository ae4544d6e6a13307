//! The encoding of a message in a frame of the `stream` channel.
//!
//! ```text
//! 1  version (high four bits, 1) and flags (bit 0: headers follow the topic)
//! 8  time of the publisher's hybrid logical clock, big endian; its node is the sending peer
//! 1  length of the topic, then the topic
//!    headers, if flagged: 1 count; each 1 name length, name, 2 value length (big endian), value
//!    payload: the rest of the frame
//! ```
//!
//! The head is built once per publish; every receiving node gets the same bytes.
//!
//! A version 2 frame marks a gap: messages were skipped at this position because the window or the
//! connection was full, or the receiver was unreachable. It is sent only to nodes that support it.
//!
//! ```text
//! 1  version 2 in the high four bits
//! 8  how many messages, big endian
//!    topic: the rest of the frame
//! ```
//!
//! A frame that begins with `0x33` holds a [`Count`] in postcard's encoding. It too is sent only to nodes
//! that support it.
//!
//! The remaining frames are sent only to members that have used an overlay.
//!
//! | first byte | channel | the rest |
//! |---|---|---|
//! | `0x30` | `stream` | a [`Mark`]: `passed` and `after`, eight bytes each, big endian |
//! | `0x31` | `stream` | a [`Position`], `epoch` and `count` likewise; then a version 1 or 2 frame |
//! | `0x32` | `stream` | a [`Tally`], in postcard's encoding |
//! | `0x40` | `control` | a frame of the interest tree, likewise |
//! | `0x41` | `bulk` for an entry, otherwise `control` | a frame of the message tree, likewise |
//!
//! An entry of the message tree holds an [`Envelope`], followed by a version 1 frame.

use purlin_core::postcard;
use purlin_core::{HlcTimestamp, hlc::NodeTag};
use serde::{Deserialize, Serialize};

use crate::{
    counts::Count,
    ledger::{Position, Tally},
    merge::Mark,
    message::{HEADERS_BYTES_MAX, HEADERS_MAX, Headers},
    plumtree::Frame,
};

const VERSION: u8 = 1;
const HAS_HEADERS: u8 = 1;
const GAP: u8 = 2 << 4;
const MARK: u8 = 3 << 4;
const NUMBERED: u8 = MARK + 1;
const TALLY: u8 = MARK + 2;
const COUNT: u8 = MARK + 3;

/// The largest head: version, time, topic and headers.
pub(crate) const HEAD_BYTES_MAX: usize = 10 + crate::TOPIC_BYTES_MAX + 1 + HEADERS_BYTES_MAX;

/// Appends the message head, which is everything except the payload. `headers` must be validated.
pub(crate) fn encode_head(
    topic: &str,
    published_at: HlcTimestamp,
    headers: &Headers,
    out: &mut Vec<u8>,
) {
    out.push(VERSION << 4 | if headers.is_empty() { 0 } else { HAS_HEADERS });
    out.extend_from_slice(&published_at.to_bytes()[..8]);
    out.push(
        u8::try_from(topic.len()).expect("a topic has at most 255 bytes: checked in Topic::parse"),
    );
    out.extend_from_slice(topic.as_bytes());
    if headers.is_empty() {
        return;
    }
    out.push(u8::try_from(headers.len()).expect("at most 16 headers: checked before publishing"));
    for (name, value) in headers.iter() {
        out.push(
            u8::try_from(name.len())
                .expect("a header name has at most 255 bytes: checked before publishing"),
        );
        out.extend_from_slice(name.as_bytes());
        let value_bytes = u16::try_from(value.len())
            .expect("headers have at most 1024 bytes: checked before publishing");
        out.extend_from_slice(&value_bytes.to_be_bytes());
        out.extend_from_slice(value.as_bytes());
    }
}

/// Encodes a gap frame, which reports that `missed` messages of `topic` were not sent.
pub(crate) fn encode_gap(topic: &str, missed: u64) -> Vec<u8> {
    [&[GAP], missed.to_be_bytes().as_slice(), topic.as_bytes()].concat()
}

/// Returns the topic and the number of missed messages if `frame` is a gap frame.
pub(crate) fn decode_gap(frame: &[u8]) -> Option<(&str, u64)> {
    let (&GAP, rest) = frame.split_first()? else { return None };
    let (missed, topic) = rest.split_first_chunk()?;
    Some((std::str::from_utf8(topic).ok()?, u64::from_be_bytes(*missed)))
}

pub(crate) fn encode_mark(mark: Mark) -> Vec<u8> {
    [&[MARK], mark.passed.to_be_bytes().as_slice(), mark.after.to_be_bytes().as_slice()].concat()
}

pub(crate) fn decode_mark(frame: &[u8]) -> Option<Mark> {
    let (&MARK, rest) = frame.split_first()? else { return None };
    let (passed, rest) = rest.split_first_chunk()?;
    Some(Mark {
        passed: u64::from_be_bytes(*passed),
        after: u64::from_be_bytes(*rest.first_chunk()?),
    })
}

/// Prefixes the head of a message, or a gap frame, with the position before it.
pub(crate) fn encode_numbered(before: Position, head: &[u8]) -> Vec<u8> {
    [&[NUMBERED][..], &before.epoch.to_be_bytes(), &before.count.to_be_bytes(), head].concat()
}

/// Returns the position and the inner frame if `frame` is numbered.
pub(crate) fn split_numbered(frame: &[u8]) -> Option<(Position, &[u8])> {
    let (&NUMBERED, rest) = frame.split_first()? else { return None };
    let (epoch, rest) = rest.split_first_chunk()?;
    let (count, rest) = rest.split_first_chunk()?;
    Some((Position { epoch: u64::from_be_bytes(*epoch), count: u64::from_be_bytes(*count) }, rest))
}

pub(crate) fn encode_tally(tally: &Tally) -> Vec<u8> {
    postcard::to_extend(tally, vec![TALLY]).expect("strings and integers always encode")
}

pub(crate) fn decode_tally(frame: &[u8]) -> Option<Tally> {
    let (&TALLY, rest) = frame.split_first()? else { return None };
    postcard::from_bytes(rest).ok()
}

pub(crate) fn encode_count(count: &Count) -> Vec<u8> {
    postcard::to_extend(count, vec![COUNT]).expect("strings and integers always encode")
}

pub(crate) fn decode_count(frame: &[u8]) -> Option<Count> {
    let (&COUNT, rest) = frame.split_first()? else { return None };
    postcard::from_bytes(rest).ok()
}

/// The two broadcasts. They are separate, so that messages cannot push interest out of a buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Tree {
    Interest = 0x40,
    Messages = 0x41,
}

impl Tree {
    pub(crate) const ALL: [Self; 2] = [Self::Interest, Self::Messages];
}

pub(crate) fn encode_tree(tree: Tree, frame: &Frame) -> Vec<u8> {
    postcard::to_extend(frame, vec![tree as u8]).expect("strings and integers always encode")
}

/// Returns the tree and the encoded frame if `frame` belongs to a tree.
pub(crate) fn split_tree(frame: &[u8]) -> Option<(Tree, &[u8])> {
    let (first, rest) = frame.split_first()?;
    Tree::ALL.into_iter().find(|tree| *tree as u8 == *first).map(|tree| (tree, rest))
}

/// The tags of the nodes for which a relayed message is special.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// These wait for a mark, because direct messages precede this one.
    pub(crate) marked: Vec<u64>,
    /// These only relay the message, because they are sent it directly.
    pub(crate) direct: Vec<u64>,
}

impl Envelope {
    /// Encodes the envelope, followed by the parts of a message frame.
    pub(crate) fn encode(&self, [head, payload]: [&[u8]; 2]) -> Vec<u8> {
        let envelope = postcard::to_vec(self).expect("integers always encode");
        [envelope.as_slice(), head, payload].concat()
    }

    /// Returns the envelope and the message frame.
    pub(crate) fn decode(bytes: &[u8]) -> postcard::Result<(Self, &[u8])> {
        postcard::take_from_bytes(bytes)
    }
}

/// A decoded message head that borrows from its frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Decoded<'a> {
    /// The topic name, not yet validated.
    pub(crate) topic: &'a str,
    time: [u8; 8],
    pub(crate) headers: Headers,
    /// Where the payload begins in the frame.
    pub(crate) payload_at: usize,
}

impl Decoded<'_> {
    pub(crate) fn published_at(&self, publisher: NodeTag) -> HlcTimestamp {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.time);
        bytes[8..].copy_from_slice(&publisher.0.to_be_bytes());
        HlcTimestamp::from_bytes(bytes)
    }
}

/// Why a peer's frame is not a valid message. The frame is dropped and counted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("message of version {0}, this node reads version {VERSION}")]
    Version(u8),
    #[error("message frame of {0} bytes ends inside its head")]
    Short(usize),
    #[error("message head is not UTF-8")]
    Text,
    #[error("message has headers above the limits")]
    Headers,
}

/// Reads the head of `frame`; the payload is everything from [`Decoded::payload_at`].
pub(crate) fn decode(frame: &[u8]) -> Result<Decoded<'_>, DecodeError> {
    let mut cursor = Cursor { frame, at: 0 };
    let [first] = cursor.array::<1>()?;
    if first >> 4 != VERSION {
        return Err(DecodeError::Version(first >> 4));
    }
    let time = cursor.array::<8>()?;
    let [topic_bytes] = cursor.array::<1>()?;
    let topic = cursor.text(usize::from(topic_bytes))?;
    let headers = if first & HAS_HEADERS == 0 { Headers::default() } else { cursor.headers()? };
    Ok(Decoded { topic, time, headers, payload_at: cursor.at })
}

struct Cursor<'a> {
    frame: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], DecodeError> {
        let taken =
            self.frame.get(self.at..self.at + bytes).ok_or(DecodeError::Short(self.frame.len()))?;
        self.at += bytes;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.take(N)?.try_into().expect("take returns exactly N bytes"))
    }

    fn text(&mut self, bytes: usize) -> Result<&'a str, DecodeError> {
        std::str::from_utf8(self.take(bytes)?).map_err(|_not_utf8| DecodeError::Text)
    }

    fn headers(&mut self) -> Result<Headers, DecodeError> {
        let [count] = self.array::<1>()?;
        if usize::from(count) > HEADERS_MAX {
            return Err(DecodeError::Headers);
        }
        let mut headers = Headers::default();
        for _ in 0..count {
            let [name_bytes] = self.array::<1>()?;
            let name = self.text(usize::from(name_bytes))?;
            let value_bytes = u16::from_be_bytes(self.array::<2>()?);
            headers.set(name, self.text(usize::from(value_bytes))?);
        }
        headers.check().map_err(|_above| DecodeError::Headers)?;
        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(pairs: &[(String, String)]) -> Headers {
        let mut headers = Headers::default();
        pairs.iter().for_each(|(name, value)| headers.set(name, value));
        headers
    }

    proptest! {
        #[test]
        fn a_message_frame_round_trips(
            topic in "[a-z/]{1,40}",
            stamp in any::<[u8; 16]>(),
            pairs in proptest::collection::vec(("[a-z-]{1,12}", ".{0,20}"), 0..5),
            payload in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let stamp = HlcTimestamp::from_bytes(stamp);
            let headers = headers(&pairs);
            prop_assume!(headers.check().is_ok());
            let mut frame = Vec::new();
            encode_head(&topic, stamp, &headers, &mut frame);
            prop_assert!(frame.len() <= HEAD_BYTES_MAX);
            frame.extend_from_slice(&payload);
            let decoded = decode(&frame).unwrap();
            prop_assert_eq!(decoded.topic, topic.as_str());
            prop_assert_eq!(decoded.published_at(stamp.node()), stamp);
            prop_assert_eq!(&decoded.headers, &headers);
            prop_assert_eq!(&frame[decoded.payload_at..], payload.as_slice());
        }

        #[test]
        fn decoding_random_bytes_never_panics(frame in proptest::collection::vec(any::<u8>(), 0..64), force in any::<bool>()) {
            let mut frame = frame;
            if force && let Some(first) = frame.first_mut() {
                *first = VERSION << 4 | HAS_HEADERS;
            }
            if let Ok(decoded) = decode(&frame) {
                prop_assert!(decoded.payload_at <= frame.len());
            }
        }

        #[test]
        fn half_a_head_is_refused(topic in "[a-z]{1,20}", cut in 0_usize..30) {
            let mut frame = Vec::new();
            encode_head(&topic, HlcTimestamp::from_bytes([7; 16]), &headers(&[("k".into(), "v".into())]), &mut frame);
            prop_assume!(cut < frame.len());
            prop_assert_eq!(decode(&frame[..cut]), Err(DecodeError::Short(cut)));
        }
    }

    #[test]
    fn an_unknown_frame_version_is_reported() {
        assert_eq!(decode(&[0x20, 0, 0]), Err(DecodeError::Version(2)));
    }

    #[test]
    fn a_gap_frame_is_decoded_only_as_a_gap() {
        let gap = encode_gap("a/b", 7);
        assert_eq!(decode_gap(&gap), Some(("a/b", 7)));
        assert_eq!(decode(&gap), Err(DecodeError::Version(2)));
        assert_eq!(decode_gap(&gap[..5]), None);
    }

    #[test]
    fn a_message_frame_is_not_decoded_as_a_gap() {
        let mut message = Vec::new();
        encode_head("a/b", HlcTimestamp::from_bytes([7; 16]), &Headers::default(), &mut message);
        assert_eq!(decode_gap(&message), None);
    }
}
