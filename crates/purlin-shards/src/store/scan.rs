//! Lists the keys of several shards in one order.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use purlin_coordination::{
    client::{KvError, Listing},
    machine::{Entry, limits},
};
use purlin_services::LogTime;

use super::{Cursor, Store};
use crate::{directory::Routes, lifecycle::AT_ONCE};

/// Some keys of a store, in order. The keys of each shard are from one moment of that shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The keys. Each shard has its own clock, so `until` counts from [`LogTime::ZERO`].
    pub entries: Vec<(String, Entry)>,
    /// Whether more keys follow. Pass the last key as `after` to read them.
    pub has_more: bool,
    /// A [watch](Store::watch) from the first page's cursor has every later change.
    pub cursor: Cursor,
}

/// The first keys of the shards that have answered.
#[derive(Default)]
struct Merged {
    entries: BTreeMap<String, Entry>,
    /// Keys after this one may be missing.
    through: Option<String>,
}

impl Store {
    /// Returns one page of the keys that begin with `prefix`, in order, starting after `after`. If the
    /// prefix has a tag, only its shard is read.
    ///
    /// # Limits
    /// A page has at most `most` keys, 1,000 keys and about a megabyte. It may have fewer although more
    /// follow.
    ///
    /// # Errors
    /// [`KvError::Ask`] if any of the shards does not answer.
    #[purlin_macros::compiled_once]
    pub async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Page, KvError> {
        self.check_not_restoring()?;
        let most = most.clamp(1, limits::PAGE_MAX);
        self.repeat(
            |routes| async move { Box::pin(self.scan_once(&routes, prefix, after, most)).await },
        )
        .await
    }

    async fn scan_once(
        &self,
        routes: &Routes,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Page, KvError> {
        let shards = routes.covering(prefix);
        // Keys are spread evenly, so twice a shard's share almost always fills the page.
        let each = most.min(2 * most / shards.len() + 8);
        let read = |index: u32| async move {
            Ok::<_, KvError>((
                index,
                self.shard(routes, index)?.kv().scan(prefix, after, each).await?,
            ))
        };
        let mut listings = stream::iter(shards).map(read).buffer_unordered(AT_ONCE);
        let (mut merged, mut revisions) = (Merged::default(), BTreeMap::new());
        while let Some((index, listing)) = listings.next().await.transpose()? {
            revisions.insert(index, listing.revision);
            merged.add(listing, most);
        }
        Ok(Page {
            entries: merged.entries.into_iter().collect(),
            has_more: merged.through.is_some(),
            cursor: Cursor { generation: routes.generation, revisions },
        })
    }
}

impl Merged {
    fn add(&mut self, listing: Listing, most: usize) {
        let last = listing.entries.last().filter(|_| listing.has_more).map(|(key, _)| key.clone());
        self.through = self.through.take().into_iter().chain(last).min();
        for (key, entry) in listing.entries {
            let until = entry.until.map(|until| LogTime::ZERO.after(listing.now.until(until)));
            self.entries.insert(key, Entry { until, ..entry });
        }
        let mut bytes = 0;
        let first_dropped = self.entries.iter().enumerate().find(|(at, (key, entry))| {
            let is_full = *at >= most || bytes >= limits::VALUE_BYTES_MAX;
            bytes += key.len() + entry.value.len();
            is_full || self.through.as_ref().is_some_and(|through| *key > through)
        });
        if let Some(key) = first_dropped.map(|(_, (key, _))| key.clone()) {
            self.entries.split_off(&key);
            self.through = self.entries.keys().next_back().cloned();
        }
    }
}
