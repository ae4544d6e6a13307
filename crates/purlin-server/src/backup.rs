//! The contents of a backup, as `GET /v1/backup` sends them and `purlin backup` stores them.
//!
//! A backup is a series of frames. Each frame is a little-endian `u32` length and that many bytes.
//! The first frame is a [`BackupSummary`] in JSON. Every other frame is one record in postcard.
//! The summary counts the records, which reveals a truncated stream.
//!
//! The pages of capabilities are sent as they are read, so the summary cannot count them. If it
//! names any parts, their pages follow the other records, and an end record has their number. A partial
//! backup also has a record for each part that it lacks.

mod contents;
pub(crate) mod crdts;
mod cut;
mod embedded;
pub(crate) mod export;
mod flags;
mod format;
pub(crate) mod import;
#[cfg(feature = "work")]
mod jobs;
#[cfg(feature = "coordination")]
mod keys;
mod loss;
mod members;
mod parts;
#[cfg(feature = "programs")]
mod programs;
mod reader;
pub(crate) mod state;

pub(crate) use self::format::{BATCH_BYTES_MAX, decode_records};
#[doc(hidden)]
pub use self::{
    contents::{PARTS, rename},
    parts::PART_UNAVAILABLE,
};
pub use self::{
    format::{Backup, BackupCounts, BackupSummary, FormatError, RestoreReport, RestoreRequest},
    reader::{BackupPage, BackupReader},
    state::RestoreState,
};

/// Registers the RPC handlers for the backups and restores of other nodes.
pub(crate) fn register_rpcs(node: &purlin::Node) {
    parts::register_rpc(node);
    loss::register_rpc(node);
    #[cfg(feature = "work")]
    jobs::register_rpc(node);
}

/// Lists the capabilities that have records of their own kind. Each comes with whether this crate has
/// its feature, and with the number of its records in `counts`.
fn kinds(counts: &BackupCounts) -> [(&'static str, bool, u64); 4] {
    [
        ("coordination", cfg!(feature = "coordination"), counts.keys.max(counts.sequences)),
        ("flags", cfg!(feature = "flags"), counts.flag_records),
        ("programs", cfg!(feature = "programs"), counts.programs),
        ("work", cfg!(feature = "work"), counts.jobs),
    ]
}
