//! Follows the changes of several shards.

use std::fmt;

use purlin_coordination::{
    client::KvError,
    machine::{Change, Compacted},
};
use purlin_services::{
    Follow,
    error::CommandError,
    feed::{self, Reader},
    validate,
};

use super::{Cursor, Store, StoreFeed};
use crate::{Kind, layout::StoreId};

/// The changes of a store's keys.
///
/// # Guarantees
/// Each change is delivered once, in the order of its shard. Different shards have no common order. A
/// shard without a majority delivers nothing new, and does not delay the others.
pub struct Watch {
    reader: Reader<StoreFeed>,
    /// The revisions that were delivered whole.
    cursor: Cursor,
    failure: Option<KvError>,
}

impl Store {
    /// Watches the keys that begin with `prefix` for changes after `from`, or from now on.
    ///
    /// # Errors
    /// [`KvError::Compacted`] if the store was re-sharded since `from`. [`KvError::Ask`], also if `from`
    /// belongs to a prefix with another tag.
    #[purlin_macros::compiled_once]
    pub async fn watch(&self, prefix: &str, from: Option<&Cursor>) -> Result<Watch, KvError> {
        let mut cursor = match from {
            Some(cursor) => cursor.clone(),
            None => self.scan(prefix, None, 1).await?.cursor,
        };
        if cursor.generation > self.routes()?.generation {
            // The cursor may come from a node that has seen a re-shard before this one.
            Box::pin(self.inner.read(&StoreId::new(Kind::Keys, self.name()))).await.ok();
        }
        let routes = self.routes()?;
        if cursor.generation != routes.generation {
            return Err(lost(&cursor));
        }
        let covering = routes.covering(prefix);
        cursor.revisions.retain(|index, _| covering.contains(index));
        if cursor.revisions.len() < covering.len() {
            let refused = validate::malformed("cursor", &cursor, "belongs to another prefix");
            return Err(CommandError::from(refused).into());
        }
        let (mut feed, start) =
            (self.feed(prefix), feed::Cursor::new(None, cursor.revisions.clone()));
        feed.open(&routes, &start)?;
        Ok(Watch { reader: Reader::unchecked(feed, start), cursor, failure: None })
    }
}

impl Watch {
    /// Waits for the next change, with no timeout.
    ///
    /// # Errors
    /// [`KvError::Compacted`] if the changes are no longer kept, or the store was re-sharded: read the keys
    /// again, and watch from there. Every error ends the watch.
    ///
    /// # Cancel safety
    /// Safe: the next call returns any change that this call did not.
    #[purlin_macros::compiled_once]
    pub async fn next(&mut self) -> Result<Change, KvError> {
        self.failure.clone().map_or(Ok(()), Err)?;
        let change = self.reader.next().await.map_err(|error| {
            let error = error.or_gap(|_| lost(&self.cursor));
            self.failure.insert(error).clone()
        })?;
        let (shard, revision) = self.reader.place();
        self.cursor.revisions.insert(shard, revision.min(change.revision));
        Ok(change)
    }

    /// Returns the cursor at which a new watch resumes without missing a change. If this watch has
    /// delivered only a part of a transaction, the new watch delivers that whole transaction.
    #[must_use]
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }
}

fn lost(cursor: &Cursor) -> KvError {
    Compacted { compacted: cursor.revisions.values().copied().max().unwrap_or(0) }.into()
}

impl Follow for Watch {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        self.next().await
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "watch at {}", self.cursor)
    }
}
