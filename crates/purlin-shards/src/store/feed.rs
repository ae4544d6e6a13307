//! The feed of a store: the feeds of its shards together.

use std::fmt;

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream, SelectAll},
};
use purlin_coordination::{
    client::{KeyFeed, KvError},
    machine::{Change, limits},
};
use purlin_services::feed::{Cursor, Feed, FeedError, Gap, History, Listed, Page};

use super::{Failure as _, Store, is_resharding};
use crate::directory::Routes;

type Read = Result<Page<Change>, FeedError<KvError>>;

/// The changes of a store's keys that begin with a prefix. Each shard is a part, and a re-shard begins a new history.
pub struct StoreFeed {
    store: Store,
    prefix: String,
    /// The generation of the shards that the cursor is for.
    generation: Option<u64>,
    /// The pages of each shard. Empty before the first read.
    shards: SelectAll<BoxStream<'static, Read>>,
}

impl Store {
    /// Returns the [feed](purlin_services::feed) of the keys that begin with `prefix`.
    #[must_use]
    pub fn feed(&self, prefix: &str) -> StoreFeed {
        let (store, prefix) = (self.clone(), prefix.to_owned());
        StoreFeed { store, prefix, generation: None, shards: SelectAll::new() }
    }
}

impl StoreFeed {
    /// Starts to read each shard after its position in `start`.
    pub(super) fn open(&mut self, routes: &Routes, start: &Cursor) -> Result<(), KvError> {
        let pages = |(&part, &after): (&u32, &u64)| {
            let feed = self.store.shard(routes, part)?.kv().feed(&self.prefix);
            let read = move |(mut feed, after): (KeyFeed, u64)| async move {
                let mut read = Box::pin(feed.read(&Cursor::at(None, after))).await;
                read.iter_mut().for_each(|page| page.part = part);
                let after = read.as_ref().map_or(after, |page| page.through);
                Some((read, (feed, after)))
            };
            Ok::<_, KvError>(stream::unfold((feed, after), read).boxed())
        };
        self.shards = start.positions().iter().map(pages).collect::<Result<_, _>>()?;
        self.generation = Some(routes.generation);
        Ok(())
    }
}

impl Feed for StoreFeed {
    type Item = Change;
    type Error = KvError;

    async fn head(&mut self) -> Result<Cursor, KvError> {
        let super::Cursor { generation, revisions } =
            self.store.scan(&self.prefix, None, 1).await?.cursor;
        let (routes, mut numbers) = (self.store.routes()?, vec![generation]);
        for &index in revisions.keys().filter(|_| routes.generation == generation) {
            numbers.push(self.store.shard(&routes, index)?.group().history().await);
        }
        (self.generation, self.shards) = (Some(generation), SelectAll::new());
        Ok(Cursor::new(Some(History::of(numbers)), revisions))
    }

    async fn snapshot(&mut self, after: Option<&str>) -> Result<Listed<Change>, KvError> {
        let page = self.store.scan(&self.prefix, after, limits::PAGE_MAX).await?;
        Ok(KeyFeed::listed(page.entries, page.has_more))
    }

    async fn read(&mut self, after: &Cursor) -> Read {
        let store = self.store.clone();
        if self.shards.is_empty() {
            let routes = store.routes().map_err(KvError::from)?;
            if self.generation.is_some_and(|it| it != routes.generation) {
                return Err(FeedError::Gap(Gap::default()));
            }
            self.open(&routes, after)?;
        }
        let (mut directory, generation) = (store.inner.directory.subscribe(), self.generation);
        let replaced = directory
            .wait_for(|now| now.routes.get(store.name()).map(|it| it.generation) != generation);
        let read = tokio::select! {
            biased;
            () = async { replaced.await.map(drop).unwrap_or(()) } => None,
            read = self.shards.next() => read,
        };
        match read {
            Some(Ok(page)) => Ok(page),
            Some(Err(FeedError::Store(error))) if !error.of_group().is_some_and(is_resharding) => {
                Err(error.into())
            }
            // The store may have been removed.
            _ => Err(store.routes().map_or_else(
                |error| KvError::from(error).into(),
                |_| FeedError::Gap(Gap::default()),
            )),
        }
    }
}

impl fmt::Debug for StoreFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "feed of {:?}", self.store)
    }
}
