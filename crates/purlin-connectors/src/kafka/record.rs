//! Converts between messages and records.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::{Bytes, BytesMut};
use purlin_pipeline_engine::{Delivery, MESSAGE_BYTES_MAX, Message};
use rdkafka::{
    Message as _,
    message::{BorrowedMessage, Header, Headers as _},
    producer::BaseRecord,
    util::IntoOpaque,
};

/// The header that holds a message's id.
const ID: &str = "purlin-id";
/// The header of a message whose record has a null value, which deletes its key from a compacted topic.
const TOMBSTONE: &str = "purlin-tombstone";
/// The header that replaces one whose name is not UTF-8.
const UNREADABLE: &str = "purlin-unreadable-header";

/// A message can keep this much memory of its neighbours from being freed.
const BLOCK_BYTES: usize = 4 << 10;

/// Memory that the small values of consecutive records share, which saves an allocation for each.
#[derive(Default)]
pub(super) struct Block(BytesMut);

impl Block {
    fn copy(&mut self, value: &[u8]) -> Bytes {
        if value.len() > BLOCK_BYTES / 8 {
            return Bytes::copy_from_slice(value);
        }
        if self.0.capacity() < value.len() {
            self.0 = BytesMut::with_capacity(BLOCK_BYTES);
        }
        self.0.extend_from_slice(value);
        self.0.split().freeze()
    }
}

/// Returns the delivery of `record`, and its size.
pub(super) fn read(
    record: &BorrowedMessage<'_>,
    offset: u64,
    block: &mut Block,
) -> (Delivery, usize) {
    let payload = record.payload().unwrap_or_default();
    let kept = &payload[..payload.len().min(MESSAGE_BYTES_MAX + 1)];
    let mut message = Message::new(block.copy(kept));
    if let Some(key) = record.key() {
        message = message.with_key(Bytes::copy_from_slice(key));
    }
    for (headers, at) in
        record.headers().iter().flat_map(|it| (0..it.count()).map(move |at| (it, at)))
    {
        // The client panics at a name that is not UTF-8, which would stop the partition for ever.
        let header = catch_unwind(AssertUnwindSafe(|| headers.get(at)));
        let Header { key, value } = header.unwrap_or(Header { key: UNREADABLE, value: None });
        let value = value.unwrap_or_default();
        message = match (key == ID).then(|| str::from_utf8(value)) {
            Some(Ok(id)) => message.with_id(id),
            _ => message.with_header(key, block.copy(value)),
        };
    }
    if record.payload().is_none() {
        message = message.with_header(TOMBSTONE, "");
    }
    let (size, dropped) = (message.size(), payload.len() - kept.len());
    let delivery = Delivery::new(message, offset);
    (if dropped > 0 { delivery.truncated_from(size + dropped) } else { delivery }, size)
}

/// Returns the record for `message`. Its delivery report carries `opaque`.
pub(super) fn write<'a, T: IntoOpaque>(
    topic: &'a str,
    message: &'a Message,
    opaque: T,
) -> BaseRecord<'a, [u8], [u8], T> {
    let mut record = BaseRecord::with_opaque_to(topic, opaque);
    let is_tombstone = message.payload().is_empty() && message.header(TOMBSTONE).is_some();
    record.payload = (!is_tombstone).then_some(&message.payload()[..]);
    record.key = message.key().map(|key| &key[..]);
    let headers = message.headers().iter().map(|(name, value)| (name.as_str(), &value[..]));
    let id = message.id().map(|id| (ID, id.as_bytes()));
    for (key, value) in headers.filter(|(name, _)| *name != TOMBSTONE).chain(id) {
        let headers = record.headers.take().unwrap_or_default();
        record.headers = Some(headers.insert(Header { key, value: Some(value) }));
    }
    record
}
