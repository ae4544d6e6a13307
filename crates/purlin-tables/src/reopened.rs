//! Holds the tables that Purlin creates for itself, and opens them again if a recovery has lost them.

use std::sync::OnceLock;

use tokio::sync::OnceCell;

/// A value that is made on first use, and again after each loss. A lost one is kept, because callers may
/// still borrow it. For Purlin's own crates.
#[derive(Debug)]
pub struct Reopened<T> {
    value: OnceCell<T>,
    is_lost: fn(&T) -> bool,
    next: OnceLock<Box<Self>>,
}

impl<T> Reopened<T> {
    /// Creates an empty cell.
    #[must_use]
    pub fn new(is_lost: fn(&T) -> bool) -> Self {
        Self { value: OnceCell::new(), is_lost, next: OnceLock::new() }
    }

    /// Returns the cell of the current value. It is empty after a loss.
    pub fn cell(&self) -> &OnceCell<T> {
        match self.next.get().is_some() || self.value.get().is_some_and(self.is_lost) {
            true => self.next.get_or_init(|| Box::new(Self::new(self.is_lost))).cell(),
            false => &self.value,
        }
    }
}
