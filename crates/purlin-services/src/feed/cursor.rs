//! A place in a feed, and its text.

use std::{collections::BTreeMap, fmt, str::FromStr};

use purlin_core::Fnv1a;

/// Identifies one history of a store. A restore into a new cluster, a recovery and a failover begin another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct History(u64);

impl History {
    /// Derives the id from numbers that together change with the history.
    pub fn of(numbers: impl IntoIterator<Item = u64>) -> Self {
        let add = |hash: Fnv1a, number: u64| hash.update(&number.to_le_bytes());
        Self(numbers.into_iter().fold(Fnv1a::new(), add).finish())
    }
}

/// A history of a store, and a position in each of its parts. It is valid on every node, and can be stored as text.
///
/// The text is the history in hexadecimal, and then `_PART.POSITION` for each part. A bare position is
/// accepted too. It has no history, so only the position is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    pub(super) history: Option<History>,
    pub(super) positions: BTreeMap<u32, u64>,
}

/// The text is not that of a [`Cursor`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor {0:.60?}: pass the text of a reader's cursor")]
pub struct InvalidCursor(String);

impl Cursor {
    /// Creates a cursor from the position of each part.
    pub fn new(history: Option<History>, positions: impl IntoIterator<Item = (u32, u64)>) -> Self {
        Self { history, positions: positions.into_iter().collect() }
    }

    /// Creates the cursor of a store with one part.
    #[must_use]
    pub fn at(history: Option<History>, position: u64) -> Self {
        Self::new(history, [(0, position)])
    }

    /// Returns the history, unless the cursor is a bare position.
    #[must_use]
    pub fn history(&self) -> Option<History> {
        self.history
    }

    /// Returns the position of part 0.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.positions.get(&0).copied().unwrap_or(0)
    }

    /// Returns the position of each part.
    #[must_use]
    pub fn positions(&self) -> &BTreeMap<u32, u64> {
        &self.positions
    }

    /// Whether the store whose head this is can have passed `earlier`.
    pub(super) fn follows(&self, earlier: &Self) -> bool {
        earlier.history.is_none_or(|it| self.history == Some(it))
            && self.positions.keys().eq(earlier.positions.keys())
            && self.positions.values().zip(earlier.positions.values()).all(|(own, it)| own >= it)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.history.iter().try_for_each(|it| write!(f, "{:016x}", it.0))?;
        self.positions.iter().try_for_each(|(part, position)| write!(f, "_{part}.{position}"))
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let parse = |text: &str| {
            let Some((history, rest)) = text.split_once('_') else {
                return Some(Self::at(None, text.parse().ok()?));
            };
            let history = match history.len() {
                0 => None,
                16 => Some(History(u64::from_str_radix(history, 16).ok()?)),
                _ => return None,
            };
            let pair = |pair: &str| {
                let (part, position) = pair.split_once('.')?;
                Some((part.parse().ok()?, position.parse().ok()?))
            };
            Some(Self { history, positions: rest.split('_').map(pair).collect::<Option<_>>()? })
        };
        parse(text.trim()).ok_or_else(|| InvalidCursor(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_cursor_is_fixed() {
        let cursor = Cursor::new(Some(History::of([])), [(0, 7), (3, 12)]);
        let text = "cbf29ce484222325_0.7_3.12";
        assert_eq!((cursor.to_string().as_str(), text.parse()), (text, Ok(cursor)));
    }

    #[test]
    fn a_bare_position_is_a_cursor_without_a_history() {
        for text in ["7", " 7\r\n", "_0.7"] {
            assert_eq!(text.parse(), Ok(Cursor::at(None, 7)));
        }
    }

    #[test]
    fn other_texts_are_refused() {
        for text in ["", "-1", "cbf2_0.7", "cbf29ce484222325", "cbf29ce484222325_0", "_0.7_"] {
            text.parse::<Cursor>().unwrap_err();
        }
    }
}
