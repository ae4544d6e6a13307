//! Sequences of numbers that never repeat.

use std::ops::RangeInclusive;

use super::{Coordinator, RequestError, unexpected_reply};
use crate::machine::{Command, Reply};

/// A sequence of numbers that never repeat. Clones refer to the same sequence.
#[derive(Debug, Clone)]
pub struct Sequence {
    coordinator: Coordinator,
    name: String,
}

impl Sequence {
    pub(super) fn new(coordinator: Coordinator, name: &str) -> Self {
        Self { coordinator, name: name.to_owned() }
    }

    /// Takes the next number.
    ///
    /// # Errors
    /// [`RequestError`]. If the reply is lost, its number is skipped.
    ///
    /// # Guarantees
    /// The number is greater than every number ever returned before this call began.
    ///
    /// # Cancel safety
    /// Dropping the future may skip numbers.
    pub async fn next(&self) -> Result<u64, RequestError> {
        Ok(*self.take(1).await?.start())
    }

    /// Takes the next `count` numbers at once.
    ///
    /// # Errors
    /// As [`Sequence::next`].
    ///
    /// # Cancel safety
    /// As [`Sequence::next`].
    pub async fn take(&self, count: u64) -> Result<RangeInclusive<u64>, RequestError> {
        match self
            .coordinator
            .execute(&Command::Next { sequence: self.name.clone(), count })
            .await?
        {
            Reply::Numbers { first, last } => Ok(first..=last),
            other => Err(unexpected_reply(&other)),
        }
    }
}
