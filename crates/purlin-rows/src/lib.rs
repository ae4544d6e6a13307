//! An ordered byte store on disk, for state that a log can rebuild.
//!
//! Writes go to a sorted map in memory, and a checkpoint moves them to a file in one transaction.
//! A crash loses the writes since the last checkpoint, so the owner must replay them from its log.
//! Applications use this crate through `DiskMachine` in `purlin-consensus`.
//!
//! In reading order:
//! - `rows`: [`Rows`], the recent writes on top of a checkpoint; `range`: their merged iterator
//! - `file`: [`RowFile`] and its [`Checkpoint`]s, stored with redb
//! - `pages`: the layout of the file, which adds a checksum to each of redb's pages
//! - `fault`: [`Fault`], the first error of a file, after which it is not used again

mod fault;
mod file;
mod key;
mod pages;
mod queued_file;
mod range;
mod rows;

#[cfg(test)]
mod tests;

pub use fault::Fault;
pub use file::{Checkpoint, Label, RowFile, Scrub};
pub use range::{Range, Row};
pub use rows::{Frozen, KEY_BYTES_MAX, Rows, VALUE_BYTES_MAX};
