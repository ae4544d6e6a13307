//! CloudEvents 1.0 in the binary mode, and in the structured mode with JSON.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use purlin_pipeline_engine::{Failure, Message};
use serde_json::{Value, value::RawValue};

const CONTENT_TYPE: &str = "content-type";
const DATA_CONTENT_TYPE: &str = "datacontenttype";
const STRUCTURED: &str = "application/cloudevents+json";
const JSON: &str = "application/json";
const REQUIRED: [&str; 4] = ["specversion", "id", "source", "type"];

/// Converts a CloudEvent in any mode to one mode. Use it as a step, so that it works with every connector.
///
/// The result's [id](Message::id) is the event's `source` and `id`, with a space between them. The
/// extension `partitionkey` becomes the key of a message that has none. JSON data keeps its bytes.
///
/// ```
/// # use purlin_connectors::CloudEvents;
/// # use purlin_pipeline_engine::Message;
/// let event = r#"{"specversion":"1.0","id":"7","source":"/shop","type":"placed","data":{"sum":1.10}}"#;
/// let message = CloudEvents::binary().convert(&Message::new(event)).unwrap();
/// assert_eq!(message.payload(), r#"{"sum":1.10}"#);
/// assert_eq!(message.header("ce-type").unwrap(), "placed");
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct CloudEvents {
    /// The start of the headers, or `None` for the structured mode.
    prefix: Option<&'static str>,
    /// The source and the type for messages that are not events.
    wrapper: Option<(String, String)>,
}

struct Event {
    /// The JSON text of each attribute.
    attributes: BTreeMap<String, String>,
    data: Bytes,
}

impl CloudEvents {
    /// The payload is the data, and the attributes are the headers `ce-NAME` and `content-type`.
    pub fn binary() -> Self {
        Self { prefix: Some("ce-"), wrapper: None }
    }

    /// As [`CloudEvents::binary`], with the headers `ce_NAME` that consumers of Kafka expect.
    pub fn kafka() -> Self {
        Self { prefix: Some("ce_"), wrapper: None }
    }

    /// The payload is one JSON object with the attributes and the data.
    pub fn structured() -> Self {
        Self { prefix: None, wrapper: None }
    }

    /// Makes a message that is not an event the data of a new one, with this `source` and `type`. Its `id`
    /// is the message's id, or else its [identity](Message::identity).
    pub fn wrap(self, source: impl Into<String>, kind: impl Into<String>) -> Self {
        Self { wrapper: Some((source.into(), kind.into())), ..self }
    }

    /// Converts `message`. Its other headers stay.
    ///
    /// # Errors
    /// The message is not a valid event, which rejects it.
    pub fn convert(&self, message: &Message) -> Result<Message, Failure> {
        let converted = self.read(message).and_then(|event| event.write(self.prefix, message));
        converted.map_err(|why| Failure::rejected(format!("invalid CloudEvent: {why}")))
    }

    fn read(&self, message: &Message) -> Result<Event, String> {
        let content_type = message.header(CONTENT_TYPE).map(|it| String::from_utf8_lossy(it));
        let media_type = media_type(content_type.as_deref().unwrap_or_default());
        let fields = || serde_json::from_slice::<BTreeMap<String, &RawValue>>(message.payload());
        if media_type == STRUCTURED {
            return Event::structured(fields().map_err(|why| format!("not a JSON object: {why}"))?);
        } else if media_type.starts_with("application/cloudevents") {
            return Err(format!("the format {media_type:.100} is not supported: use {STRUCTURED}"));
        }
        let mut event = Event::binary(message)?;
        if event.attributes.keys().any(|name| name != DATA_CONTENT_TYPE) {
            return Ok(event);
        }
        // Files and some brokers have no content type.
        if let Some(fields) = fields().ok().filter(|it| it.contains_key("specversion")) {
            return Event::structured(fields);
        }
        let (source, kind) = self.wrapper.as_ref().ok_or("the message has no specversion")?;
        let id = message.id().map(str::to_owned).or_else(|| message.identity());
        let id = id.ok_or("the message has neither an id nor a lasting position")?;
        for (name, value) in REQUIRED.into_iter().zip(["1.0", &id, source, kind]) {
            event.attributes.insert(name.to_owned(), quoted(value));
        }
        if as_json(&event.data).is_some() {
            event.attributes.entry(DATA_CONTENT_TYPE.to_owned()).or_insert_with(|| quoted(JSON));
        }
        Ok(event)
    }
}

impl Event {
    fn binary(message: &Message) -> Result<Self, String> {
        let mut attributes = BTreeMap::new();
        for (header, value) in message.headers() {
            let Some(name) = attribute_of(header) else { continue };
            let value = str::from_utf8(value).map_err(|why| format!("{header:.100}: {why}"))?;
            attributes.entry(name).or_insert_with(|| quoted(value));
        }
        Ok(Self { attributes, data: message.payload().clone() })
    }

    fn structured(mut fields: BTreeMap<String, &RawValue>) -> Result<Self, String> {
        let data = fields.remove("data").map(RawValue::get);
        fields.retain(|_, value| value.get() != "null");
        let encoded = fields.remove("data_base64");
        let attributes = fields.into_iter().map(|(name, value)| (name, value.get().to_owned()));
        let mut event = Self { attributes: attributes.collect(), data: Bytes::new() };
        event.data = match (data, encoded) {
            (None | Some("null"), Some(encoded)) => {
                let decoded = STANDARD.decode(plain(encoded.get())).ok();
                decoded.ok_or("data_base64 is not Base64")?.into()
            }
            (Some(_), Some(_)) => return Err("it has both data and data_base64".to_owned()),
            (Some(data), None) if event.has_json() => {
                event
                    .attributes
                    .entry(DATA_CONTENT_TYPE.to_owned())
                    .or_insert_with(|| quoted(JSON));
                Bytes::copy_from_slice(data.as_bytes())
            }
            (None | Some("null"), None) => Bytes::new(),
            (Some(data), None) => plain(data).into(),
        };
        Ok(event)
    }

    /// Returns the text of an attribute, which is empty if the event lacks it.
    fn text(&self, name: &str) -> String {
        self.attributes.get(name).map(|value| plain(value)).unwrap_or_default()
    }

    /// Whether the type of the data is JSON, or is not stated.
    fn has_json(&self) -> bool {
        let media_type = media_type(&self.text(DATA_CONTENT_TYPE));
        media_type.is_empty() || media_type.ends_with("/json") || media_type.ends_with("+json")
    }

    fn check(&self) -> Result<(), String> {
        if let Some(name) = REQUIRED.into_iter().find(|name| self.text(name).is_empty()) {
            return Err(format!("the attribute {name} is missing or empty"));
        } else if self.text("specversion") != "1.0" {
            return Err(format!("specversion must be 1.0, not {:.20?}", self.text("specversion")));
        }
        for (name, value) in &self.attributes {
            let is_word = name.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit());
            if !is_word || name.is_empty() || name == "data" {
                return Err(format!(
                    "{name:.100?} is not the name of an attribute: use a-z and 0-9"
                ));
            } else if value.starts_with(['{', '[']) {
                return Err(format!("the attribute {name:.100} is an object or an array"));
            }
        }
        Ok(())
    }

    fn write(self, prefix: Option<&str>, original: &Message) -> Result<Message, String> {
        self.check()?;
        let id = format!("{} {}", self.text("source"), self.text("id"));
        let mut message =
            original.clone().with_id(id).retain_headers(|it| attribute_of(it).is_none());
        if message.key().is_none() && self.attributes.contains_key("partitionkey") {
            message = message.with_key(self.text("partitionkey"));
        }
        let Some(prefix) = prefix else {
            return Ok(message.with_header(CONTENT_TYPE, STRUCTURED).with_payload(self.to_json()));
        };
        for (name, value) in &self.attributes {
            let is_type = name == DATA_CONTENT_TYPE;
            let header = if is_type { CONTENT_TYPE.to_owned() } else { format!("{prefix}{name}") };
            message = message.with_header(header, plain(value));
        }
        Ok(message.with_payload(self.data))
    }

    fn to_json(&self) -> String {
        let attributes = self.attributes.iter().map(|(name, value)| format!(r#""{name}":{value}"#));
        let data = match (self.has_json(), as_json(&self.data), str::from_utf8(&self.data)) {
            _ if self.data.is_empty() => None,
            (true, Some(json), _) => Some(format!(r#""data":{json}"#)),
            (false, _, Ok(text)) => Some(format!(r#""data":{}"#, quoted(text))),
            _ => Some(format!(r#""data_base64":"{}""#, STANDARD.encode(&self.data))),
        };
        format!("{{{}}}", Vec::from_iter(attributes.chain(data)).join(","))
    }
}

/// Returns the attribute that a header holds in the binary mode.
fn attribute_of(header: &str) -> Option<String> {
    let header = header.to_ascii_lowercase();
    let name = header.strip_prefix("ce-").or_else(|| header.strip_prefix("ce_"));
    name.or_else(|| (header == CONTENT_TYPE).then_some(DATA_CONTENT_TYPE)).map(str::to_owned)
}

fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

fn as_json(data: &[u8]) -> Option<&RawValue> {
    serde_json::from_slice(data).ok()
}

fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// Returns a JSON string without its quotes, and any other value as it is.
fn plain(json: &str) -> String {
    serde_json::from_str(json).unwrap_or_else(|_| json.to_owned())
}
