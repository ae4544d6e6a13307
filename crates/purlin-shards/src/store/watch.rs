//! Follows the changes of several shards.

use std::{collections::VecDeque, fmt};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream, SelectAll},
};
use purlin_coordination::{
    client::KvError,
    machine::{Change, Compacted},
};
use purlin_services::{Follow, error::CommandError, validate};

use super::{Cursor, Failure as _, Store, is_resharding};
use crate::{Kind, layout::StoreId};

type Revision = (u32, Result<Vec<Change>, KvError>);

/// The changes of a store's keys.
///
/// # Guarantees
/// Each change is delivered once, in the order of its shard. Different shards have no common order. A
/// shard without a majority delivers nothing new, and does not delay the others.
pub struct Watch {
    store: Store,
    shards: SelectAll<BoxStream<'static, Revision>>,
    /// The revisions that were delivered whole.
    cursor: Cursor,
    /// The rest of a revision, and its shard.
    pending: (u32, VecDeque<Change>),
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
        let (covering, mut shards) = (routes.covering(prefix), SelectAll::new());
        cursor.revisions.retain(|index, _| covering.contains(index));
        for index in covering {
            let Some(after) = cursor.revisions.get(&index) else {
                let refused = validate::malformed("cursor", &cursor, "belongs to another prefix");
                return Err(CommandError::from(refused).into());
            };
            let watch =
                Box::pin(self.shard(&routes, index)?.kv().watch(prefix, Some(*after))).await?;
            let revisions = stream::unfold(watch, move |mut watch| async move {
                Some(((index, Box::pin(watch.next_revision()).await), watch))
            });
            shards.push(revisions.boxed());
        }
        Ok(Watch {
            store: self.clone(),
            shards,
            cursor,
            pending: (0, VecDeque::new()),
            failure: None,
        })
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
        loop {
            let (shard, changes) = &mut self.pending;
            if let Some(change) = changes.pop_front() {
                if changes.is_empty() {
                    self.cursor.revisions.insert(*shard, change.revision);
                }
                return Ok(change);
            }
            self.failure.clone().map_or(Ok(()), Err)?;
            match self.next_revision().await {
                (shard, Ok(changes)) => self.pending = (shard, changes.into()),
                (_, Err(error)) => self.failure = Some(error),
            }
        }
    }

    /// Returns the cursor at which a new watch resumes without missing a change. If this watch has
    /// delivered only a part of a transaction, the new watch delivers that whole transaction.
    #[must_use]
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    async fn next_revision(&mut self) -> Revision {
        let (store, generation) = (&self.store, self.cursor.generation);
        let mut changes = store.inner.directory.subscribe();
        let replaced = changes.wait_for(|now| {
            now.routes.get(store.name()).is_none_or(|routes| routes.generation != generation)
        });
        let next = tokio::select! {
            biased;
            () = async { replaced.await.map(drop).unwrap_or(()) } => None,
            next = self.shards.next() => next,
        };
        let is_retired =
            |it: &Revision| it.1.as_ref().is_err_and(|it| it.of_group().is_some_and(is_resharding));
        next.filter(|it| !is_retired(it)).unwrap_or_else(|| {
            (0, Err(store.routes().map_or_else(KvError::from, |_| lost(&self.cursor))))
        })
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
        write!(f, "watch of {:?} at {}", self.store, self.cursor)
    }
}
