//! Remembers recently encoded messages, so that all streams of a topic share one encoding.

use std::cell::RefCell;

use purlin_core::HlcTimestamp;
use purlin_handler::sse::Frames;
use purlin_pubsub::Message;

/// The number of messages that each thread remembers.
const MESSAGES_MAX: usize = 256;

/// A longer event is encoded for each stream. This bounds a thread's cache to 1 MiB.
const EVENT_BYTES_MAX: usize = 4 << 10;

/// Identifies a message without keeping its payload alive. A node never repeats a timestamp, and
/// the address tells apart equally named nodes in one process.
type MessageId = (HlcTimestamp, usize);

thread_local! {
    static EVENTS: RefCell<Vec<(Option<MessageId>, Vec<u8>)>> =
        RefCell::new(vec![(None, Vec::new()); MESSAGES_MAX]);
}

/// Appends the event of `message`. Calls `encode` only if this thread does not have the event.
pub(crate) fn append(frames: &mut Frames, message: &Message, encode: fn(&mut Frames, &Message)) {
    let address = std::ptr::from_ref(message.topic()).addr();
    let id = Some((message.published_at(), address));
    // Fibonacci hashing: the high bits of the product depend on all bits of the address.
    let hash = (address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()[0];
    EVENTS.with_borrow_mut(|events| {
        let (known, event) = &mut events[usize::from(hash) % MESSAGES_MAX];
        if *known == id {
            return frames.extend(event);
        }
        let start = frames.as_bytes().len();
        encode(frames, message);
        let encoded = &frames.as_bytes()[start..];
        if encoded.len() <= EVENT_BYTES_MAX {
            *known = id;
            event.clear();
            event.reserve_exact(encoded.len());
            event.extend_from_slice(encoded);
        }
    });
}
