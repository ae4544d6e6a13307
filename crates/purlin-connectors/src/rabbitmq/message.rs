//! Converts between a pipeline's message and an AMQP message.

use std::collections::BTreeMap;

use lapin::{
    BasicProperties,
    types::{AMQPValue, FieldTable, ShortString},
};
use purlin_pipeline_engine::{Failure, Message};
use serde_json::{Value, json};

/// AMQP has no key beside the routing key.
const KEY_HEADER: &str = "purlin-key";
/// The broker acts on these headers, so a sink does not pass them on.
const RESERVED: [&str; 4] = ["BCC", "CC", "x-death", "x-delivery-count"];
const PERSISTENT: u8 = 2;
/// The bytes of a header frame that are not headers: its framing, the properties and the id.
const FRAME_OVERHEAD: usize = 64 + (PROPERTIES.len() + 1) * 256;
/// The bytes around a header's name and value, even in an array.
const HEADER_OVERHEAD: usize = 11;

type Get = fn(&BasicProperties) -> &Option<ShortString>;
type Set = fn(BasicProperties, ShortString) -> BasicProperties;

/// The properties that a pipeline sees as headers.
const PROPERTIES: [(&str, Get, Set); 6] = [
    ("content-type", BasicProperties::content_type, BasicProperties::with_content_type),
    ("content-encoding", BasicProperties::content_encoding, BasicProperties::with_content_encoding),
    ("correlation-id", BasicProperties::correlation_id, BasicProperties::with_correlation_id),
    ("reply-to", BasicProperties::reply_to, BasicProperties::with_reply_to),
    ("type", BasicProperties::kind, BasicProperties::with_type),
    ("app-id", BasicProperties::app_id, BasicProperties::with_app_id),
];

pub(super) fn decode(delivery: lapin::message::Delivery) -> Message {
    let lapin::message::Delivery { data, routing_key, properties, .. } = delivery;
    let mut message = Message::new(data);
    if !routing_key.is_empty() {
        message = message.with_key(String::from(routing_key));
    }
    if let Some(id) = properties.message_id() {
        message = message.with_id(id.as_str());
    }
    for (name, get, _) in PROPERTIES {
        if let Some(value) = get(&properties) {
            message = message.with_header(name, value.to_string());
        }
    }
    for (name, value) in properties.headers().iter().flatten() {
        let add = |message: Message, value| message.with_header(name.as_str(), bytes(value));
        message = match value {
            _ if name.as_str() == KEY_HEADER => message.with_key(bytes(value)),
            AMQPValue::FieldArray(values) => values.into_iter().fold(message, add),
            _ => add(message, value),
        };
    }
    message
}

/// Returns the properties of a persistent message. `identity` is the id of a message that has none.
pub(super) fn encode(
    message: &Message,
    identity: impl FnOnce() -> Option<String>,
    frame_max: usize,
) -> Result<BasicProperties, Failure> {
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
    let id = match message.id() {
        Some(id) => Some(short("the id", id)?),
        None => identity().and_then(|id| ShortString::try_new(id).ok()),
    };
    if let Some(id) = id {
        properties = properties.with_message_id(id);
    }
    let (mut headers, mut size) = (BTreeMap::<_, Vec<_>>::new(), FRAME_OVERHEAD);
    let own = message.headers().iter().map(|(name, value)| (name.as_str(), value));
    let own = own.filter(|(name, _)| *name != KEY_HEADER && !RESERVED.contains(name));
    for (name, value) in own.chain(message.key().map(|key| (KEY_HEADER, key))) {
        let is_unset = |get: Get| get(&properties).is_none();
        if let Some((.., set)) = PROPERTIES.iter().find(|it| it.0 == name && is_unset(it.1))
            && let Some(text) = str::from_utf8(value).ok().and_then(|it| short(name, it).ok())
        {
            properties = set(properties, text);
            continue;
        }
        size += name.len() + value.len() + HEADER_OVERHEAD;
        let values = headers.entry(short("the name of a header", name)?).or_default();
        values.push(AMQPValue::LongString(value.to_vec().into()));
    }
    // The broker would close the connection, whichever message is at fault.
    if size > frame_max {
        let why = format!("headers of {size} bytes exceed RabbitMQ's frame_max {frame_max}");
        return Err(Failure::rejected(why));
    }
    if headers.is_empty() {
        return Ok(properties);
    }
    let join = |values: Vec<_>| match <[_; 1]>::try_from(values) {
        Ok([only]) => only,
        Err(values) => AMQPValue::FieldArray(values.into()),
    };
    let headers = BTreeMap::from_iter(headers.into_iter().map(|(name, it)| (name, join(it))));
    Ok(properties.with_headers(FieldTable::from(headers)))
}

fn short(what: &str, text: &str) -> Result<ShortString, Failure> {
    let too_long = |_| format!("{what} has {} bytes, and RabbitMQ's limit is 255", text.len());
    ShortString::try_new(text).map_err(too_long).map_err(Failure::rejected)
}

/// Returns a string or an array of bytes unchanged, and any other value as JSON.
fn bytes(value: &AMQPValue) -> Vec<u8> {
    match value {
        AMQPValue::LongString(text) => text.as_bytes().to_vec(),
        AMQPValue::ShortString(text) => text.as_str().into(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().to_vec(),
        _ => json(value).to_string().into(),
    }
}

fn json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Boolean(it) => json!(it),
        AMQPValue::ShortShortInt(it) => json!(it),
        AMQPValue::ShortShortUInt(it) => json!(it),
        AMQPValue::ShortInt(it) => json!(it),
        AMQPValue::ShortUInt(it) => json!(it),
        AMQPValue::LongInt(it) => json!(it),
        AMQPValue::LongUInt(it) => json!(it),
        AMQPValue::LongLongInt(it) => json!(it),
        AMQPValue::Timestamp(it) => json!(it),
        AMQPValue::Float(it) => json!(it),
        AMQPValue::Double(it) => json!(it),
        AMQPValue::DecimalValue(it) => json!(f64::from(it.value) / 10_f64.powi(it.scale.into())),
        AMQPValue::FieldArray(values) => values.into_iter().map(json).collect(),
        AMQPValue::FieldTable(table) => {
            table.into_iter().map(|(name, value)| (name.as_str(), json(value))).collect()
        }
        AMQPValue::Void => Value::Null,
        AMQPValue::LongString(_) | AMQPValue::ShortString(_) | AMQPValue::ByteArray(_) => {
            String::from_utf8_lossy(&bytes(value)).into()
        }
    }
}
