//! Converts between messages and the fields of entries.

use bytes::Bytes;
use purlin_pipeline_engine::Message;
use redis::Cmd;
use serde::{Deserialize, Serializer as _};
use serde_json::Value;

/// The field that holds a message's id.
const ID: &str = "purlin-id";
/// The start of the name of a header's field, so that no header replaces the payload or the key.
const HEADER: &str = "header:";

/// The names of the fields that hold the payload and the key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Fields {
    pub(super) payload_field: String,
    pub(super) key_field: String,
}

impl Default for Fields {
    fn default() -> Self {
        Self { payload_field: "payload".to_owned(), key_field: "key".to_owned() }
    }
}

impl Fields {
    pub(super) fn check(&self) -> Result<(), String> {
        let is_own = |name: &String| name == ID || name.starts_with(HEADER);
        let Self { payload_field: payload, key_field: key } = self;
        let is_valid = payload != key && !is_own(payload) && !is_own(key);
        is_valid.then_some(()).ok_or_else(|| {
            format!(
                "payload_field and key_field must differ, and not be {ID} or start with {HEADER}"
            )
        })
    }

    /// Reads an entry. Without the payload's field, the payload is a JSON object of all fields.
    pub(super) fn read(&self, mut fields: Vec<(Vec<u8>, Vec<u8>)>) -> Message {
        let position = fields.iter().position(|(name, _)| name == self.payload_field.as_bytes());
        let payload = match position {
            Some(at) => fields.remove(at).1,
            None => object(&fields),
        };
        let mut message = Message::new(payload);
        for (name, value) in fields {
            let name = String::from_utf8_lossy(&name);
            if name == self.key_field && message.key().is_none() {
                message = message.with_key(value);
            } else if name == ID
                && let Ok(id) = str::from_utf8(&value)
            {
                message = message.with_id(id);
            } else if position.is_some() {
                message = message.with_header(name.strip_prefix(HEADER).unwrap_or(&name), value);
            }
        }
        message
    }

    /// Returns the command that appends `message` to `stream`.
    pub(super) fn append(&self, stream: &str, message: &Message) -> Cmd {
        let mut command = Cmd::with_capacity(9, message.size() + stream.len() + 64);
        command
            .arg("XADD")
            .arg(stream)
            .arg("*")
            .arg(&self.payload_field)
            .arg(&message.payload()[..]);
        let key = message.key().map(|key| (self.key_field.as_str(), Bytes::as_ref(key)));
        command.arg(key).arg(message.id().map(|id| (ID, id)));
        for (name, value) in message.headers() {
            command.arg(format!("{HEADER}{name}")).arg(&value[..]);
        }
        command
    }
}

/// Writes each value as a string, or as an array of its bytes if it is not UTF-8.
fn object(fields: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let members = fields.iter().map(|(name, value)| {
        let value = str::from_utf8(value).map_or_else(|_| Value::from(&value[..]), Value::from);
        (String::from_utf8_lossy(name), value)
    });
    let mut json = Vec::new();
    serde_json::Serializer::new(&mut json).collect_map(members).expect("the names are strings");
    json
}
