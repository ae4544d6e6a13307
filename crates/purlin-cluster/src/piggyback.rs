//! Lets one other protocol attach its bytes to the membership's datagrams.
//!
//! Probes already reach every member, so measurements that travel with them need no packets of
//! their own. Release 0.1.0 drops a datagram with an attachment. A node therefore first sends an
//! *offer*, a valid membership packet that has no effect, and attaches bytes only for members that
//! have sent an offer or an attachment.

use purlin_core::NodeId;
use purlin_core::postcard;

use crate::swim::wire::{self, Header, Message};

/// The first byte of a datagram with an attachment. No membership packet has this version.
const MARKER: u8 = 0x80;
/// The marker and the attachment's length.
const PREFIX_BYTES: usize = 3;
/// Sequence numbers start at 1, so this message answers no probe.
const OFFER: Message = Message::Nack { seq: 0 };

/// What accompanies a membership datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attachment {
    /// The datagram has only the membership packet.
    None,
    /// The sender accepts attachments, and does not know whether the receiver does.
    Offer,
    /// The bytes of the other protocol.
    Bytes(Vec<u8>),
}

/// A protocol that travels with the membership's datagrams. The membership loop calls it, so its
/// methods must return quickly.
pub trait Piggyback: Send + Sync + 'static {
    /// Returns the attachment, of at most `bytes_max` bytes, for a datagram to `to`.
    fn outgoing(&self, to: &NodeId, bytes_max: usize) -> Attachment;

    /// Handles the attachment of a datagram from `from`.
    fn incoming(&self, from: &NodeId, attachment: Attachment);
}

/// Returns the size of the largest attachment that fits beside `packet`.
#[must_use]
pub fn space_beside(packet: &[u8]) -> usize {
    purlin_net::DATAGRAM_PAYLOAD_BYTES_MAX.saturating_sub(PREFIX_BYTES + packet.len())
}

/// Builds a datagram's payload. With an empty `packet`, only the [`Piggyback`] receives it.
#[must_use]
pub fn join(attachment: &[u8], packet: &[u8]) -> Vec<u8> {
    // The transport refuses a datagram long before the length overflows.
    let len = u16::try_from(attachment.len()).unwrap_or(u16::MAX);
    [&[MARKER][..], &len.to_le_bytes(), attachment, packet].concat()
}

/// Splits a datagram's payload into its attachment and its membership packet, if it has one.
pub(crate) fn split(payload: &[u8]) -> (Attachment, Option<&[u8]>) {
    if let [MARKER, low, high, rest @ ..] = payload
        && let Some((bytes, packet)) =
            rest.split_at_checked(usize::from(u16::from_le_bytes([*low, *high])))
    {
        return (Attachment::Bytes(bytes.to_vec()), (!packet.is_empty()).then_some(packet));
    }
    match postcard::take_from_bytes::<(Header, Message)>(payload) {
        Ok(((_, message), [])) if message == OFFER => (Attachment::Offer, None),
        _ => (Attachment::None, Some(payload)),
    }
}

/// Builds an offer with the header of `packet`.
pub(crate) fn offer(packet: &[u8]) -> Vec<u8> {
    let header = wire::read(packet).expect("this node wrote the packet").header;
    wire::Writer::new(usize::MAX, header, &OFFER).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PING: &[u8] = &[1, 3, 2, 0, 7];

    #[test]
    fn split_reverses_join() {
        let attachment = || Attachment::Bytes(vec![9, 9]);
        assert_eq!(split(&join(&[9, 9], PING)), (attachment(), Some(PING)));
        assert_eq!(split(&join(&[9, 9], &[])), (attachment(), None));
    }

    #[test]
    fn other_payloads_go_to_the_membership_unchanged() {
        for payload in [PING, &[MARKER, 200, 0, 1], &[]] {
            assert_eq!(split(payload), (Attachment::None, Some(payload)));
        }
    }

    #[test]
    fn an_offer_is_a_packet_of_the_released_format() {
        assert_eq!(offer(PING), [1, 3, 2, 4, 0]);
        assert_eq!(split(&offer(PING)), (Attachment::Offer, None));
    }
}
