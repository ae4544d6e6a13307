//! Sequences of numbers that never repeat.

use std::ops::RangeInclusive;

use super::{AskError, Coordinator, odd};
use crate::machine::{Command, Reply};

/// A sequence of numbers that never repeat. Clones refer to the same sequence.
#[derive(Debug, Clone)]
pub struct Sequence {
    on: Coordinator,
    name: String,
}

impl Sequence {
    pub(super) fn new(on: Coordinator, name: &str) -> Self {
        Self { on, name: name.to_owned() }
    }

    /// Takes the next number.
    ///
    /// # Errors
    /// [`AskError`]. If the reply is lost, its number is skipped.
    ///
    /// # Guarantees
    /// The number is greater than every number ever returned before this call began.
    ///
    /// # Cancel safety
    /// Dropping the future may skip numbers.
    pub async fn next(&self) -> Result<u64, AskError> {
        Ok(*self.take(1).await?.start())
    }

    /// Takes the next `count` numbers at once.
    ///
    /// # Errors
    /// As [`Sequence::next`].
    ///
    /// # Cancel safety
    /// As [`Sequence::next`].
    pub async fn take(&self, count: u64) -> Result<RangeInclusive<u64>, AskError> {
        match self.on.ask(&Command::Next { sequence: self.name.clone(), count }).await? {
            Reply::Numbers { first, last } => Ok(first..=last),
            other => Err(odd(&other)),
        }
    }
}
