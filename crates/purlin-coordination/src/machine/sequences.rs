//! Sequences of numbers that never repeat.

use std::collections::BTreeMap;

use purlin_services::{error::Refused, limits, validate};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Sequences(BTreeMap<String, u64>);

impl Sequences {
    /// Allocates the next `count` numbers and returns the first and the last.
    pub(super) fn take(&mut self, name: &str, count: u64) -> Result<(u64, u64), Refused> {
        let last = self.last(name);
        if last.is_none() {
            validate::quota("sequences", self.0.len() as u64 + 1, limits::SEQUENCES_MAX as u64)?;
        }
        let before = last.unwrap_or(0);
        let Some(after) = before.checked_add(count) else {
            return Err(validate::malformed("sequence", name, "has no more numbers"));
        };
        self.insert(name.to_owned(), after);
        Ok((before + 1, after))
    }

    /// The last number taken.
    pub(super) fn last(&self, name: &str) -> Option<u64> {
        self.0.get(name).copied()
    }

    pub(super) fn insert(&mut self, name: String, last: u64) {
        self.0.insert(name, last);
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (String, u64)> {
        self.0.iter().map(|(name, last)| (name.clone(), *last))
    }
}
