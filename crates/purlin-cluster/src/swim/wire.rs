//! The wire format: a packet is one message, followed by as many membership updates as fit.
//!
//! A packet does not name its sender or recipient: the datagram seal and the TLS channel both
//! authenticate the two identities, incarnations included.

use std::sync::Arc;

use purlin_core::postcard;
use purlin_core::{Fnv1a, NodeId, NodeName};
use serde::{Deserialize, Serialize};

use super::member::{DownReason, Meta, Refutation, Status};

/// The version of the packet layout. Packets of another version are dropped and counted.
pub(crate) const WIRE_VERSION: u8 = 1;
/// The largest packet on the control channel; a longer state is sent in several.
pub(crate) const CONTROL_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of updates read from one packet; the rest are ignored.
pub(crate) const UPDATES_MAX: usize = 4_096;

/// The header of every packet. The sender's refutation counter and metadata version typically take
/// two bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) version: u8,
    pub(crate) refutation: Refutation,
    pub(crate) meta_version: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Requests an `Ack` with the same `seq`.
    Ping {
        seq: u32,
    },
    Ack {
        seq: u32,
    },
    /// Asks the receiver to ping `target` and reply with `IndirectAck`, or with `Nack` on timeout.
    PingReq {
        seq: u32,
        target: NodeId,
    },
    IndirectAck {
        seq: u32,
        refutation: Refutation,
    },
    /// Reports that the helper is alive but has no ack from the target either.
    Nack {
        seq: u32,
    },
    /// Carries only the piggybacked updates.
    Gossip,
    /// The hash of the sender's state. The receiver sends its full state if its own hash differs.
    SyncDigest {
        digest: u64,
    },
    /// The updates are part of the sender's full state. `answer` requests the receiver's full
    /// state.
    SyncState {
        answer: bool,
    },
    /// Asks the receiver to acknowledge this packet's updates with `AnnounceAck`.
    Announce {
        seq: u32,
    },
    AnnounceAck {
        seq: u32,
    },
    /// Answers a digest that differs, with one digest per bucket of members. The receiver sends
    /// the buckets that differ, and a `SyncWant` for them. Sent only to a member with an offer.
    SyncBuckets {
        digests: Vec<u64>,
    },
    /// Requests the state of the members in `buckets`, a bit set.
    SyncWant {
        buckets: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Update {
    /// A state change of a member that the receiver should already know.
    Status { name: NodeName, status: Status, why: Option<DownReason>, by: Vec<NodeName> },
    /// A member's full record, including its metadata.
    Full {
        name: NodeName,
        status: Status,
        why: Option<DownReason>,
        meta_version: u32,
        meta: Arc<Meta>,
    },
}

/// A packet being written: never longer than its bound.
#[derive(Debug)]
pub(crate) struct Writer {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Writer {
    pub(crate) fn new(bytes_max: usize, header: Header, message: &Message) -> Self {
        let bytes = encode(&(header, message), Vec::with_capacity(64));
        assert!(bytes.len() <= bytes_max, "a bare message of {} bytes fits", bytes.len());
        Self { bytes, bytes_max }
    }

    /// Appends `update` if it fits whole.
    pub(crate) fn push(&mut self, update: &Update) -> bool {
        let before = self.bytes.len();
        self.bytes = encode(update, std::mem::take(&mut self.bytes));
        if self.bytes.len() > self.bytes_max {
            self.bytes.truncate(before);
            return false;
        }
        true
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

fn encode<T: Serialize>(value: &T, onto: Vec<u8>) -> Vec<u8> {
    postcard::to_extend(value, onto).expect("membership messages are always encodable")
}

pub(crate) fn encoded_len<T: Serialize>(value: &T) -> usize {
    encode(value, Vec::new()).len()
}

/// A successfully decoded packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) header: Header,
    pub(crate) message: Message,
    pub(crate) updates: Vec<Update>,
}

/// Why a packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("membership packet of {0} bytes exceeds limit {CONTROL_BYTES_MAX}")]
    TooLong(usize),
    #[error("membership packet has version {0}, expected {WIRE_VERSION}")]
    Version(u8),
    #[error("membership packet is malformed at byte {0}")]
    Malformed(usize),
}

pub(crate) fn read(bytes: &[u8]) -> Result<Packet, ReadError> {
    if bytes.len() > CONTROL_BYTES_MAX {
        return Err(ReadError::TooLong(bytes.len()));
    }
    match bytes.first() {
        Some(&WIRE_VERSION) => {}
        Some(&other) => return Err(ReadError::Version(other)),
        None => return Err(ReadError::Malformed(0)),
    }
    let malformed = |rest: &[u8]| ReadError::Malformed(bytes.len() - rest.len());
    let ((header, message), mut rest) =
        postcard::take_from_bytes::<(Header, Message)>(bytes).map_err(|_cause| malformed(bytes))?;
    let mut updates = Vec::new();
    while !rest.is_empty() && updates.len() < UPDATES_MAX {
        let (update, after) =
            postcard::take_from_bytes::<Update>(rest).map_err(|_cause| malformed(rest))?;
        updates.push(update);
        rest = after;
    }
    Ok(Packet { header, message, updates })
}

/// Hashes the concatenation of `parts`, equally on every node and release. The bits are mixed
/// afterwards, because plain FNV gives similar hashes to names that differ only in the last letter.
pub(crate) fn stable_hash(parts: &[&[u8]]) -> u64 {
    let mut hash = parts.iter().fold(Fnv1a::new(), |hash, part| hash.update(part)).finish();
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::Incarnation;

    use super::{super::member::State, *};

    fn header() -> Header {
        Header { version: WIRE_VERSION, refutation: Refutation(3), meta_version: 1 }
    }

    fn name() -> impl Strategy<Value = NodeName> {
        "[a-z][a-z0-9]{0,10}".prop_map(|name| NodeName::parse(&name).unwrap())
    }

    fn update() -> impl Strategy<Value = Update> {
        (name(), any::<u64>(), any::<u32>(), 0_usize..4, proptest::collection::vec(name(), 0..4))
            .prop_map(|(name, incarnation, refutation, state, by)| {
                let status = Status {
                    incarnation: Incarnation(incarnation),
                    refutation: Refutation(refutation),
                    state: [State::Alive, State::Suspect, State::Down, State::Left][state],
                };
                if by.len() % 2 == 0 {
                    Update::Status { name, status, why: Some(DownReason::Silent), by }
                } else {
                    let mut meta = Meta::new("[::1]:7400".parse().unwrap());
                    meta.roles = by.iter().map(ToString::to_string).collect();
                    Update::Full {
                        name,
                        status,
                        why: None,
                        meta_version: refutation,
                        meta: Arc::new(meta),
                    }
                }
            })
    }

    proptest! {
        #[test]
        fn a_packet_round_trips(updates in proptest::collection::vec(update(), 0..30), seq: u32) {
            let message = Message::Announce { seq };
            let mut writer = Writer::new(CONTROL_BYTES_MAX, header(), &message);
            for update in &updates { prop_assert!(writer.push(update)); }
            prop_assert_eq!(read(&writer.finish()), Ok(Packet { header: header(), message, updates }));
        }

        #[test]
        fn a_packet_holds_only_the_updates_that_fit(
            updates in proptest::collection::vec(update(), 0..60), bytes_max in 400_usize..1_200,
        ) {
            let mut writer = Writer::new(bytes_max, header(), &Message::Gossip);
            let taken: Vec<_> = updates.into_iter().filter(|update| writer.push(update)).collect();
            let bytes = writer.finish();
            prop_assert!(bytes.len() <= bytes_max);
            prop_assert_eq!(read(&bytes).unwrap().updates, taken);
        }

        #[test]
        fn garbage_is_refused_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _read_or_refused = read(&bytes);
        }

        #[test]
        fn a_damaged_packet_is_read_or_refused_without_a_panic(
            updates in proptest::collection::vec(update(), 0..10), at: prop::sample::Index, with: u8,
        ) {
            let mut writer = Writer::new(CONTROL_BYTES_MAX, header(), &Message::Gossip);
            for update in &updates { writer.push(update); }
            let mut bytes = writer.finish();
            let at = at.index(bytes.len());
            bytes[at] = with;
            let _read_or_refused = read(&bytes);
            let _read_or_refused = read(&bytes[..at]);
        }
    }

    #[test]
    fn a_version_error_names_the_version() {
        assert_eq!(read(&[9, 0, 0]), Err(ReadError::Version(9)));
        assert_eq!(read(&[]), Err(ReadError::Malformed(0)));
    }

    #[test]
    fn an_idle_ping_is_small() {
        let bytes = Writer::new(1_100, header(), &Message::Ping { seq: 100_000 }).finish();
        assert!(bytes.len() <= 8, "{} bytes", bytes.len());
    }
}
