//! The field `expect` of an append.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::Value;

/// The version that a stream must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Expected {
    /// Any version.
    Any,
    /// The stream has never had an event. This equals version 0.
    None,
    /// The stream has had an event.
    Exists,
    /// Exactly this version.
    #[serde(untagged)]
    Version(u64),
}

/// The versions that an append requires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Expectation {
    /// The version of the stream to which all events of the append belong.
    One(Expected),
    /// The version of each named stream. The append need not write to it.
    ByStream(BTreeMap<String, Expected>),
}

impl From<u64> for Expected {
    fn from(version: u64) -> Self {
        Self::Version(version)
    }
}

impl Expected {
    fn parse<E: Error>(value: &Value) -> Result<Self, E> {
        match (value.as_u64(), value.as_str()) {
            (Some(version), _) => Ok(Self::Version(version)),
            (_, Some("any")) => Ok(Self::Any),
            (_, Some("none")) => Ok(Self::None),
            (_, Some("exists")) => Ok(Self::Exists),
            _ => Err(E::custom(format!(
                r#"expect must be a version as a number, "none", "exists" or "any", not {:.40}"#,
                value.to_string()
            ))),
        }
    }
}

// The error of a derived untagged enum does not name the allowed values.
impl<'de> Deserialize<'de> for Expectation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Object(streams) => {
                let parse = |(stream, value)| Ok((stream, Expected::parse(&value)?));
                streams.into_iter().map(parse).collect::<Result<_, _>>().map(Self::ByStream)
            }
            value => Expected::parse(&value).map(Self::One),
        }
    }
}
