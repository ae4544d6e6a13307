//! The log of recent changes, which watches and backups read.

use bytes::Bytes;
use purlin_core::postcard;
use purlin_rows::Rows;
use serde::{Deserialize, Serialize};

use super::{
    Header, Machine, Schema, State, Time,
    layout::{CHANGES, number_of, numbered, rest_of},
};
use crate::{ChangeKind, error::Rejection, limits::CHANGE_BYTES_MAX};

/// A value of the log ends with the change that reaches this size, and a page with the value that does.
const SEGMENT_BYTES: usize = 256 << 10;
/// What a value of the log takes in the file apart from its changes.
const SEGMENT_OVERHEAD: u64 = 32;
/// This many revisions without a change were skipped by a raise. Only new tables also take revisions.
const SKIPPED_MIN: u64 = 1 << 16;

/// Asks for the changes of one table, or of all, after a revision and up to another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Changes {
    pub(crate) table: Option<u32>,
    pub(crate) after: u64,
    pub(crate) through: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangePage {
    /// The table, the kind, and the stored row. For a deletion, the JSON is that of the key.
    pub(crate) changes: Vec<(u32, ChangeKind, Bytes)>,
    /// The page has every change up to `position`. `head` is the group's revision.
    pub(crate) position: u64,
    pub(crate) head: u64,
    pub(crate) time: Time,
}

impl Changes {
    pub(super) fn read(&self, rows: &Rows) -> Result<ChangePage, Rejection> {
        let State { revision: head, time, trimmed, .. } = State::read(rows);
        let (mut after, position) = (self.after, self.through.min(head));
        let mut page = ChangePage { changes: Vec::new(), position, head, time };
        let schema = self.table.map(|table| Schema::read(rows, table)).transpose()?;
        if let Some(schema) = &schema {
            after = if after == 0 { schema.created } else { after };
        }
        if head.saturating_sub(after) > SKIPPED_MIN
            && after != trimmed
            && was_skipped(rows, after, head)
        {
            return Err(Rejection::Gap(self.after));
        }
        if schema.as_ref().is_some_and(|it| (it.revision..=head).contains(&after)) {
            return Ok(page);
        }
        // A revision before the table's creation, or beyond the head, comes from another history.
        if !(trimmed.max(schema.map_or(0, |it| it.created))..=head).contains(&after) {
            return Err(Rejection::Gap(self.after));
        }
        let mut bytes = 0;
        for (key, segment) in rest_of(rows, &numbered(CHANGES, after + 1, &[]), 1) {
            let mut rest = &segment[..];
            while let Ok(((table, kind, row), later)) =
                postcard::take_from_bytes::<(u32, ChangeKind, &[u8])>(rest)
            {
                let is_wanted = (after + 1..=position).contains(&Header::split(row).0.revision);
                if is_wanted && self.table.is_none_or(|wanted| wanted == table) {
                    page.changes.push((table, kind, Bytes::copy_from_slice(row)));
                }
                rest = later;
            }
            bytes += segment.len();
            if bytes >= SEGMENT_BYTES || number_of(&key) >= position {
                page.position = number_of(&key).min(position);
                break;
            }
        }
        Ok(page)
    }
}

/// Returns the first revision from `refused` on at which a watch can start, and whether changes before it were
/// dropped. Returns `None` for a revision beyond the head.
pub(super) fn start_after(rows: &Rows, schema: &Schema, refused: u64) -> Option<(u64, bool)> {
    let State { revision: head, trimmed, .. } = State::read(rows);
    let kept = refused.max(trimmed.min(schema.revision)).max(schema.created);
    let is_skipped = kept < head && kept != trimmed && was_skipped(rows, kept, head);
    let start = if is_skipped { next_change(rows, kept).map_or(head, |it| it - 1) } else { kept };
    (refused <= head).then_some((start, kept > refused))
}

/// Whether a raise has skipped `revision`. A reader that has it has seen changes that are now lost.
fn was_skipped(rows: &Rows, revision: u64, head: u64) -> bool {
    let next = next_change(rows, revision).unwrap_or(head);
    next - revision > SKIPPED_MIN && Schema::all(rows).iter().all(|it| it.created != revision)
}

/// Returns the revision of the first stored change from `revision` on.
fn next_change(rows: &Rows, revision: u64) -> Option<u64> {
    let (_, segment) = rest_of(rows, &numbered(CHANGES, revision, &[]), 1).next()?;
    // A raise can be in the middle of a segment.
    let mut rest = &segment[..];
    let mut revisions = std::iter::from_fn(|| {
        let ((.., row), later) =
            postcard::take_from_bytes::<(u32, ChangeKind, &[u8])>(rest).ok()?;
        rest = later;
        Some(Header::split(row).0.revision)
    });
    revisions.find(|it| *it >= revision)
}

impl Machine<'_> {
    /// Appends the change with the newest revision.
    pub(super) fn record_change(&mut self, table: u32, kind: ChangeKind, row: &[u8]) {
        // The length and the bytes are the encoding of a slice.
        let segment =
            postcard::to_extend(&(table, kind, row.len()), std::mem::take(&mut self.segment));
        self.segment = segment.expect("it is plain data");
        self.segment.extend_from_slice(row);
        if self.segment.len() >= SEGMENT_BYTES {
            self.flush_changes();
        }
    }

    pub(super) fn flush_changes(&mut self) {
        if !self.segment.is_empty() {
            self.rows.put(&numbered(CHANGES, self.state.revision, &[]), &self.segment);
            self.state.change_bytes += self.segment.len() as u64 + SEGMENT_OVERHEAD;
            self.segment.clear();
        }
    }

    pub(super) fn trim_changes(&mut self) {
        while self.state.change_bytes > CHANGE_BYTES_MAX {
            let oldest =
                rest_of(self.rows, &numbered(CHANGES, self.state.trimmed + 1, &[]), 1).next();
            let Some((key, size)) = oldest.map(|(key, it)| (key.to_vec(), it.len())) else {
                return;
            };
            self.rows.delete(&key);
            self.state.trimmed = number_of(&key);
            self.state.change_bytes -= size as u64 + SEGMENT_OVERHEAD;
        }
    }
}
