//! JSON text that the engine stores without parsing it.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// JSON text. The default is `null`.
///
/// `serde_json` writes it as an embedded value on one line, or as a string if it is invalid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = Value))]
#[cbor(transparent)]
pub struct Json(#[n(0)] Box<str>);

impl Json {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        if self.0.is_empty() { "null" } else { &self.0 }
    }
}

impl std::ops::Deref for Json {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl From<String> for Json {
    fn from(text: String) -> Self {
        // Most results are `null`, which then needs no allocation.
        if text == "null" { Self::default() } else { Self(text.into()) }
    }
}

impl From<&str> for Json {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // In valid JSON a line break is only white space, but it would split a line of an archive.
        match RawValue::from_string(self.replace(['\n', '\r'], "\t")) {
            Ok(raw) => raw.serialize(serializer),
            Err(_) => serializer.serialize_str(self),
        }
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Box::<RawValue>::deserialize(deserializer)?.get().into())
    }
}
