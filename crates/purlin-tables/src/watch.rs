//! Follows the changes of one table.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Codec, Json, Table, TableError,
    machine::{Answer, ChangePage, Changes, Header, Question},
    store::{Freshness, Group},
    value::Object,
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
    delivered: u64,
    /// The changes that were read and not delivered, and the revision up to which they are complete.
    pending: VecDeque<(u32, ChangeKind, Bytes)>,
    read: Option<u64>,
}

impl<R: Codec> Table<R> {
    /// Follows the changes after `revision`, which comes from a page, a change or [`Watch::position`].
    /// With 0 it starts at the table's creation.
    #[must_use]
    pub fn watch(&self, revision: u64) -> Watch<R> {
        Watch { table: self.clone(), delivered: revision, pending: VecDeque::new(), read: None }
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
        loop {
            if let Some((_, kind, stored)) = self.pending.pop_front() {
                let (Header { revision, .. }, json) = Header::split(&stored);
                self.delivered = revision;
                let row = (kind == ChangeKind::Put)
                    .then(|| self.table.decode_row(&stored))
                    .transpose()?;
                let key = match Object::parse(json).ok().filter(|_| row.is_some()) {
                    Some(row) => row.values(self.table.key()),
                    None => String::from_utf8_lossy(json).into_owned(),
                };
                return Ok(Change { revision, kind, key: Json::parse(key)?, row });
            }
            // The revision may come from a node that is ahead of this one.
            let age = if self.read.is_some() { Freshness::News } else { Freshness::LATEST };
            let request =
                Changes { table: Some(self.table.id()), after: self.position(), through: u64::MAX };
            let page = self.table.group.changes(request, age).await?;
            (self.pending, self.read) = (page.changes.into(), Some(page.position));
        }
    }

    /// Returns the revision up to which every change was delivered.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.read.filter(|_| self.pending.is_empty()).unwrap_or(self.delivered)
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
}
