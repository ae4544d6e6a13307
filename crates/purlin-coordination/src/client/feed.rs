//! The feed of the keys of one group.

use std::time::Duration;

use purlin_services::{
    error::ReadError,
    feed::{Cursor, Feed, FeedError, Gap, History, Listed, Page},
};

use super::{Coordinator, KvError};
use crate::machine::{Change, Compacted, Entry, Query, QueryResult, Versioned, limits};

const CHECK_RETRY: Duration = Duration::from_millis(500);

/// The changes of the keys that begin with a prefix. A position is a revision.
#[derive(Debug, Clone)]
pub struct KeyFeed {
    coordinator: Coordinator,
    prefix: String,
    /// The log index of the last answer from another node.
    seen: u64,
    /// Whether the group is known to have reached the reader's revision.
    pub(super) is_checked: bool,
}

impl KeyFeed {
    pub(super) fn new(coordinator: Coordinator, prefix: &str) -> Self {
        Self { coordinator, prefix: prefix.to_owned(), seen: 0, is_checked: false }
    }

    /// Converts a page of a scan to a page of a snapshot. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn listed(entries: Vec<(String, Entry)>, has_more: bool) -> Listed<Change> {
        let next = entries.last().filter(|_| has_more).map(|(key, _)| key.clone());
        let change = |(key, Entry { value, version, modified, .. })| Change {
            revision: modified,
            key,
            value: Some(Versioned { value, version }),
        };
        (entries.into_iter().map(change).collect(), next)
    }

    async fn read_local(&mut self, after: u64) -> Result<Page<Change>, KvError> {
        let group = &self.coordinator.group;
        while !group.needs_other_member() {
            let seen = group.stale(|machine| {
                let found = machine.changes(after, &self.prefix, limits::PAGE_MAX);
                found.map(|it| (it.through > after && it.through <= machine.revision(), it))
            });
            let (index, found) = match seen {
                Err(ReadError::NotMember { .. }) => break,
                seen => seen.map(|it| (it.index, it.into_inner()))?,
            };
            if let (true, found) = found? {
                return Ok(page(found.changes, found.through));
            }
            match group.applied_while_running(index).await {
                // If this node has left the group, the next iteration asks a member.
                Ok(()) | Err(ReadError::NotMember { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.read_remote(after).await
    }

    async fn read_remote(&mut self, after: u64) -> Result<Page<Change>, KvError> {
        let query = Query::Changes { after, prefix: self.prefix.clone() };
        match self.coordinator.long_poll(&query, &mut self.seen).await? {
            QueryResult::Changes { changes, through } => Ok(page(changes, through.max(after))),
            QueryResult::Compacted(compacted) => Err(Compacted { compacted }.into()),
            other => Err(self.coordinator.unexpected_result(&other).into()),
        }
    }
}

/// Returns the current revision if it is below `after`, which then comes from another cluster. Waits for a majority.
async fn revision_below(coordinator: &Coordinator, after: u64) -> Option<u64> {
    while !coordinator.group.stale(|it| it.revision() >= after).is_ok_and(|it| it.value) {
        match coordinator.query(&Query::Revision).await {
            Ok(QueryResult::Revision(now)) => return (now < after).then_some(now),
            _ => tokio::time::sleep(CHECK_RETRY).await,
        }
    }
    None
}

fn page(changes: Vec<Change>, through: u64) -> Page<Change> {
    Page::new(changes.into_iter().map(|it| (it.revision, it)), through)
}

impl Feed for KeyFeed {
    type Item = Change;
    type Error = KvError;

    async fn head(&mut self) -> Result<Cursor, KvError> {
        let revision = self.coordinator.kv().watch(&self.prefix, None).await?.revision();
        self.is_checked = true;
        Ok(Cursor::at(Some(History::of([self.coordinator.group.history().await])), revision))
    }

    async fn snapshot(&mut self, after: Option<&str>) -> Result<Listed<Change>, KvError> {
        let page = self.coordinator.kv().scan(&self.prefix, after, limits::PAGE_MAX).await?;
        Ok(Self::listed(page.entries, page.has_more))
    }

    async fn read(&mut self, after: &Cursor) -> Result<Page<Change>, FeedError<KvError>> {
        let (coordinator, mut is_checked) = (self.coordinator.clone(), self.is_checked);
        let foreign = async {
            if is_checked {
                return None;
            }
            let now = Box::pin(revision_below(&coordinator, after.position())).await;
            is_checked = now.is_none();
            now
        };
        let read = tokio::select! {
            biased;
            page = self.read_local(after.position()) => page,
            error = coordinator.group.stopped() => Err(error.into()),
            Some(compacted) = foreign => Err(Compacted { compacted }.into()),
        };
        self.is_checked = is_checked || read.as_ref().is_ok_and(|it| it.through > after.position());
        read.map_err(|error| match error {
            KvError::Compacted(it) => FeedError::Gap(Gap::until(it.compacted)),
            error => error.into(),
        })
    }
}
