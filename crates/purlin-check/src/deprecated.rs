//! Former names, kept so that programs written for earlier releases compile.

use std::{fmt::Debug, time::Duration};

use crate::{
    coordination::{Completion, History, Invocation, SequenceDraw},
    linearizability::Action,
    ownership::OwnershipPeriod,
    updates::Update,
};

/// The former name of [`Invocation`].
#[deprecated(note = "renamed to `Invocation`")]
pub type Asked<K, V> = Invocation<K, V>;

/// The former name of [`Completion`].
#[deprecated(note = "renamed to `Completion`")]
pub type Ended<V> = Completion<V>;

#[doc(hidden)]
pub use crate::coordination::OperationOutcome as How;

/// The former name of [`SequenceDraw`].
#[deprecated(note = "renamed to `SequenceDraw`")]
pub type Taken = SequenceDraw;

#[doc(hidden)]
pub use crate::linearizability::Action as Act;

/// The former name of [`OwnershipPeriod`].
#[deprecated(note = "renamed to `OwnershipPeriod`")]
pub type Held<R, O> = OwnershipPeriod<R, O>;

/// The former name of [`Update`].
#[deprecated(note = "renamed to `Update`")]
pub type Did<K> = Update<K>;

#[doc(hidden)]
impl<K: Ord + Clone + Debug, V: Ord + Clone + Debug> History<K, V> {
    #[deprecated(note = "renamed to `invoke`")]
    pub fn ask(&mut self, key: K, act: Action<V>, invoked: Duration) -> usize {
        self.invoke(key, act, invoked)
    }

    #[deprecated(note = "renamed to `outcome_counts`")]
    #[must_use]
    pub fn ends(&self) -> (u64, u64, u64) {
        self.outcome_counts()
    }
}
