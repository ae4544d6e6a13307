//! Progress messages. They go to standard error, so that standard output holds only the table.

use std::io::{IsTerminal as _, Write as _};

/// A status line on a terminal; plain lines elsewhere.
#[derive(Debug)]
pub(crate) struct Progress {
    terminal: bool,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self { terminal: std::io::stderr().is_terminal() }
    }

    /// Replaces the status line.
    pub(crate) fn status(&self, what: &str) {
        let mut err = std::io::stderr().lock();
        // A failure to print progress must not stop the benchmark.
        if self.terminal {
            drop(write!(err, "\r\x1b[2K{what}").and_then(|()| err.flush()));
        } else {
            drop(writeln!(err, "{what}"));
        }
    }

    /// Prints a line that the next status line does not overwrite.
    pub(crate) fn note(&self, what: &str) {
        if self.terminal {
            self.status("");
        }
        drop(writeln!(std::io::stderr().lock(), "{what}"));
    }
}
