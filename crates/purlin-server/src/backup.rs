//! The contents of a backup, as `GET /v1/backup` sends them and `purlin backup` stores them.
//!
//! A backup is a series of frames. Each frame is a little-endian `u32` length and that many bytes.
//! The first frame is a [`BackupSummary`] in JSON. Every other frame is one record in postcard.
//! The summary counts the records, which reveals a truncated stream.

pub(crate) mod export;
mod format;
pub(crate) mod import;
pub(crate) mod parts;

pub(crate) use self::format::{BATCH_BYTES_MAX, decode_records};
pub use self::format::{
    Backup, BackupCounts, BackupSummary, FormatError, RestoreReport, RestoreRequest,
};
