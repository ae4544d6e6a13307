//! The encoding with names: a sequence of [`Token`]s, each in postcard.
//!
//! It is not JSON or CBOR, because their readers drop unknown fields and round numbers.

mod reader;
mod writer;

use std::fmt::Display;

use crate::postcard;
use serde::{Deserialize, Serialize};

pub(crate) use self::{reader::read, writer::write};
use crate::shape::Error;

/// The deepest nesting that is read, so that no input overflows the stack.
pub(crate) const DEPTH_MAX: usize = 128;

/// Nodes send it to each other, so add variants at the end.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Token<'a> {
    Unit,
    Bool(bool),
    Unsigned(u128),
    Negative(i128),
    Float(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    None,
    /// A value follows.
    Some,
    /// Values follow until the end.
    List,
    /// Keys and values follow until the end.
    Map,
    End,
    /// A key of a struct, with its aliases.
    Field(&'a str),
    /// A name with its aliases. A value follows.
    Variant(&'a str),
}

impl Token<'_> {
    pub(crate) fn signed(number: i128) -> Self {
        number.try_into().map_or(Self::Negative(number), Self::Unsigned)
    }

    pub(crate) fn write(self, out: &mut Vec<u8>) {
        postcard::append(&self, out).expect("a vector takes any token");
    }
}

pub(crate) fn dropped(name: &str, field: impl Display) -> Error {
    Error::new("the field has a value, and the reader's type lacks it")
        .at(format_args!("{name}.{field}"))
}
