//! Cursors for paging through entries with non-unique keys.

use std::{fmt, str::FromStr, sync::Arc};

use crate::row::{Entry, RowKey};

/// A position in a listing of entries with non-unique keys. Converts to and from a string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    key: Arc<str>,
    at: RowKey,
}

impl Cursor {
    /// Returns the cursor that continues after `entry`.
    #[must_use]
    pub fn after(entry: &Entry) -> Self {
        Self { key: Arc::clone(&entry.key), at: entry.at.clone() }
    }

    pub(crate) fn position(&self) -> (&str, &RowKey) {
        (&self.key, &self.at)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.at.owner, self.at.number, self.key)
    }
}

/// A string is not a valid [`Cursor`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor {0:?}: pass the \"next\" value of the previous page")]
pub struct CursorError(String);

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let parse = || {
            let (owner, rest) = text.split_once('/')?;
            let (number, key) = rest.split_once('/')?;
            let at = RowKey { owner: owner.parse().ok()?, number: number.parse().ok()? };
            Some(Self { key: key.into(), at })
        };
        parse().ok_or_else(|| CursorError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{Incarnation, NodeId, NodeName};

    use super::*;

    #[test]
    fn a_cursor_round_trips_through_its_text() {
        let owner = NodeId::new(NodeName::parse("n-1").unwrap(), Incarnation(3));
        let cursor = Cursor { key: "a/b/ c".into(), at: RowKey { owner, number: 9 } };
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
        for text in ["", "a/b", "n1@x/1/k", "n1@1/x/k"] {
            assert!(text.parse::<Cursor>().is_err(), "{text}");
        }
    }
}
