//! Erlang terms, and their conversions to bytes, text, JSON and Rust types.

mod codec;
mod de;
mod json;
mod literal;
mod ser;
#[cfg(test)]
mod tests;
mod wrappers;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use num_bigint::BigInt;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use self::codec::{Decoder, MESSAGE_BYTES_MAX, encode_into};
pub use self::wrappers::{Atom, Charlist, Keywords};

/// The deepest nesting of a term.
const DEPTH_MAX: usize = 128;
const ATOM_CHARACTERS_MAX: usize = 255;

/// A value of Erlang or Elixir. It prints and parses in Elixir's syntax.
///
/// ```
/// # use purlin_beam::Term;
/// let term: Term = "{:ok, [1, 2]}".parse()?;
/// assert_eq!(term.into_value::<Result<Vec<u8>, String>>()?, Ok(vec![1, 2]));
/// # Ok::<(), purlin_beam::TermError>(())
/// ```
///
/// # Limits
/// A term on the wire has at most 16 MiB, 2,097,152 elements and 128 levels.
#[derive(Clone, PartialEq)]
#[non_exhaustive]
pub enum Term {
    /// An integer that fits 64 bits.
    Integer(i64),
    /// Any other integer.
    Big(Big),
    /// A finite number.
    Float(f64),
    /// An atom of at most 255 characters. There is no table of atoms, so they cannot exhaust one.
    Atom(Arc<str>),
    /// A binary. Elixir's strings are binaries.
    Binary(Bytes),
    /// A proper list.
    List(Vec<Self>),
    /// A list whose tail is not a list.
    Improper(Vec<Self>, Box<Self>),
    /// A tuple.
    Tuple(Vec<Self>),
    /// A map. Its keys must differ.
    Map(Vec<(Self, Self)>),
    /// A process.
    Pid(Pid),
    /// A reference.
    Reference(Reference),
    /// A function, a port or a bit string. It can only be passed on.
    Opaque(Opaque),
}

/// An integer outside the range of `i64`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Big(Box<BigInt>);

/// The encoding of a term that Purlin does not interpret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opaque(Bytes);

/// The identity of a process in an Erlang cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pid {
    pub(crate) number: u64,
    pub(crate) creation: u32,
    pub(crate) node: Arc<str>,
}

/// A value that is unique in an Erlang cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    pub(crate) words: Box<[u32]>,
    pub(crate) creation: u32,
    pub(crate) node: Arc<str>,
}

/// Why a term cannot be read, written or converted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TermError(pub(crate) String);

impl Pid {
    /// Returns the name of the process's node.
    #[must_use]
    pub fn node(&self) -> &str {
        &self.node
    }
}

impl Term {
    /// Creates an atom. A module of Elixir has the prefix `Elixir.`.
    #[must_use]
    pub fn atom(name: &str) -> Self {
        Self::Atom(name.into())
    }

    /// Creates a binary with the text.
    #[must_use]
    pub fn text(text: &str) -> Self {
        Self::Binary(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// Creates a tuple.
    #[must_use]
    pub fn tuple<const N: usize>(elements: [Self; N]) -> Self {
        Self::Tuple(elements.into())
    }

    /// Converts a Rust value.
    ///
    /// # Errors
    /// The value holds something that Erlang lacks, such as NaN.
    pub fn from_value<T: Serialize + ?Sized>(value: &T) -> Result<Self, TermError> {
        value.serialize(ser::ToTerm)
    }

    /// Converts the term into a Rust value.
    ///
    /// # Errors
    /// The term does not have the shape of `T`.
    pub fn into_value<T: DeserializeOwned>(self) -> Result<T, TermError> {
        T::deserialize(de::FromTerm(self))
    }

    /// Returns the name, if the term is an atom.
    #[must_use]
    pub fn as_atom(&self) -> Option<&str> {
        if let Self::Atom(name) = self { Some(name) } else { None }
    }

    /// Returns the text, if the term is a binary in UTF-8.
    #[must_use]
    pub fn as_text(&self) -> Option<&str> {
        if let Self::Binary(bytes) = self { str::from_utf8(bytes).ok() } else { None }
    }

    /// Returns the tag and the other elements of a tuple that begins with an atom.
    pub(crate) fn tagged(&self) -> Option<(&str, &[Self])> {
        let Self::Tuple(elements) = self else { return None };
        let (tag, rest) = elements.split_first()?;
        Some((tag.as_atom()?, rest))
    }

    /// Returns the value of a map's atom key.
    pub(crate) fn field(&self, name: &str) -> Option<&Self> {
        let Self::Map(pairs) = self else { return None };
        pairs.iter().find(|(key, _)| key.as_atom() == Some(name)).map(|(_, value)| value)
    }

    /// Returns the start of the term's text, for an error or a log.
    pub(crate) fn brief(&self) -> String {
        literal::brief(self, 300)
    }

    fn integer(number: impl Into<BigInt>) -> Self {
        let number = number.into();
        i64::try_from(&number).map_or_else(|_| Self::Big(Big(Box::new(number))), Self::Integer)
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn invalid<T>(text: impl Into<String>) -> Result<T, TermError> {
    Err(TermError(text.into()))
}

fn too_deep<T>() -> Result<T, TermError> {
    invalid(format!("the term is nested deeper than {DEPTH_MAX} levels"))
}

/// Converts the name of an enum's variant into its atom.
fn variant_atom(of: &str, variant: &str) -> String {
    if (of, variant) == ("Result", "Err") {
        return "error".to_owned();
    }
    let (mut atom, mut is_in_word) = (String::new(), false);
    for character in variant.chars() {
        if character.is_uppercase() && is_in_word {
            atom.push('_');
        }
        is_in_word = character.is_lowercase() || character.is_numeric();
        atom.extend(character.to_lowercase());
    }
    atom
}
