//! The state machine of one group of tables. This is format 1.
//!
//! Commands and questions are in postcard: add variants at the end, and never change a field.
//!
//! - `layout`: the keys and the stored values
//! - `commit`: validates and writes a transaction; `reservation`: keeps it from starving
//! - `select`: plans and reads a query; `changes`: the log that watches read
//! - `catalog`: creates and removes tables and indexes
//! - `background`: index builds, expiry and the deletion of removed tables; `verify`: checks the indexes

mod background;
mod catalog;
mod changes;
mod commit;
mod layout;
mod reservation;
mod select;
#[cfg(test)]
mod tests;
pub(crate) mod verify;

use std::collections::{BTreeMap, btree_map};

use bytes::Bytes;
use purlin_core::postcard;
use purlin_rows::Rows;
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    changes::{ChangePage, Changes},
    commit::{Checks, Commit, Put, RangeCheck, Ttl},
    layout::{Header, PREFIX_BYTES, Schema, State, Time, row_key, rows_prefix},
    reservation::Claim,
    select::{Condition, Interval, RawPage, RawRow, Select},
};
use crate::{Definition, error::Rejection};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command<'a> {
    Commit(#[serde(borrow)] Commit<'a>),
    /// Creates the table, or adds the indexes that it lacks. Their builds take this many rows in each step.
    Define(Definition, usize),
    RemoveTable(u32),
    RemoveIndex(u32, Vec<String>),
    /// Raises the revision, so that no row gets one that was lost in a restore or a recovery.
    Raise(u64),
    /// Encoded commands of the other kinds, which succeed or fail separately. The reply lists theirs.
    Merged(Vec<&'a [u8]>),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The group's revision afterwards, and the number of rows that have changed.
    Done(u64, u32),
    /// Nothing was written. The transaction must run again.
    Conflict(Conflict),
    Defined(Box<Schema>),
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Conflict {
    /// The transaction's place among those that have had a conflict.
    pub(crate) ticket: u64,
    /// The key of the row that has changed or is reserved. Empty for a range.
    pub(crate) key: Bytes,
    pub(crate) is_reserved: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question<'a> {
    Find(&'a str),
    Describe(u32),
    List,
    /// The key is that of [`row_key`].
    Get(&'a [u8]),
    Select(Select),
    Validate(#[serde(borrow)] Checks<'a>),
    Changes(Changes),
    Verify,
    /// See `changes::start_after`. Release 0.1.2 lacks it.
    StartAfter(u32, u64),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The tables that were asked for, and the group's revision.
    Tables(Vec<Schema>, u64),
    Row(Option<Bytes>, Time),
    Page(RawPage),
    Valid(bool),
    Changes(ChangePage),
    Differences(Vec<String>),
    Start(Option<(u64, bool)>),
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, Vec::with_capacity(64)).expect("it is plain data")
}

/// The application of one log entry. It writes the state, the schemas and the changes once, at its end.
pub(crate) struct Machine<'a> {
    rows: &'a mut Rows,
    state: State,
    /// The schemas that this entry has used.
    schemas: BTreeMap<u32, Schema>,
    /// The changes that are not in the log of changes yet.
    segment: Vec<u8>,
    /// When the background work was due before this entry.
    was_due: Option<u64>,
}

impl<'a> Machine<'a> {
    pub(crate) fn new(rows: &'a mut Rows, time: Time) -> Self {
        let state = State { time, ..State::read(rows) };
        Self { rows, was_due: state.due, state, schemas: BTreeMap::new(), segment: Vec::new() }
    }

    /// Applies an encoded command. Returns a `Result<Reply, Rejection>`, or a list of them if it is merged.
    pub(crate) fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        match postcard::from_bytes(command) {
            Ok(Command::Merged(all)) => {
                let each =
                    all.into_iter().map(|it| encode(&self.execute(postcard::from_bytes(it))));
                encode(&Vec::from_iter(each))
            }
            command => encode(&self.execute(command)),
        }
    }

    fn execute(&mut self, command: postcard::Result<Command<'_>>) -> Result<Reply, Rejection> {
        match command {
            Ok(Command::Commit(commit)) => return self.commit(&commit),
            Ok(Command::Define(definition, step_rows)) => {
                return self.define(definition, step_rows);
            }
            Ok(Command::RemoveTable(table)) => self.remove_table(table)?,
            Ok(Command::RemoveIndex(table, fields)) => self.remove_index(table, &fields)?,
            Ok(Command::Raise(floor)) => self.state.revision = self.state.revision.max(floor),
            Ok(Command::Merged(_)) | Err(_) => {
                return Err(Rejection::Invalid("the command cannot be decoded".to_owned()));
            }
        }
        Ok(Reply::Done(self.state.revision, 0))
    }

    /// Stores what the entry has changed. Returns the new delay of [`Machine::work`], if it has changed.
    pub(crate) fn finish(mut self) -> Option<u64> {
        self.flush_changes();
        self.trim_changes();
        for schema in self.schemas.values() {
            schema.write(self.rows);
        }
        self.state.write(self.rows);
        let due = self.state.due.filter(|due| Some(*due) != self.was_due)?;
        Some(due.saturating_sub(self.state.time.log_ms))
    }

    /// Makes `self.schemas` contain the table.
    fn load(&mut self, table: u32) -> Result<&mut Schema, Rejection> {
        Ok(match self.schemas.entry(table) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => new.insert(Schema::read(self.rows, table)?),
        })
    }
}

pub(crate) fn answer(rows: &Rows, question: &Question<'_>) -> Result<Answer, Rejection> {
    let tables = |found| Answer::Tables(found, State::read(rows).revision);
    Ok(match question {
        Question::Find(name) => tables(Vec::from_iter(
            layout::find(rows, name).and_then(|it| Schema::read(rows, it).ok()),
        )),
        Question::Describe(table) => tables(vec![Schema::read(rows, *table)?]),
        Question::List => tables(Schema::all(rows)),
        Question::Get(key) => {
            layout::require_table(rows, key)?;
            let row = rows.get(key).map(|row| Bytes::copy_from_slice(&row));
            let expires = row.as_ref().is_some_and(|row| Header::split(row).0.expires_ms > 0);
            Answer::Row(row, if expires { State::read(rows).time } else { Time::default() })
        }
        Question::Select(select) => Answer::Page(select.page(rows)?),
        Question::Validate(checks) => {
            let schemas = checks.tables().map(|it| Ok((it, Schema::read(rows, it)?)));
            let schemas = schemas.collect::<Result<_, Rejection>>()?;
            Answer::Valid(checks.first_failure(rows, &schemas).is_none())
        }
        Question::Changes(request) => Answer::Changes(request.read(rows)?),
        Question::StartAfter(table, refused) => {
            Answer::Start(changes::start_after(rows, &Schema::read(rows, *table)?, *refused))
        }
        Question::Verify => Answer::Differences(verify::differences(rows)),
    })
}

/// Reads a row without a copy. Only a miss checks that the table exists, which saves a lookup.
pub(crate) fn get<T>(
    rows: &Rows,
    key: &[u8],
    read: impl FnOnce(&[u8]) -> T,
) -> Result<Option<T>, Rejection> {
    match rows.get(key) {
        Some(row) => Ok(Some(read(&row))),
        None => layout::require_table(rows, key).map(|()| None),
    }
}
