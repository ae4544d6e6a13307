//! Notices that a store has begun another history during a restore, as PostgreSQL does in a failover.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use purlin_host::{BackupError, Host};

/// For each part, the start of the restore and the history in which this node has written its last page.
#[derive(Debug, Default)]
pub struct FailoverCheck(Mutex<BTreeMap<String, (u64, u64)>>);

impl FailoverCheck {
    /// Records that the next page of `part` goes to the store with `history`.
    ///
    /// # Errors
    /// The earlier pages may be lost. A repeated restore sends all pages of a part that was refused.
    pub fn check(&self, host: &Host, part: &str, history: u64) -> Result<(), BackupError> {
        let Some(record) = host.restoring().unfinished() else { return Ok(()) };
        match self.0.lock().insert(part.to_owned(), (record.began_at, history)) {
            Some((began_at, earlier)) if began_at == record.began_at && earlier != history => {
                let why = "its store has failed over, and may have lost the first pages";
                Err(BackupError::Refused(why.to_owned()))
            }
            _ => Ok(()),
        }
    }
}
