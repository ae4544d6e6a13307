//! The feed of one table.

use bytes::Bytes;
use purlin_backend::StoreError;
use purlin_core::text::hex;
use purlin_services::feed::{Cursor, Feed, FeedError, Gap, History, Listed, Page};

use crate::{
    Change, ChangeKind, Codec, Json, Table, TableError,
    machine::{Answer, ChangePage, Changes, Header, Question},
    store::{Freshness, Group, Store},
    value::Object,
};

/// The changes of a table. A position is a revision of the table's group.
#[derive(Debug, Clone)]
pub struct TableFeed {
    table: Table<Json>,
    /// Whether this node has reached the cursor, which may come from a node that is ahead of it.
    is_current: bool,
}

/// A change as the table stores it. Read it with [`Table::decode_change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredChange(ChangeKind, Bytes);

impl<R: Codec> Table<R> {
    /// Returns the [feed](purlin_services::feed) of this table.
    #[must_use]
    pub fn feed(&self) -> TableFeed {
        TableFeed { table: self.with_type(), is_current: false }
    }

    /// Decodes a change of this table's feed.
    ///
    /// # Errors
    /// The row does not decode.
    pub fn decode_change(&self, change: &StoredChange) -> Result<Change<R>, TableError> {
        let StoredChange(kind, stored) = change;
        let (Header { revision, .. }, json) = Header::split(stored);
        let row = (*kind == ChangeKind::Put).then(|| self.decode_row(stored)).transpose()?;
        let key = match Object::parse(json).ok().filter(|_| row.is_some()) {
            Some(row) => row.values(self.key()),
            None => String::from_utf8_lossy(json).into_owned(),
        };
        Ok(Change { revision, kind: *kind, key: Json::parse(key)?, row })
    }
}

impl Feed for TableFeed {
    type Item = StoredChange;
    type Error = TableError;

    async fn head(&mut self) -> Result<Cursor, TableError> {
        let Table { group, schema, .. } = &self.table;
        let (_, revision) = group.schemas(&Question::Find(&schema.name), Freshness::LATEST).await?;
        Ok(Cursor::at(Some(History::of([group.history().await?, schema.created])), revision))
    }

    async fn snapshot(&mut self, after: Option<&str>) -> Result<Listed<StoredChange>, TableError> {
        let query = after.into_iter().fold(self.table.query(), crate::Query::after);
        let page = query.fetch(query.first_page(true)?, Freshness::LATEST).await?;
        let rows = page.rows.into_iter().map(|it| StoredChange(ChangeKind::Put, it.stored));
        Ok((rows.collect(), page.next.as_deref().map(hex)))
    }

    async fn read(&mut self, after: &Cursor) -> Result<Page<StoredChange>, FeedError<TableError>> {
        let age = if self.is_current { Freshness::News } else { Freshness::LATEST };
        let request =
            Changes { table: Some(self.table.id()), after: after.position(), through: u64::MAX };
        let page = match self.table.group.changes(request, age).await {
            Err(TableError::Gap(_)) => return Err(FeedError::Gap(Gap::default())),
            page => page?,
        };
        self.is_current = true;
        let change = |(_, kind, stored): (u32, ChangeKind, Bytes)| {
            (Header::split(&stored).0.revision, StoredChange(kind, stored))
        };
        Ok(Page::new(page.changes.into_iter().map(change), page.position))
    }
}

impl Group {
    pub(crate) async fn changes(
        &self,
        request: Changes,
        age: Freshness,
    ) -> Result<ChangePage, TableError> {
        match Box::pin(self.ask(&Question::Changes(request), age)).await? {
            Answer::Changes(page) => Ok(page),
            _ => Err(TableError::unreadable()),
        }
    }

    async fn history(&self) -> Result<u64, StoreError> {
        match self.opened().await? {
            Store::Embedded(store) => {
                let data = store.data.upgrade().ok_or(StoreError::Closed)?;
                data.origin(self.clock.wall()).await.map_err(StoreError::Unavailable)
            }
            #[cfg(feature = "replicated")]
            Store::Replicated(store) => Ok(store.0.group().history().await),
            Store::Pinned(_) => Ok(0),
        }
    }
}
