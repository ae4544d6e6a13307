//! The work that a timer drives in bounded steps: index builds, expiry, and the deletion of removed tables.
//!
//! Its progress is part of the state, so it continues after a restart and under a new leader.

use bytes::Bytes;
use purlin_rows::Rows;

use super::{
    Header, Machine, PREFIX_BYTES, Schema,
    commit::duplicate,
    layout::{EXPIRIES, INDEXES, Index, holders, number_of, numbered, prefix, rest_of, table_of},
};
use crate::{ChangeKind, IndexState, limits::PAGE_BYTES, value::Object};

/// The rows that one step expires. It deletes four times as many of a removed table.
const STEP_ROWS: usize = 500;
/// The pause between steps, which is longer than a step. Commands wait during a step.
const PAUSE_MS: u64 = 5;
/// Rows that expire close together share a step.
const EXPIRY_PAUSE_MS: u64 = 50;

impl Machine<'_> {
    /// Runs one step of each kind of work, and sets when the next is due.
    pub(crate) fn work(&mut self) {
        (self.state.due, self.was_due) = (None, None);
        self.expire();
        if let Some(table) = self.state.building.pop_first() {
            self.build(table);
        }
        self.delete_removed();
        if !self.state.building.is_empty() || !self.state.removed.is_empty() {
            self.state.wake_by(self.state.time.log_ms + PAUSE_MS);
        }
    }

    pub(super) fn continue_build(&mut self, table: u32) {
        self.state.building.insert(table);
        self.state.wake_by(self.state.time.log_ms + PAUSE_MS);
    }

    /// Deletes all keys that begin with `prefix`, in later steps.
    pub(super) fn delete_later(&mut self, prefix: &[u8; PREFIX_BYTES]) {
        self.state.removed.push(Bytes::copy_from_slice(prefix));
        self.state.wake_by(self.state.time.log_ms + PAUSE_MS);
    }

    /// Runs one step of each build of `table`.
    pub(super) fn build(&mut self, table: u32) {
        let Ok(mut schema) = self.load(table).cloned() else { return };
        for at in 0..schema.indexes.len() {
            if schema.indexes[at].state != IndexState::Building {
                continue;
            }
            let index = build_step(self.rows, &schema, schema.indexes[at].clone());
            match index.state {
                IndexState::Building => self.continue_build(table),
                IndexState::Failed(_) => self.delete_later(&prefix(INDEXES, index.id)),
                _ => {}
            }
            schema.indexes[at] = index;
        }
        self.schemas.insert(table, schema);
    }

    fn expire(&mut self) {
        let now_ms = self.state.time.log_ms;
        let from = numbered(EXPIRIES, self.state.swept_ms, &[]);
        let (mut due, mut bytes, mut next) = (Vec::new(), 0, None);
        for (key, _) in rest_of(self.rows, &from, 1) {
            if number_of(&key) > now_ms || due.len() == STEP_ROWS || bytes >= PAGE_BYTES {
                next = Some(number_of(&key));
                break;
            }
            bytes += self.rows.get(&key[from.len()..]).map_or(0, |row| row.len());
            due.push(key.to_vec());
        }
        for expiry in &due {
            self.rows.delete(expiry);
            let key = &expiry[from.len()..];
            // The table may have been removed.
            if self.load(table_of(key)).is_ok()
                && let Ok(deletion) = self.plan(key, None)
            {
                self.write(&deletion, ChangeKind::Expired);
            }
        }
        self.state.swept_ms = next.map_or(now_ms, |next| next.min(now_ms));
        if let Some(next) = next {
            let pause = if next <= now_ms { PAUSE_MS } else { EXPIRY_PAUSE_MS };
            self.state.wake_by(next.max(now_ms + pause));
        }
    }

    fn delete_removed(&mut self) {
        let Some(from) = self.state.removed.pop() else { return };
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for (key, value) in rest_of(self.rows, &from, PREFIX_BYTES) {
            if keys.len() == 4 * STEP_ROWS || bytes >= 4 * PAGE_BYTES {
                self.state.removed.push(Bytes::copy_from_slice(&key));
                break;
            }
            bytes += value.len();
            keys.push(key.to_vec());
        }
        keys.iter().for_each(|key| self.rows.delete(key));
    }
}

/// Adds the entries of the next rows. Commits add those of the rows that they write meanwhile.
fn build_step(rows: &mut Rows, schema: &Schema, mut index: Index) -> Index {
    let (mut step, mut bytes, mut next) = (Vec::new(), 0, None);
    for (key, row) in rest_of(rows, &index.next, PREFIX_BYTES) {
        if step.len() == index.step_rows || bytes >= PAGE_BYTES {
            next = Some(Bytes::copy_from_slice(&key));
            break;
        }
        bytes += row.len();
        step.push((key.to_vec(), Header::split(&row).1.to_vec()));
    }
    for (key, json) in step {
        if let Err(state) = add_entry(rows, schema, &mut index, &key, &json) {
            return Index { state, next: key.into(), ..index };
        }
    }
    let state = if next.is_some() { IndexState::Building } else { IndexState::Ready };
    Index { state, next: next.unwrap_or_default(), ..index }
}

/// Returns the state in which the build stops, if it does.
fn add_entry(
    rows: &mut Rows,
    schema: &Schema,
    index: &mut Index,
    key: &[u8],
    json: &[u8],
) -> Result<(), IndexState> {
    let entry = Object::parse(json).and_then(|row| index.entry(key, &row));
    let entry =
        entry.map_err(|why| IndexState::Failed(format!("in {}, {why}", schema.describe(json))))?;
    if let Some(field) = index.needs(&entry) {
        return Err(IndexState::Waiting(format!(
            "{} lacks the field {field:?}",
            schema.describe(json)
        )));
    }
    if index.unique_part(&entry).is_some_and(|it| holders(rows, schema.id, it).any(|it| it != key))
    {
        return Err(IndexState::Failed(duplicate(schema, index, json)));
    }
    entry.write(rows);
    index.built += 1;
    index.lacking += u64::from(entry.lacks.is_some());
    Ok(())
}
