//! The limits of tables. Input above a limit is refused, and nothing is stored.
//!
//! Replicas must agree on them, so a change needs a new version of the machine.

use std::time::Duration;

use crate::TableError;

/// The size of a row as JSON, in bytes.
pub const ROW_BYTES_MAX: usize = 1 << 20;
/// The size of a row's key, in bytes. Each field adds a few bytes to its value.
pub const KEY_BYTES_MAX: usize = 512;
/// The size of the values of one row in one index, in bytes.
pub const INDEXED_BYTES_MAX: usize = 1_024;
/// The number of fields of a key or an index.
pub const FIELDS_MAX: usize = 8;
/// The number of indexes of a table.
pub const INDEXES_MAX: usize = 16;
/// The number of tables in a group.
pub const TABLES_MAX: usize = 256;
/// The number of rows that one page examines. It returns those that match.
pub const PAGE_ROWS_MAX: usize = 2_000;
/// The number of fields with a condition in one query.
pub const CONDITIONS_MAX: usize = 32;
/// The size of the rows that a transaction reads, or that one `all` returns, in bytes.
pub const READ_BYTES_MAX: usize = 64 << 20;
/// The number of rows that a transaction reads or examines.
pub const READS_MAX: usize = 20_000;
/// The number of rows that a transaction writes.
pub const WRITES_MAX: usize = 10_000;
/// The size of the rows that a transaction writes and of the keys that it uses, in bytes.
pub const TRANSACTION_BYTES_MAX: usize = 2 << 20;
/// The size of the changes that a group keeps for watches, in bytes. The oldest are dropped.
pub const CHANGE_BYTES_MAX: u64 = 64 << 20;
/// The longest time to live.
pub const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// A page ends with the row that reaches this size.
pub(crate) const PAGE_BYTES: usize = 512 << 10;

pub(crate) fn check_size(what: &str, size: usize, limit: usize) -> Result<(), TableError> {
    match size > limit {
        true => Err(TableError::TooLarge(format!("{what} is {size}, which exceeds limit {limit}"))),
        false => Ok(()),
    }
}
