//! The feed of a tenant's keys, or of the global keys.

use std::time::Duration;

use purlin_services::feed::{Cursor, Feed, FeedError, Gap, History, Listed, Page};

use super::Store;
use crate::{
    CellError,
    state::keys::{self, Batch, Read, Record},
};

/// The pause after a read without changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The changes of a [`Store`]. Each change of the tenant's home begins a new history.
///
/// The store keeps only the last change of each key, so a reader may miss the earlier ones. It polls every 200 ms.
#[derive(Debug, Clone)]
pub struct StoreFeed(Store);

/// The last change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: String,
    /// The value, or `None` if the key was deleted.
    pub value: Option<bytes::Bytes>,
    /// See [`Entry::version`](crate::Entry::version).
    pub version: u64,
}

fn change(record: Record) -> Change {
    Change { version: record.version(), key: record.key, value: record.value.map(Into::into) }
}

fn history(batch: &Batch) -> Option<History> {
    batch.history.map(|(federation, epoch)| History::of([federation, epoch.0]))
}

impl Store {
    /// Returns the [feed](purlin_services::feed) of these keys.
    #[must_use]
    pub fn feed(&self) -> StoreFeed {
        StoreFeed(self.clone())
    }
}

impl StoreFeed {
    async fn after(&self, position: u64) -> Result<Batch, CellError> {
        self.0.read(Read::Changes(keys::Cursor { position, floor: 0 })).await
    }
}

impl Feed for StoreFeed {
    type Item = Change;
    type Error = CellError;

    async fn head(&mut self) -> Result<Cursor, CellError> {
        let batch = self.after(u64::MAX).await?;
        Ok(Cursor::at(history(&batch), batch.next.position))
    }

    async fn snapshot(&mut self, after: Option<&str>) -> Result<Listed<Change>, CellError> {
        let scan = Read::Scan(String::new(), after.unwrap_or_default().to_owned(), usize::MAX);
        let Batch { records, is_last, .. } = self.0.read(scan).await?;
        let next = records.last().filter(|_| !is_last).map(|it| it.key.clone());
        Ok((records.into_iter().map(change).collect(), next))
    }

    async fn read(&mut self, after: &Cursor) -> Result<Page<Change>, FeedError<CellError>> {
        let (position, batch) = (after.position(), self.after(after.position()).await?);
        // A failover uses the lost positions again.
        let is_other = after.history().is_some_and(|it| Some(it) != history(&batch));
        if is_other || batch.horizon > position || batch.next.position < position {
            return Err(FeedError::Gap(Gap::default()));
        } else if batch.records.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let changes = batch.records.into_iter().map(|it| (it.position, change(it)));
        Ok(Page::new(changes, batch.next.position))
    }
}
