//! The outcome of an operation (done, not done or **unknown**), and advice on retrying it.
//!
//! A timeout after a request left this node does not show whether the request ran. Treating that
//! case as "failed" can make a payment run twice. Every Purlin error therefore has an [`Outcome`]
//! (whether anything may have been done) and an [`Advice`] (what the caller may do next). Each
//! operation family has its own error enum with `outcome()` and `advice()`, usually generated from
//! one table by the macro `outcomes!`.
//!
//! The text of each error whose outcome can be unknown contains an [`OutcomeMark`].

mod table;

use std::{any::Any, cell::Cell, fmt};

use serde::{Deserialize, Serialize};

use crate::NodeName;

/// Whether an operation that did not succeed may still have had an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Nothing was changed anywhere, and nothing will be.
    NotDone,
    /// This node cannot determine whether the operation has run, is running or will ever run.
    Unknown,
}

impl Outcome {
    /// The word used in HTTP bodies, logs and metrics: `not_done` or `unknown`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotDone => "not_done",
            Self::Unknown => "unknown",
        }
    }

    /// Returns the mark that an error with this outcome writes as part of its text.
    #[must_use]
    pub fn mark(self) -> OutcomeMark {
        OutcomeMark { outcome: self, overrides: self == Self::Unknown }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

thread_local! {
    static MARKED: Cell<Option<Outcome>> = const { Cell::new(None) };
}

/// An empty part of an error's text that passes the error's [`Outcome`] to [`OutcomeMark::read`].
///
/// Code that accepts any `Display`, such as `?` in a workflow's step, cannot call `outcome()`. The
/// mark reaches that code through every wrapper that prints the error.
#[derive(Debug, Clone, Copy)]
pub struct OutcomeMark {
    outcome: Outcome,
    overrides: bool,
}

impl OutcomeMark {
    /// Returns a mark for an unknown outcome that applies only if no mark precedes it.
    #[must_use]
    pub fn unknown_unless_marked() -> Self {
        Self { outcome: Outcome::Unknown, overrides: false }
    }

    /// Calls `format`, and returns its text with the outcome of the marks that it wrote. The outcome
    /// is unknown if any of the errors has an unknown outcome.
    pub fn read(format: impl FnOnce() -> String) -> (String, Option<Outcome>) {
        let outer = MARKED.take();
        let text = format();
        (text, MARKED.replace(outer))
    }
}

impl fmt::Display for OutcomeMark {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.overrides || MARKED.get().is_none() {
            MARKED.set(Some(self.outcome));
        }
        Ok(())
    }
}

/// What the caller may do after an error.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Advice {
    /// The same request may be sent again, after a pause.
    Retry,
    /// The same request may be sent to another node: to the named node, if there is one.
    RetryElsewhere(Option<NodeName>),
    /// The request may have run. Retry only if the receiver can recognise it as a duplicate.
    SameRequestIdOnly,
    /// Retrying cannot help: change the request, the configuration or the code.
    GiveUp,
}

impl Advice {
    /// The word used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::RetryElsewhere(_) => "retry_elsewhere",
            Self::SameRequestIdOnly => "same_request_id_only",
            Self::GiveUp => "give_up",
        }
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RetryElsewhere(Some(node)) => write!(f, "retry_elsewhere: {node}"),
            Self::Retry | Self::RetryElsewhere(None) | Self::SameRequestIdOnly | Self::GiveUp => {
                f.write_str(self.as_str())
            }
        }
    }
}

/// Returns the message of a caught panic, unless its payload is not text.
///
/// Pass `&*payload`: a reference to the `Box` is itself an `Any` without a message.
#[must_use]
pub fn panic_message(payload: &dyn Any) -> Option<&str> {
    let literal = payload.downcast_ref::<&str>().copied();
    literal.or_else(|| payload.downcast_ref::<String>().map(String::as_str))
}
