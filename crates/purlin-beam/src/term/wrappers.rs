//! Rust types for the terms that serde cannot tell apart. Other formats see only what they wrap.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::Term;

pub(super) const ATOM: &str = "$purlin::Atom";
pub(super) const CHARLIST: &str = "$purlin::Charlist";
pub(super) const KEYWORDS: &str = "$purlin::Keywords";
pub(super) const TERM: &str = "$purlin::Term";

/// A text that is an atom. A BEAM node never frees an atom, so do not make one from a user's input.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "$purlin::Atom")]
pub struct Atom(pub String);

/// A text that is a list of characters, as in Erlang.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "$purlin::Charlist")]
pub struct Charlist(pub String);

/// A struct or a map that is a keyword list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "$purlin::Keywords")]
pub struct Keywords<T>(pub T);

#[derive(Serialize, Deserialize)]
#[serde(rename = "$purlin::Term")]
struct Encoded(Bytes);

impl Serialize for Term {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Encoded(self.to_bytes().map_err(ser::Error::custom)?.into()).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Term {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::from_bytes(&Encoded::deserialize(from)?.0).map_err(de::Error::custom)
    }
}
