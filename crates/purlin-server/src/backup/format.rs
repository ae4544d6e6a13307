//! Encodes and decodes the frames of a backup. Backup files store these bytes, so they are fixed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use purlin::host::cut::Omission;
#[cfg(feature = "programs")]
use purlin::{programs::programs::StoredSpec, supervisor::placement::Constraints};
use purlin_core::postcard;
use purlin_replica::{ExportedEntry, collection::entry_of};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::reader::BackupReader;

/// The size at which a batch of records is full.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// The size of the length at the start of a frame.
pub(super) const LENGTH_BYTES: usize = 4;
/// The largest batch that a node accepts. One record holds a whole CRDT collection.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 30;

/// The origin and the contents of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the cell, if the cluster is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<String>,
    /// The hexadecimal numbers that identify the founding of the cluster, if it has a Raft group. Those of its
    /// PostgreSQL databases begin with `db-`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<String>,
    /// The job store: `embedded`, `replicated`, or `postgres` and a number that identifies its tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_store: Option<String>,
    /// The node that took the backup.
    pub node: String,
    /// When the backup was taken, in Unix milliseconds.
    pub taken_at_ms: u64,
    /// The revision at which all keys were read.
    pub revision: u64,
    /// An upper bound of the fencing tokens granted before the backup.
    pub fencing_token: u64,
    /// The number of records of each kind.
    pub counts: BackupCounts,
    /// The number of keys omitted because they end with a lease.
    pub omitted_leased_keys: u64,
    /// The programs omitted because they must run only once.
    pub omitted_programs: Vec<String>,
    /// The application's own Raft groups that the backup does not contain.
    pub omitted_groups: Vec<String>,
    /// The capabilities whose pages follow the other records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<String>,
    /// Whether all Raft groups, embedded stores and PostgreSQL were read at one moment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut: bool,
    /// The patterns of `only` that the backup was taken with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// The patterns of `skip` that the backup was taken with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip: Vec<String>,
    /// Identifies the node's disk, if the backup has data that only this disk may have: in embedded stores, or without Raft.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// The members that did not answer, if they were at least half of all. Their later writes to CRDTs and flags are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<String>,
    /// The parts that a partial backup lacks, each with the reason. The first frame does not have them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub missing: BTreeMap<String, String>,
}

/// The number of records of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupCounts {
    /// Keys of the key-value store.
    pub keys: u64,
    /// Sequences of unique numbers.
    pub sequences: u64,
    /// Named counters, sets, maps, registers, switches and texts.
    pub crdts: u64,
    /// Flag definitions, kill switches and audit entries.
    pub flag_records: u64,
    /// Supervised programs.
    pub programs: u64,
    /// The jobs and workflows that were stored when their copy began.
    #[serde(default)]
    pub jobs: u64,
    /// The pages of all other capabilities, including those of the application. The first frame of a
    /// backup lacks this number, and the end record has it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub pages: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl BackupCounts {
    pub(super) fn add(&mut self, record: &Record) {
        *match record {
            Record::Key { .. } => &mut self.keys,
            Record::Sequence { .. } => &mut self.sequences,
            Record::Crdt(_) => &mut self.crdts,
            Record::Flag(_) => &mut self.flag_records,
            Record::Program { .. } => &mut self.programs,
            Record::Part { .. } => &mut self.pages,
            Record::Jobs { count, .. } => return self.jobs = self.jobs.saturating_add(*count),
            Record::End { .. } | Record::Missing { .. } => return,
        } += 1;
    }
}

impl fmt::Display for BackupCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.keys, "key"),
            (self.sequences, "sequence"),
            (self.crdts, "CRDT"),
            (self.flag_records, "flag record"),
            (self.programs, "program"),
            (self.jobs, "job"),
            (self.pages, "capability page"),
        ];
        let parts: Vec<_> = counts
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }))
            .collect();
        if parts.is_empty() { f.write_str("no data") } else { f.write_str(&parts.join(", ")) }
    }
}

/// Body of `POST /v1/restore`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The first frame of the backup.
    pub summary: BackupSummary,
    /// Whether to accept a cluster that already has data.
    #[serde(default)]
    pub overwrite: bool,
}

/// The records that a restore request did not write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The number of records whose time to live has ended since the backup.
    pub expired: u64,
    /// The values that were refused, the jobs that are missing and the programs that failed to
    /// start, each with the reason.
    pub failed: BTreeMap<String, String>,
    /// The record of a restore that has begun with an `id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<super::RestoreState>,
    /// The members that have not received that record, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unaware: Vec<String>,
}

/// One item of a backup. Add variants at the end, and never change an existing one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Record {
    Key {
        key: String,
        value: Bytes,
        expires_at_ms: Option<u64>,
    },
    Sequence {
        name: String,
        last: u64,
    },
    Crdt(ExportedEntry),
    Flag(ExportedEntry),
    #[cfg(feature = "programs")]
    Program {
        name: String,
        spec: Box<StoredSpec>,
        constraints: Box<Constraints>,
    },
    // Keeps the numbers of the later variants. Only the start of the record is decoded.
    #[cfg(not(feature = "programs"))]
    Program {
        name: String,
    },
    // A page of the job store. The last page has the count of all, which reveals a truncation.
    Jobs {
        page: Bytes,
        count: u64,
    },
    // A page of a capability's part. New capabilities need no further variant.
    Part {
        capability: String,
        version: u32,
        bytes: Bytes,
    },
    // Ends a backup whose summary names parts. An error makes the whole backup unusable.
    End {
        pages: u64,
        error: Option<String>,
    },
    // Marks a backup as partial. The earlier pages of the part must not be restored.
    Missing {
        part: String,
        reason: String,
        may_pass: bool,
    },
}

impl From<Omission> for Record {
    fn from(Omission { part, reason, may_pass }: Omission) -> Self {
        Self::Missing { part, reason, may_pass }
    }
}

/// Why bytes are not a complete backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// The bytes end inside a frame, or before the end record.
    #[error("the backup is truncated")]
    Truncated,
    /// A frame cannot be decoded.
    #[error("a record is damaged or was written by a newer release: {0}")]
    Undecodable(String),
    /// A record is too large to be restored.
    #[error("record of {0} bytes exceeds limit {max}", max = BATCH_BYTES_MAX - 2 * BATCH_BYTES)]
    TooLarge(usize),
    /// The records do not match the summary.
    #[error("the backup is incomplete: expected {expected}, found {found}")]
    Incomplete {
        /// The counts in the summary.
        expected: BackupCounts,
        /// The counts of the records.
        found: BackupCounts,
    },
    /// A capability failed after the node had begun to send the backup. Take a new backup.
    #[error("the node could not finish the backup: {0}")]
    Aborted(String),
}

/// A validated backup, divided into bodies for `POST /v1/restore/records`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Backup {
    /// The origin and the contents.
    pub summary: BackupSummary,
    /// Batches of keys, sequences, CRDTs, flags and jobs. [`Backup::parse`] appends one batch for each
    /// page of a capability.
    pub data: Vec<Bytes>,
    /// One batch per program. Restore them last, so that the programs find their data.
    pub programs: Vec<Bytes>,
    /// The positions in `data` of the batches that begin in the middle of a set or map.
    pub continuing: BTreeSet<usize>,
    /// The names of the CRDTs. An empty set or map is not stored, so its name is missing.
    pub crdt_names: BTreeSet<Bytes>,
    /// Set by a reader with an edit.
    #[doc(hidden)]
    pub contents: purlin::host::contents::Contents,
    /// The records of the whole backup, selected or not.
    #[doc(hidden)]
    pub all_counts: BackupCounts,
}

/// Returns the name of the CRDT to which the replica's key `key` belongs.
pub(super) fn name_of(key: &Bytes) -> Bytes {
    entry_of(key).map_or_else(|| key.clone(), |(name, ..)| name)
}

impl Backup {
    /// Decodes every record of `bytes` and checks that none is missing.
    ///
    /// Use a [`BackupReader`] if the pages of capabilities may not fit in memory.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn parse(bytes: Bytes) -> Result<Self, FormatError> {
        let (mut reader, mut pages) = (BackupReader::new(), Vec::new());
        for chunk in bytes.chunks(BATCH_BYTES) {
            pages.extend(reader.push(chunk)?);
        }
        let mut backup = reader.finish()?;
        backup.data.extend(pages.into_iter().map(|page| page.batch));
        Ok(backup)
    }
}

/// Encodes a backup lazily, in chunks of about [`BATCH_BYTES`].
pub(super) fn encode(
    summary: &BackupSummary,
    records: Vec<Record>,
) -> impl Iterator<Item = Vec<u8>> + use<> {
    let (mut chunk, mut records) = (Vec::new(), records.into_iter());
    put_frame(&serde_json::to_vec(summary).expect("a summary is plain data"), &mut chunk);
    std::iter::from_fn(move || {
        while chunk.len() < BATCH_BYTES
            && let Some(record) = records.next()
        {
            put_record(&record, &mut chunk);
        }
        (!chunk.is_empty()).then(|| std::mem::take(&mut chunk))
    })
}

/// Encodes one record as a frame.
pub(super) fn encode_record(record: &Record) -> Vec<u8> {
    let mut frame = Vec::new();
    put_record(record, &mut frame);
    frame
}

/// Decodes a batch of records.
pub(crate) fn decode_records(mut batch: Bytes) -> Result<Vec<Record>, FormatError> {
    std::iter::from_fn(|| (!batch.is_empty()).then(|| take_record(&mut batch))).collect()
}

fn put_record(record: &Record, into: &mut Vec<u8>) {
    put_frame(&postcard::to_vec(record).expect("a record is plain data"), into);
}

fn put_frame(frame: &[u8], into: &mut Vec<u8>) {
    // The reader refuses a saturated length as too large.
    into.extend(u32::try_from(frame.len()).unwrap_or(u32::MAX).to_le_bytes());
    into.extend(frame);
}

/// Returns the size of the first frame of `bytes` with its length, or `None` if it is incomplete.
pub(super) fn frame_length(bytes: &[u8]) -> Result<Option<usize>, FormatError> {
    let Some(length) = bytes.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > BATCH_BYTES_MAX - 2 * BATCH_BYTES {
        return Err(FormatError::TooLarge(length));
    }
    Ok((LENGTH_BYTES + length <= bytes.len()).then_some(LENGTH_BYTES + length))
}

fn take_record(bytes: &mut Bytes) -> Result<Record, FormatError> {
    let length = frame_length(bytes)?.ok_or(FormatError::Truncated)?;
    let frame = bytes.split_to(length);
    postcard::from_bytes(&frame[LENGTH_BYTES..]).map_err(undecodable)
}

pub(super) fn undecodable(error: impl fmt::Display) -> FormatError {
    FormatError::Undecodable(error.to_string())
}

#[cfg(test)]
mod tests {
    use purlin::programs::ExecSpec;

    use super::*;

    /// Encodes a backup of `sequences` sequences and one program.
    fn encoded(sequences: u64) -> Bytes {
        let sequence = |last| Record::Sequence { name: format!("s{last}"), last };
        let spec = Box::new(StoredSpec::V1(ExecSpec::new("true")));
        let program = Record::Program { name: "p".to_owned(), spec, constraints: Box::default() };
        let records: Vec<_> = (0..sequences).map(sequence).chain([program]).collect();
        let mut summary = BackupSummary::default();
        records.iter().for_each(|record| summary.counts.add(record));
        encode(&summary, records).flatten().collect()
    }

    #[test]
    fn every_record_is_in_exactly_one_batch() {
        let backup = Backup::parse(encoded(2_500)).unwrap();
        let sizes = |batches: Vec<Bytes>| -> Vec<usize> {
            batches.into_iter().map(|batch| decode_records(batch).unwrap().len()).collect()
        };
        assert_eq!(sizes(backup.data), [1_000, 1_000, 500]);
        assert_eq!(sizes(backup.programs), [1]);
    }

    #[test]
    fn a_batch_that_begins_inside_a_set_is_marked() {
        let element = |name: &str, number: u32| {
            let bytes = postcard::to_vec(&(format!("{name}\0s{number:05}"), [0_u8; 0].as_slice()));
            Record::Crdt(postcard::from_bytes(&bytes.unwrap()).unwrap())
        };
        let sets = [("a", 2_000), ("b", 1_500)].into_iter();
        let records: Vec<_> =
            sets.flat_map(|(name, size)| (0..size).map(move |it| element(name, it))).collect();
        let mut summary = BackupSummary::default();
        records.iter().for_each(|record| summary.counts.add(record));
        let backup = Backup::parse(encode(&summary, records).flatten().collect()).unwrap();
        assert_eq!(backup.continuing, BTreeSet::from([1, 3]));
    }

    #[test]
    fn the_encoding_of_a_page_is_fixed() {
        let page = Record::Part { capability: "a".to_owned(), version: 2, bytes: "xy".into() };
        assert_eq!(postcard::to_vec(&page).unwrap(), b"\x06\x01a\x02\x02xy");
    }

    #[test]
    fn the_encoding_of_the_end_record_is_fixed() {
        assert_eq!(encode_record(&Record::End { pages: 2, error: None }), [3, 0, 0, 0, 7, 2, 0]);
    }

    #[test]
    fn a_summary_without_parts_has_only_the_fields_of_format_1() {
        let json = serde_json::to_string(&BackupSummary::default()).unwrap();
        assert!(!json.contains("parts") && !json.contains("pages"), "{json}");
    }

    #[test]
    fn a_stream_truncated_at_any_byte_is_refused() {
        let whole = encoded(3);
        for length in 0..whole.len() {
            Backup::parse(whole.slice(..length)).unwrap_err();
        }
    }
}
