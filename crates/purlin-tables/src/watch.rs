//! Follows the changes of one table.

use purlin_services::feed::{Cursor, Reader};
use serde::{Deserialize, Serialize};

use crate::{
    Codec, Json, Table, TableError, TableFeed,
    machine::{Answer, Question},
    store::Freshness,
};

/// A change of one row.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<R> {
    /// The revision. Each change of a group has its own, also within a transaction.
    pub revision: u64,
    /// What has happened.
    pub kind: ChangeKind,
    /// The row's key: one value, or an array of several.
    pub key: Json,
    /// The new row of a put.
    pub row: Option<R>,
}

/// What has happened to a row.
// It is stored, so add variants at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    /// It was inserted or replaced.
    Put,
    /// It was deleted.
    Deleted,
    /// Its time to live has ended.
    Expired,
}

/// The changes of a table, in the order of their commits.
///
/// # Guarantees
/// Each change after the starting revision is delivered once, or the watch fails with [`TableError::Gap`].
/// A watch from [`Watch::position`] continues on any node. A node without a majority delivers nothing new.
#[derive(Debug)]
pub struct Watch<R> {
    table: Table<R>,
    reader: Reader<TableFeed>,
}

impl<R: Codec> Table<R> {
    /// Follows the changes after `revision`, which comes from a page, a change or [`Watch::position`].
    /// With 0 it starts at the table's creation.
    #[must_use]
    pub fn watch(&self, revision: u64) -> Watch<R> {
        Watch {
            table: self.clone(),
            reader: Reader::unchecked(self.feed(), Cursor::at(None, revision)),
        }
    }
}

#[doc(hidden)]
impl Table<Json> {
    /// Returns the least revision above `refused` from which a watch can start. For Purlin's own crates.
    pub async fn oldest_after(&self, refused: u64) -> Result<u64, TableError> {
        Ok(self.start_after(refused).await?.0)
    }

    /// As [`Table::oldest_after`], and whether changes were dropped. Otherwise a recovery has skipped the revisions.
    #[purlin_macros::compiled_once]
    pub async fn start_after(&self, refused: u64) -> Result<(u64, bool), TableError> {
        let question = Question::StartAfter(self.id(), refused);
        let ask = || Box::pin(self.group.ask(&question, Freshness::LATEST));
        if let Ok(Answer::Start(Some(start))) = ask().await {
            return Ok(start);
        }
        // The failure may have been brief, and the search is wrong after a recovery.
        let found = self.search_start(refused).await?;
        Ok(if let Ok(Answer::Start(Some(start))) = ask().await { start } else { (found, true) })
    }

    /// Works with members of release 0.1.2.
    async fn search_start(&self, mut refused: u64) -> Result<u64, TableError> {
        // A watch can always start at the table's last change.
        let mut accepted = self.info().await?.revision;
        if accepted <= refused {
            return Err(TableError::Invalid(format!(
                "revision {refused} is beyond the last change of {self:?}: rewind the pipeline to {accepted}"
            )));
        }
        while accepted - refused > 1 {
            let middle = refused.midpoint(accepted);
            match self.watch(middle).next().await {
                Ok(_) => accepted = middle,
                Err(TableError::Gap(_)) => refused = middle,
                Err(error) => return Err(error),
            }
        }
        Ok(accepted)
    }
}

impl<R: Codec> Watch<R> {
    /// Waits for the next change.
    ///
    /// # Errors
    /// [`TableError::Gap`], or the table was removed. A row that does not decode is reported once, and then
    /// skipped. After an error of the store, call again.
    ///
    /// # Cancel safety
    /// Safe: no change is lost.
    pub async fn next(&mut self) -> Result<Change<R>, TableError> {
        let next = self.reader.next().await;
        self.table
            .decode_change(&next.map_err(|it| it.or_gap(|_| TableError::Gap(self.position())))?)
    }

    /// Returns the revision up to which every change was delivered.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.reader.place().1
    }
}
