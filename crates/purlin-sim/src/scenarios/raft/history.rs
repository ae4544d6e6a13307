//! Records the history of requests and replies, and checks its consistency.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

use parking_lot::Mutex;
use purlin_check::coordination::{self, History};
pub(super) use purlin_check::coordination::{Accepted, Completion, Grant, SequenceDraw};

/// A written value. Each write uses a unique value.
pub(super) type Value = u32;

/// The outcome of an operation.
pub(super) type How = coordination::OperationOutcome<Value>;

/// The client history, plus observations specific to this simulation.
#[derive(Debug, Default)]
pub(super) struct Observations {
    history: History<String, Value>,
    /// Describes the first torn read: two keys that are always written together had different
    /// values.
    pub(super) torn: Option<String>,
    /// Number of successful membership changes.
    pub(super) changes: u64,
    /// The error of the last failed membership change.
    pub(super) change_error: Option<String>,
    /// Number of successful leadership transfers.
    pub(super) transfers: u64,
    last_value: Value,
}

pub(super) type SharedObservations = Arc<Mutex<Observations>>;

impl Deref for Observations {
    type Target = History<String, Value>;

    fn deref(&self) -> &Self::Target {
        &self.history
    }
}

impl DerefMut for Observations {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.history
    }
}

impl Observations {
    pub(super) fn value(&mut self) -> Value {
        self.last_value += 1;
        self.last_value
    }

    /// Returns the value generated `ago` values before the latest.
    pub(super) fn recent(&self, ago: usize) -> Option<Value> {
        let ago = Value::try_from(ago).expect("the distance fits into a value");
        self.last_value.checked_sub(ago).filter(|value| *value > 0)
    }

    /// Checks that the history is linearizable. Returns `Ok(Some(reason))` if the check is
    /// inconclusive.
    pub(super) fn check(&self) -> Result<Option<String>, String> {
        match &self.torn {
            Some(torn) => Err(torn.clone()),
            None => self.history.check(),
        }
    }
}
