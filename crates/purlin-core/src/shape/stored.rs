//! Values that are stored apart from their description, because an earlier release compares their bytes.
//!
//! In memory, such a value has a trailer. Its description is `(form, signature, tokens)` in postcard.

use crate::{Fnv1a, postcard};
use serde::de::DeserializeOwned;

use crate::shape::{
    Error, Signature, Trailer,
    trailer::{self, HAS_POSTCARD, HAS_TOKENS},
    tree::{Member, Node, NodeId, Shape},
};

/// Returns the result of [`write`](trailer::write) as an earlier release would have written it.
#[must_use]
pub fn plain(bytes: &[u8]) -> &[u8] {
    Trailer::of(bytes).map_or(bytes, |it| &bytes[..it.postcard_bytes])
}

/// Returns what [`join`] needs besides the result of [`plain`]. It is empty for a value without a trailer.
#[must_use]
pub fn description(bytes: &[u8]) -> Vec<u8> {
    let Some(trailer) = Trailer::of(bytes) else { return Vec::new() };
    // Without its signature, a reader refuses the value.
    let signature = Signature::find(trailer.fingerprint).map_or(&[][..], Signature::encoded);
    let tokens = trailer.part(HAS_TOKENS, bytes).unwrap_or_default();
    postcard::to_vec(&(trailer.form, signature, tokens)).expect("a description is plain data")
}

/// Returns the value with its trailer, or `None` if `description` is empty or malformed.
#[must_use]
pub fn join(plain: &[u8], description: &[u8]) -> Option<Vec<u8>> {
    let (form, signature, tokens): (u8, &[u8], &[u8]) = postcard::from_bytes(description).ok()?;
    Signature::learn(signature);
    let mut bytes = [plain, tokens].concat();
    Trailer { fingerprint: Fnv1a::hash(signature), postcard_bytes: plain.len(), form }
        .write(&mut bytes, 0);
    Some(bytes)
}

/// Whether two values are equal, as far as their bytes show. Values of different types are not.
#[must_use]
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    match Trailer::of(one).zip(Trailer::of(other)) {
        Some(_) => one == other,
        None => plain(one) == plain(other),
    }
}

/// Reads a value by its names. It ignores the fields that the writer's type has appended to those of `T`.
///
/// # Errors
/// The value would lose or change another part.
pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let own = Signature::of::<T, ()>();
    let is_positional = |it: Trailer| match Signature::find(it.fingerprint) {
        _ if it.fingerprint == own.fingerprint => it.form == HAS_POSTCARD,
        Some(writer) => it.has_postcard() && Shapes::new(own, writer).begins(0, 0, true),
        None => false,
    };
    if Trailer::of(bytes).is_none_or(is_positional) {
        return Ok(postcard::take_from_bytes(plain(bytes))?.0);
    }
    trailer::read(bytes, own, false).map(|(value, _)| value)
}

struct Shapes<'a> {
    reader: &'a Shape,
    writer: &'a Shape,
    /// The pairs that were reached. A type may contain itself.
    visited: Vec<(NodeId, NodeId, bool)>,
}

impl<'a> Shapes<'a> {
    fn new(reader: &'a Signature, writer: &'a Signature) -> Self {
        Self { reader: &reader.value, writer: &writer.value, visited: Vec::new() }
    }

    /// Whether the writer's node has the encoding and the names of the reader's. If nothing follows, as `is_last` says,
    /// it may have further fields.
    fn begins(&mut self, reader: NodeId, writer: NodeId, is_last: bool) -> bool {
        let ((reader, own), (writer, other)) = (self.reader.get(reader), self.writer.get(writer));
        if self.visited.contains(&(reader, writer, is_last)) {
            return true;
        }
        self.visited.push((reader, writer, is_last));
        let nodes = |all: &[Member]| Vec::from_iter(all.iter().map(|it| it.node));
        let agree = |own: &[Member], other: &[Member]| {
            own.iter().zip(other).all(|(a, b)| a.names.overlaps(&b.names))
        };
        match (own, other) {
            (Node::Unknown, _) => false,
            (Node::Unit, _) if is_last => true,
            (Node::Option(own), Node::Option(other)) => self.begins(*own, *other, is_last),
            (Node::List(own), Node::List(other)) => self.begins(*own, *other, false),
            (Node::Map(key, value), Node::Map(other_key, other_value)) => {
                self.begins(*key, *other_key, false) && self.begins(*value, *other_value, false)
            }
            (Node::Tuple(own), Node::Tuple(other)) => self.begin_all(own, other, is_last),
            (Node::Struct(_, own), Node::Struct(_, other)) => {
                agree(own, other) && self.begin_all(&nodes(own), &nodes(other), is_last)
            }
            (Node::Enum(_, own), Node::Enum(_, other)) => {
                agree(own, other)
                    && own.len() == other.len()
                    && own.iter().zip(other).all(|(a, b)| self.begins(a.node, b.node, is_last))
            }
            _ => own == other,
        }
    }

    fn begin_all(&mut self, own: &[NodeId], other: &[NodeId], is_last: bool) -> bool {
        (own.len() == other.len() || (is_last && own.len() < other.len()))
            && (1..)
                .zip(own.iter().zip(other))
                .all(|(count, (a, b))| self.begins(*a, *b, is_last && count == own.len()))
    }
}
