//! Identifiers: node names, incarnations and epochs.
//!
//! A name alone is not an identity. After a crash, a node restarts under the same name without its
//! in-memory state, and a message for the old incarnation must not reach the new one. So everything
//! that can outlive a crash carries a [`NodeId`]: the name and the [`Incarnation`] of one process
//! start.

use std::{fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Serialize};

/// The maximum length of a [`NodeName`] or [`ClusterName`], in bytes.
///
/// 63 is the longest DNS label; names double as the DNS name in a node's certificate.
pub const NAME_BYTES_MAX: usize = 63;

/// The reason why a node or cluster name is invalid. Nothing was changed; choose another name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name has no characters.
    #[error("{what} is empty; it needs 1 to {NAME_BYTES_MAX} characters")]
    Empty {
        /// Which kind of name: `node name` or `cluster name`.
        what: &'static str,
    },
    /// The name is longer than [`NAME_BYTES_MAX`] bytes.
    #[error("{what} of {len} bytes exceeds limit {NAME_BYTES_MAX}")]
    TooLong {
        /// The kind of name: `node name` or `cluster name`.
        what: &'static str,
        /// The length of the name in bytes.
        len: usize,
    },
    /// The name contains a character that is not safe in certificates, file names and URLs.
    #[error(
        "{what} {name:?} has {found:?} at byte {at}; use only ASCII letters, digits and `-`, \
         with no `-` at either end"
    )]
    Character {
        /// The kind of name: `node name` or `cluster name`.
        what: &'static str,
        /// The whole offending name.
        name: String,
        /// The offending character.
        found: char,
        /// Its byte offset.
        at: usize,
    },
    /// The name has only digits. A node's certificate carries its name as a DNS name, and a DNS
    /// name may not end in a label of digits (it would look like a part of an address).
    #[error(
        "{what} {name:?} has only digits, so it is not a valid DNS name for a certificate: add a \
         letter, as in \"n{name}\""
    )]
    Digits {
        /// The kind of name: `node name` or `cluster name`.
        what: &'static str,
        /// The whole offending name.
        name: String,
    },
}

fn check_name(what: &'static str, name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty { what });
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong { what, len: name.len() });
    }
    let last = name.len() - 1;
    let offender = name
        .char_indices()
        .find(|&(at, c)| !(c.is_ascii_alphanumeric() || (c == '-' && at != 0 && at != last)));
    match offender {
        Some((at, found)) => Err(NameError::Character { what, name: name.to_owned(), found, at }),
        None => Ok(()),
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal, $may_be_digits:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates `text` and returns it as a name.
            ///
            /// # Errors
            /// [`NameError`] when `text` is empty, longer than [`NAME_BYTES_MAX`] bytes, or holds
            /// anything but ASCII letters, digits and inner hyphens; for nodes also when it has
            /// only digits.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                let name = Self::recorded(text)?;
                if !$may_be_digits && name.is_digits() {
                    return Err(NameError::Digits { what: $what, name: text.to_owned() });
                }
                Ok(name)
            }

            /// Parses a name that was stored on disk or sent by another node. All-digit names are
            /// accepted here, because earlier releases stored them, for example in voter lists.
            ///
            /// # Errors
            /// [`NameError`] as for [`Self::parse`], except that all-digit names are accepted.
            pub fn recorded(text: &str) -> Result<Self, NameError> {
                check_name($what, text)?;
                Ok(Self(text.into()))
            }

            /// Whether the name has only digits, and so cannot be a certificate's DNS name.
            #[must_use]
            pub fn is_digits(&self) -> bool {
                self.0.bytes().all(|byte| byte.is_ascii_digit())
            }

            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::parse(text)
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                Self::recorded(&text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.as_ref().to_owned()
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }
    };
}

name! {
    /// The name that an operator gives a node, such as `n1`: a DNS label of 1 to 63 bytes that is
    /// not all digits.
    ///
    /// Stable across restarts; unique in a cluster. It is the name in the node's certificate.
    /// Cheap to clone.
    NodeName, "node name", false
}

name! {
    /// The name of a cluster. Nodes with different cluster names reject each other.
    ClusterName, "cluster name", true
}

/// Identifies one start of a node. It increases with every restart.
///
/// A node takes the larger of its wall clock in milliseconds and its last recorded incarnation plus
/// one. Neither a lost disk alone nor a clock set back alone causes a number to be reused. Not to
/// be confused with SWIM's incarnation number, which Purlin calls a *refutation*.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// Returns the incarnation for a node that starts at `wall`. `recorded` is its previous
    /// incarnation, if any.
    #[must_use]
    pub fn at_start(wall: crate::WallTime, recorded: Option<Self>) -> Self {
        let after_last = recorded.map_or(1, |Self(last)| last.saturating_add(1));
        Self(wall.as_millis().max(after_last))
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies one incarnation of one node: `name@incarnation`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId {
    /// The node's name.
    pub name: NodeName,
    /// The node's incarnation.
    pub incarnation: Incarnation,
}

impl NodeId {
    /// Creates the id from a node's name and incarnation.
    #[must_use]
    pub fn new(name: NodeName, incarnation: Incarnation) -> Self {
        Self { name, incarnation }
    }

    /// Whether `self` is a later incarnation of the same node as `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.name == other.name && self.incarnation > other.incarnation
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.incarnation)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The reason why a text is not a valid [`NodeId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeIdError {
    /// There is no `@` between name and incarnation.
    #[error("node id {0:?} has no `@`: expected the form `n1@1763617920000`")]
    NoIncarnation(String),
    /// The part before `@` is not a node name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The part after `@` is not a number.
    #[error("node id {0:?} does not end in a number: expected the form `n1@1763617920000`")]
    Incarnation(String),
}

impl FromStr for NodeId {
    type Err = NodeIdError;

    fn from_str(text: &str) -> Result<Self, NodeIdError> {
        let (name, incarnation) =
            text.split_once('@').ok_or_else(|| NodeIdError::NoIncarnation(text.to_owned()))?;
        match incarnation.parse() {
            Ok(number) => Ok(Self::new(NodeName::recorded(name)?, Incarnation(number))),
            Err(_) => Err(NodeIdError::Incarnation(text.to_owned())),
        }
    }
}

/// The version of one node's view. It increases by one with every change.
///
/// Epochs of different nodes are not comparable: each node counts its own view.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::WallTime;

    #[test]
    fn an_invalid_name_reports_the_violated_rule() {
        assert_eq!(
            NodeName::parse("").unwrap_err().to_string(),
            "node name is empty; it needs 1 to 63 characters"
        );
        assert_eq!(
            NodeName::parse(&"a".repeat(64)).unwrap_err().to_string(),
            "node name of 64 bytes exceeds limit 63"
        );
        let error = ClusterName::parse("a/b").unwrap_err();
        assert!(matches!(error, NameError::Character { found: '/', at: 1, .. }), "{error}");
        for edge in ["-a", "a-", "-"] {
            assert!(NodeName::parse(edge).is_err(), "{edge}");
        }
        assert!(NodeName::parse(&"a".repeat(63)).is_ok());
    }

    #[test]
    fn a_new_node_name_of_only_digits_is_rejected() {
        let refused = NodeName::parse("17").unwrap_err().to_string();
        assert!(refused.contains("only digits") && refused.contains("\"n17\""), "{refused}");
    }

    #[test]
    fn a_stored_node_name_of_only_digits_is_accepted() {
        assert_eq!(serde_json::from_str::<NodeName>("\"17\"").unwrap().as_str(), "17");
        assert_eq!("17@3".parse::<NodeId>().unwrap().name.as_str(), "17");
    }

    #[test]
    fn other_names_with_digits_are_accepted() {
        for name in ["n17", "1a", "1-2"] {
            assert!(NodeName::parse(name).is_ok(), "{name}");
        }
        assert!(ClusterName::parse("17").is_ok(), "a cluster name is not used as a DNS name");
    }

    #[test]
    fn a_restart_never_reuses_an_incarnation_even_when_the_clock_was_set_back() {
        let first = Incarnation::at_start(WallTime::from_millis(1_000), None);
        assert_eq!(first, Incarnation(1_000));
        let second = Incarnation::at_start(WallTime::from_millis(10), Some(first));
        assert_eq!(second, Incarnation(1_001));
    }

    #[test]
    fn a_hostile_name_is_refused_by_deserialization_too() {
        assert!(serde_json::from_str::<NodeName>("\"n 1\"").is_err());
        assert_eq!(serde_json::from_str::<NodeName>("\"n1\"").unwrap().as_str(), "n1");
    }

    proptest! {
        #[test]
        fn a_node_id_survives_its_text_form(name in "[a-zA-Z0-9]([a-zA-Z0-9-]{0,20}[a-zA-Z0-9])?", n: u64) {
            let id = NodeId::new(NodeName::recorded(&name).unwrap(), Incarnation(n));
            prop_assert_eq!(id.to_string().parse::<NodeId>().unwrap(), id);
        }

        #[test]
        fn parsing_any_text_as_a_name_preserves_it_or_fails(text: String) {
            if let Ok(name) = NodeName::parse(&text) {
                prop_assert_eq!(name.as_str(), text.as_str());
            }
        }
    }
}
