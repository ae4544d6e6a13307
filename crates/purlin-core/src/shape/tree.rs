//! The description of a type, as its `Deserialize` reads it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Separates the aliases of one field or variant.
const ALIAS: char = '\0';

/// Nodes send this type and its parts to each other, so add variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    /// The first is the type itself. Each other struct, enum and container is listed once, so a type may contain itself.
    pub nodes: Vec<Node>,
}

/// An index into [`Shape::nodes`].
pub type NodeId = usize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Node {
    /// The type asks the data for its kind, or the probe has not reached it.
    Unknown,
    Unit,
    Bool,
    /// The number of bits.
    Unsigned(u8),
    Signed(u8),
    Float(u8),
    Char,
    Text,
    Bytes,
    Option(NodeId),
    List(NodeId),
    Map(NodeId, NodeId),
    Tuple(Vec<NodeId>),
    Newtype(NodeId),
    Struct(String, Vec<Member>),
    Enum(String, Vec<Member>),
}

/// A field or a variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub names: Names,
    pub node: NodeId,
    /// Whether the field has a default.
    pub is_optional: bool,
}

/// The name of a member, with its aliases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Names(pub String);

impl Names {
    #[must_use]
    pub fn of(names: &[&str]) -> Self {
        Self(names.join(ALIAS.encode_utf8(&mut [0; 4])))
    }

    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        split(&self.0).any(|name| split(&other.0).any(|it| it == name))
    }
}

/// Lists the names in the text of [`Names`].
pub fn split(names: &str) -> impl Iterator<Item = &str> {
    names.split(ALIAS)
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.replace(ALIAS, " or "))
    }
}

impl Shape {
    /// Returns the node `id`, or the one that it wraps. Another node may have sent a wrong index, or a cycle.
    #[must_use]
    pub fn get(&self, mut id: NodeId) -> (NodeId, &Node) {
        for _ in 0..self.nodes.len() {
            match self.nodes.get(id) {
                Some(Node::Newtype(inner)) => id = *inner,
                Some(node) => return (id, node),
                None => break,
            }
        }
        (id, &Node::Unknown)
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown | Self::Newtype(_) => f.write_str("an unknown type"),
            Self::Unit => f.write_str("()"),
            Self::Bool => f.write_str("bool"),
            Self::Unsigned(bits) => write!(f, "u{bits}"),
            Self::Signed(bits) => write!(f, "i{bits}"),
            Self::Float(bits) => write!(f, "f{bits}"),
            Self::Char => f.write_str("char"),
            Self::Text => f.write_str("text"),
            Self::Bytes => f.write_str("bytes"),
            Self::Option(_) => f.write_str("an option"),
            Self::List(_) => f.write_str("a list"),
            Self::Map(..) => f.write_str("a map"),
            Self::Tuple(all) => write!(f, "a tuple of {}", all.len()),
            Self::Struct(name, _) => write!(f, "the struct {name}"),
            Self::Enum(name, _) => write!(f, "the enum {name}"),
        }
    }
}
