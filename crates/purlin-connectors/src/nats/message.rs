//! Converts between a pipeline's message and a NATS message.

use async_nats::{HeaderMap, HeaderName, HeaderValue, header::NATS_MESSAGE_ID};
use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use purlin_pipeline_engine::{Failure, Message};

/// These carry what NATS has no field for, percent-encoded. `Nats-Msg-Id` has the idempotency key.
const KEY_HEADER: &str = "purlin-key";
const ID_HEADER: &str = "purlin-id";
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// `subject` is that of the previous message. Messages with the same subject share its memory.
pub(super) fn decode(received: async_nats::Message, subject: &mut Bytes) -> Message {
    if subject != received.subject.as_bytes() {
        *subject = received.subject.into_string().into();
    }
    let mut message = Message::new(received.payload).with_key(subject.clone());
    let Some(headers) = received.headers else { return message };
    // The client keeps the headers in a hash map.
    let mut sorted = Vec::from_iter(headers.iter().map(|(name, values)| (name.as_ref(), values)));
    sorted.sort_unstable_by_key(|it: &(&str, _)| it.0);
    for (name, values) in sorted {
        for value in values.iter().map(HeaderValue::as_str) {
            // `Nats-Msg-Id` sorts before `purlin-id`, which therefore replaces it.
            message = match name {
                "Nats-Msg-Id" => message.with_id(value),
                ID_HEADER => message.with_id(percent_decode_str(value).decode_utf8_lossy()),
                KEY_HEADER => message.with_key(Vec::from_iter(percent_decode_str(value))),
                _ => message.with_header(name, value.to_owned()),
            };
        }
    }
    message
}

pub(super) fn encode(
    message: &Message,
    idempotency_key: Option<String>,
) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in message.headers() {
        // The server acts on its own headers: `Nats-Rollup` would purge the stream.
        let is_reserved = name.get(..5).is_some_and(|it| it.eq_ignore_ascii_case("nats-"));
        if is_reserved || name == KEY_HEADER || name == ID_HEADER {
            continue;
        }
        let value = str::from_utf8(value).ok().and_then(|it| it.parse::<HeaderValue>().ok());
        let Some((name, value)) = name.parse::<HeaderName>().ok().zip(value) else {
            return Err(Failure::rejected(format!(
                "NATS cannot carry the header {name:.100?}: a name must be ASCII without spaces or \
                 colons, and a value one line of UTF-8"
            )));
        };
        headers.append(name, value);
    }
    let escape = |bytes: &[u8]| percent_encode(bytes, ESCAPED).to_string();
    if let Some(key) = message.key() {
        headers.insert(KEY_HEADER, escape(key));
    }
    if let Some(id) = message.id() {
        headers.insert(ID_HEADER, escape(id.as_bytes()));
    }
    if let Some(key) = idempotency_key {
        headers.insert(NATS_MESSAGE_ID, escape(key.as_bytes()));
    }
    Ok(headers)
}

/// What the subject for acknowledging a message says about it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Metadata {
    pub(super) is_repeat: bool,
    /// The sequence number in the stream.
    pub(super) position: u64,
    /// The consumer's count of deliveries, including repeated ones.
    pub(super) delivery: u64,
    /// When the stream stored the message, in nanoseconds. It rises with the position.
    pub(super) time: u64,
    /// The later messages that the consumer has not yet delivered.
    pub(super) unread: u64,
}

impl Metadata {
    /// Reads `$JS.ACK.STREAM.CONSUMER.TRIES.POSITION.DELIVERY.TIME.UNREAD`. A longer form has a domain and
    /// an account before the stream.
    pub(super) fn parse(reply: &str) -> Option<Self> {
        let text = reply.strip_prefix("$JS.ACK.")?.as_bytes();
        let names =
            if text.iter().fold(0, |dots, it| dots + u32::from(*it == b'.')) == 6 { 2 } else { 4 };
        let digit = |number: u64, it: &u8| {
            number.checked_mul(10)?.checked_add(char::from(*it).to_digit(10)?.into())
        };
        let parts = text.split(|it| *it == b'.').skip(names);
        let mut numbers = parts.map(|digits| digits.iter().try_fold(0, digit));
        let (tries, position, delivery) = (numbers.next()??, numbers.next()??, numbers.next()??);
        let (time, unread) = (numbers.next()??, numbers.next()??);
        Some(Self { is_repeat: tries > 1, position, delivery, time, unread })
    }
}
