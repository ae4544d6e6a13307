//! Simulation failures and how to reproduce them.

use std::{fmt, time::Duration};

/// A simulation failure: its cause, its time, the preceding actions and how to reproduce it.
///
/// `Debug` prints the same as `Display`, so that a test that returns one is readable.
pub struct Failure(Box<Inner>);

struct Inner {
    what: String,
    at: Duration,
    notes: Vec<String>,
    replay: String,
}

impl Failure {
    pub(crate) fn new(what: String, at: Duration, notes: Vec<String>, replay: String) -> Self {
        Self(Box::new(Inner { what, at, notes, replay }))
    }

    /// Returns only the description of the failure.
    #[must_use]
    pub fn what(&self) -> &str {
        &self.0.what
    }

    /// Returns the virtual time of the failure, measured from the start of the simulation.
    #[must_use]
    pub fn at(&self) -> Duration {
        self.0.at
    }

    /// Returns the command or expression that reproduces the failure.
    #[must_use]
    pub fn replay(&self) -> &str {
        &self.0.replay
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { what, at, notes, replay } = &*self.0;
        write!(f, "after {:.3} s of virtual time: {what}", at.as_secs_f64())?;
        if !notes.is_empty() {
            write!(f, "\n  recent actions, oldest first:")?;
        }
        for note in notes {
            write!(f, "\n  {note}")?;
        }
        write!(f, "\n  replay: {replay}")
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
