//! Validates a backup as its bytes arrive, and divides it into batches.

use std::{collections::BTreeSet, mem};

use bytes::{Bytes, BytesMut};
use purlin::host::{
    contents::{Contents, Edit},
    selection::matches,
};
use purlin_core::postcard;

use super::format::{
    BATCH_BYTES, Backup, BackupCounts, BackupSummary, FormatError, LENGTH_BYTES, Record,
    encode_record, frame_length, name_of, undecodable,
};

/// The number of records at which a batch is full.
const BATCH_RECORDS: usize = 1_000;

/// One page of a capability's part.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupPage {
    /// The name of the capability.
    pub capability: String,
    /// The page as a body for `POST /v1/restore/records`.
    pub batch: Bytes,
    /// The parts that the page has data of. Set by a reader with an edit.
    #[doc(hidden)]
    pub parts: BTreeSet<String>,
}

/// Validates a backup piece by piece. It keeps no pages, so they may be larger than memory in total.
///
/// Use [`Backup::parse`] for a backup that is already in memory.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct BackupReader {
    /// The bytes of the frame that is not yet complete.
    pending: BytesMut,
    /// `None` until the summary has arrived.
    backup: Option<Backup>,
    found: BackupCounts,
    has_ended: bool,
    discards_records: bool,
    batch: Batch,
    edit: Option<Edit>,
    /// The records that the edit has kept, and the capabilities of those that are pages.
    kept: (BackupCounts, BTreeSet<String>),
    lost_pin: Option<String>,
}

impl BackupReader {
    /// Creates a reader that keeps all records other than pages for [`BackupReader::finish`].
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a reader that keeps only the summary. Its [`Backup`] has no batches.
    #[must_use]
    pub fn without_records() -> Self {
        Self { discards_records: true, ..Self::default() }
    }

    /// Makes the reader return only what `edit` selects, and count it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_edit(self, edit: Edit) -> Self {
        Self { edit: Some(edit), ..self }
    }

    /// Returns why a part is missing that another backup may have.
    #[doc(hidden)]
    #[must_use]
    pub fn lost_pin(&self) -> Option<&str> {
        self.lost_pin.as_deref()
    }

    /// Returns the summary, if it has arrived. It does not count the pages before the backup ends.
    #[must_use]
    pub fn summary(&self) -> Option<&BackupSummary> {
        self.backup.as_ref().map(|backup| &backup.summary)
    }

    /// Reads the next `bytes` of the backup, and returns the pages that they complete.
    ///
    /// # Errors
    /// [`FormatError`]. Do not use the reader afterwards.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<BackupPage>, FormatError> {
        self.pending.extend_from_slice(bytes);
        let mut pages = Vec::new();
        while let Some(length) = frame_length(&self.pending)? {
            let frame = self.pending.split_to(length).freeze();
            pages.extend(self.read_frame(frame)?);
        }
        Ok(pages)
    }

    /// Checks that no record is missing, and returns the backup without its pages.
    ///
    /// # Errors
    /// [`FormatError::Truncated`] or [`FormatError::Incomplete`].
    pub fn finish(mut self) -> Result<Backup, FormatError> {
        let mut backup = self.backup.ok_or(FormatError::Truncated)?;
        let lacks_end = !backup.summary.parts.is_empty() && !self.has_ended;
        if lacks_end || !self.pending.is_empty() {
            return Err(FormatError::Truncated);
        }
        let (expected, found) = (backup.summary.counts, self.found);
        if found != expected {
            return Err(FormatError::Incomplete { expected, found });
        }
        self.batch.close(&mut backup);
        (backup.summary.counts, backup.all_counts) = (self.kept.0, found);
        // The first pages of a missing part are never restored.
        let missing = &backup.summary.missing;
        backup.contents.0.retain(|part, _| !missing.keys().any(|it| matches(it, part)));
        backup.summary.parts.retain(|it| self.edit.is_none() || self.kept.1.contains(it));
        Ok(backup)
    }

    fn read_frame(&mut self, frame: Bytes) -> Result<Option<BackupPage>, FormatError> {
        let Some(backup) = &mut self.backup else {
            self.backup = Some(Backup {
                summary: serde_json::from_slice(&frame[LENGTH_BYTES..]).map_err(undecodable)?,
                data: Vec::new(),
                programs: Vec::new(),
                continuing: BTreeSet::new(),
                crdt_names: BTreeSet::new(),
                contents: Contents::default(),
                all_counts: BackupCounts::default(),
            });
            return Ok(None);
        };
        if self.has_ended {
            return Err(undecodable("a record follows the end record"));
        }
        let record: Record = postcard::from_bytes(&frame[LENGTH_BYTES..]).map_err(undecodable)?;
        self.found.add(&record);
        if let Record::Part { capability, .. } = &record
            && !backup.summary.parts.contains(capability)
        {
            return Err(undecodable(format!("the summary lacks the part {capability}")));
        }
        let mut contents = Contents::default();
        let record = match &self.edit {
            Some(edit) => super::contents::read(record, edit, &mut contents),
            None => Some(record),
        };
        let parts = contents.0.keys().cloned().collect();
        backup.contents.add(contents);
        let Some(record) = record else { return Ok(None) };
        self.kept.0.add(&record);
        match record {
            Record::Part { ref capability, .. } => {
                let is_same = |it: &Edit| it.selection.is_all() && it.pending.is_all();
                let batch = if self.edit.as_ref().is_none_or(is_same) {
                    frame
                } else {
                    encode_record(&record).into()
                };
                self.kept.1.insert(capability.clone());
                return Ok(Some(BackupPage { capability: capability.clone(), batch, parts }));
            }
            Record::End { error: Some(error), .. } => return Err(FormatError::Aborted(error)),
            Record::End { pages, error: None } => {
                backup.summary.counts.pages = pages;
                self.has_ended = true;
            }
            Record::Missing { part, reason, may_pass } => {
                self.lost_pin =
                    self.lost_pin.take().or_else(|| may_pass.then(|| format!("{part}: {reason}")));
                backup.summary.missing.entry(part).or_insert(reason);
            }
            _ if self.discards_records => {}
            record => self.batch.add(&record, &frame, backup),
        }
        Ok(None)
    }
}

/// The batch of [`Backup::data`] that is being filled.
#[derive(Debug, Default)]
struct Batch {
    frames: Vec<u8>,
    records: usize,
    /// The name of the latest CRDT, which may be in an earlier batch.
    last_name: Option<Bytes>,
}

impl Batch {
    fn add(&mut self, record: &Record, frame: &[u8], backup: &mut Backup) {
        if matches!(record, Record::Program { .. }) {
            backup.programs.push(Bytes::copy_from_slice(frame));
            return;
        }
        if let Record::Crdt(entry) = record {
            let name = name_of(&entry.key);
            if self.records == 0 && self.last_name.as_ref() == Some(&name) {
                backup.continuing.insert(backup.data.len());
            }
            backup.crdt_names.insert(name.clone());
            self.last_name = Some(name);
        }
        self.frames.extend_from_slice(frame);
        self.records += 1;
        if self.frames.len() >= BATCH_BYTES || self.records == BATCH_RECORDS {
            self.close(backup);
        }
    }

    fn close(&mut self, backup: &mut Backup) {
        if mem::take(&mut self.records) > 0 {
            // The conversion to a box frees the spare capacity.
            backup.data.push(Bytes::from(mem::take(&mut self.frames).into_boxed_slice()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::encode;

    fn page(number: u8) -> Record {
        Record::Part { capability: "a".to_owned(), version: 1, bytes: vec![number].into() }
    }

    fn end(pages: u64) -> Record {
        Record::End { pages, error: None }
    }

    /// Encodes a backup with one sequence and the part `a`, followed by `rest`.
    fn encoded(rest: Vec<Record>) -> Bytes {
        let mut records = vec![Record::Sequence { name: "s".to_owned(), last: 1 }];
        let mut summary = BackupSummary { parts: vec!["a".to_owned()], ..BackupSummary::default() };
        summary.counts.add(&records[0]);
        records.extend(rest);
        encode(&summary, records).flatten().collect()
    }

    #[test]
    fn pages_are_returned_in_order_and_are_not_kept() {
        let (mut reader, mut batches) = (BackupReader::new(), Vec::new());
        for byte in encoded(vec![page(1), page(2), end(2)]).chunks(1) {
            batches.extend(reader.push(byte).unwrap().into_iter().map(|page| page.batch.to_vec()));
        }
        assert_eq!(batches, [encode_record(&page(1)), encode_record(&page(2))]);
        let backup = reader.finish().unwrap();
        assert_eq!((backup.data.len(), backup.summary.counts.pages), (1, 2));
    }

    #[test]
    fn a_parsed_backup_has_one_batch_for_each_page() {
        assert_eq!(Backup::parse(encoded(vec![page(1), page(2), end(2)])).unwrap().data.len(), 3);
    }

    #[test]
    fn a_backup_with_pages_that_is_truncated_at_any_byte_is_refused() {
        let whole = encoded(vec![page(1), page(2), end(2)]);
        for length in 0..whole.len() {
            assert_eq!(Backup::parse(whole.slice(..length)).unwrap_err(), FormatError::Truncated);
        }
    }

    #[test]
    fn a_missing_page_is_detected() {
        let error = Backup::parse(encoded(vec![page(1), end(2)])).unwrap_err();
        assert!(matches!(error, FormatError::Incomplete { .. }), "{error}");
    }

    #[test]
    fn a_record_after_the_end_is_refused() {
        Backup::parse(encoded(vec![page(1), end(2), page(2)])).unwrap_err();
    }

    #[test]
    fn the_error_of_a_part_is_reported() {
        let failed = Record::End { pages: 1, error: Some("a: no leader".to_owned()) };
        let error = Backup::parse(encoded(vec![page(1), failed])).unwrap_err();
        assert_eq!(error, FormatError::Aborted("a: no leader".to_owned()));
    }
}
