//! Bytes in JSON. A node sends UTF-8 as text, and other bytes in a second field as base64.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, de::Error as _};

#[derive(Deserialize)]
struct Fields {
    #[serde(alias = "payload")]
    value: Option<String>,
    #[serde(alias = "payload_base64")]
    value_base64: Option<String>,
}

/// Decodes a flattened field from `value` or `payload`, or from their base64 forms.
pub(crate) fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
    match Fields::deserialize(from)? {
        Fields { value: Some(text), .. } => Ok(Some(text.into())),
        Fields { value_base64, .. } => {
            let decoded = value_base64.map(|code| STANDARD.decode(code)).transpose();
            Ok(decoded.map_err(D::Error::custom)?.map(Bytes::from))
        }
    }
}

pub(crate) fn required<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
    optional(from)?.ok_or_else(|| D::Error::missing_field("value"))
}

pub(crate) fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}
