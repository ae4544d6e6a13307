//! Lets two releases of a program exchange values whose types differ. For Purlin's own crates only.
//!
//! Postcard stores no names, so a reader with another type gets another value. A writer therefore adds the
//! fingerprint of its type's *shape*. A reader with that fingerprint decodes postcard. Any other reader matches
//! fields and variants by their names, and fails if that would lose or change a value. Decision 26 has the reasons.
//!
//! In reading order:
//! - `tree`: the description of a type; `probe`: obtains it from `Deserialize`; `trace`: from one value; `compare`: finds conflicts
//! - `positional`: postcard, and its translation to names; `named`: the encoding with names
//! - `signature`: the shapes that this process knows; `trailer`: writes and reads a value with its fingerprint
//! - `portable`: the same with the whole description; `stored`: with the description apart

mod compare;
mod named;
pub mod portable;
mod positional;
pub mod probe;
mod signature;
pub mod stored;
#[cfg(test)]
mod tests;
mod trace;
mod trailer;
#[expect(missing_docs, reason = "most variants are the kinds of serde")]
pub mod tree;

use crate::postcard;
use std::fmt;

pub use self::{
    positional::write_postcard,
    signature::Signature,
    trailer::{ReplyForm, Trailer, read, read_reply, write, write_reply},
};

/// Why a value cannot be written, or cannot be read with its meaning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The innermost type and field, such as `Transfer.cents`.
    place: Option<String>,
    reason: String,
}

impl Error {
    fn new(reason: impl fmt::Display) -> Self {
        Self { place: None, reason: reason.to_string() }
    }

    fn at(mut self, place: impl fmt::Display) -> Self {
        self.place.get_or_insert_with(|| place.to_string());
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.place.iter().try_for_each(|place| write!(f, "{place}: "))?;
        f.write_str(&self.reason)
    }
}

impl std::error::Error for Error {}

impl serde::ser::Error for Error {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl From<postcard::Error> for Error {
    #[cold]
    fn from(error: postcard::Error) -> Self {
        Self::new(error)
    }
}
