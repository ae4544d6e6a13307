//! Follows the changes of a store: a snapshot, then the changes after a [`Cursor`], and one kind of [`Gap`].
//!
//! Keys, sharded stores, tables, scopes, tenants and jobs each have a [`Feed`]. A [`Reader`] reads any of them.
//!
//! ```
//! # mod purlin { pub use purlin_services::feed; }
//! use purlin::feed::{Feed, FeedError, Reader};
//!
//! /// Keeps `copy` equal to the store.
//! async fn mirror<F: Feed>(feed: F, copy: &mut Vec<F::Item>) -> Result<(), F::Error> {
//!     let mut reader = Reader::new(feed);
//!     loop {
//!         copy.clear();
//!         while let Some(items) = reader.snapshot().await? {
//!             copy.extend(items);
//!         }
//!         loop {
//!             match reader.next().await {
//!                 Ok(change) => copy.push(change),
//!                 Err(FeedError::Store(error)) => return Err(error),
//!                 Err(_gap) => break,
//!             }
//!         }
//!     }
//! }
//! ```

mod cursor;
mod reader;

use std::future::Future;

pub use self::{
    cursor::{Cursor, History, InvalidCursor},
    reader::Reader,
};

/// The changes of one store. Read it with a [`Reader`].
///
/// A store has one or more *parts*, such as shards. Each part numbers its changes with rising *positions*.
pub trait Feed: Send + 'static {
    /// One change. A snapshot has one for each thing that exists.
    type Item: Send;
    /// A failure of the store.
    type Error: Send;

    /// Returns the cursor after every acknowledged change. The next `read` may have any cursor.
    fn head(&mut self) -> impl Future<Output = Result<Cursor, Self::Error>> + Send;

    /// Returns the cursor whose changes must follow a snapshot that begins now. As `head`, unless the store is a log.
    fn start(&mut self) -> impl Future<Output = Result<Cursor, Self::Error>> + Send {
        self.head()
    }

    /// Returns one page of what exists, and the value of `after` for the next page.
    fn snapshot(
        &mut self,
        after: Option<&str>,
    ) -> impl Future<Output = Result<Listed<Self::Item>, Self::Error>> + Send;

    /// Waits for changes after the positions of `after`. It may return none.
    ///
    /// # Cancel safety
    /// Safe: the next call with the same cursor returns the same changes.
    fn read(
        &mut self,
        after: &Cursor,
    ) -> impl Future<Output = Result<Page<Self::Item>, FeedError<Self::Error>>> + Send;
}

/// One page of a snapshot, and where the next page begins.
pub type Listed<T> = (Vec<T>, Option<String>);

/// Changes of one part.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The number of the part.
    pub part: u32,
    /// The changes in order, each with its position. Those of one transaction may share it.
    pub changes: Vec<(u64, T)>,
    /// The page has every change up to this position.
    pub through: u64,
}

impl<T> Page<T> {
    /// Creates a page of part 0.
    pub fn new(changes: impl IntoIterator<Item = (u64, T)>, through: u64) -> Self {
        Self { part: 0, changes: changes.into_iter().collect(), through }
    }
}

/// The store cannot continue from a cursor. It has dropped the changes after it, or the cursor is of another history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, thiserror::Error)]
#[error("the changes after the cursor are not available: read a snapshot, and continue from there")]
#[non_exhaustive]
pub struct Gap {
    /// The position after which the changes are complete again, if a store with one part knows that.
    pub until: Option<u64>,
}

impl Gap {
    /// Creates a gap that ends at `position`.
    #[must_use]
    pub fn until(position: u64) -> Self {
        Self { until: Some(position) }
    }
}

/// Why a feed has returned no change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError<E> {
    /// See [`Gap`].
    #[error(transparent)]
    Gap(Gap),
    /// The store has failed. Call again to continue.
    #[error(transparent)]
    Store(#[from] E),
}

impl<E> FeedError<E> {
    /// Returns the store's error, or the one that `on_gap` makes.
    pub fn or_gap(self, on_gap: impl FnOnce(Gap) -> E) -> E {
        self.into_gap().map_or_else(|error| error, on_gap)
    }

    /// Returns the gap.
    ///
    /// # Errors
    /// The store's error.
    pub fn into_gap(self) -> Result<Gap, E> {
        match self {
            Self::Gap(gap) => Ok(gap),
            Self::Store(error) => Err(error),
        }
    }
}
