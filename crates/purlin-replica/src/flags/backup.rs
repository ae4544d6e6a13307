//! The flags in a backup. A restore adds to the history of a flag, and removes no later entry.
//!
//! In a cell, an import would write the flags anew, and so undo the later changes of all cells. They therefore keep their
//! dots and timestamps, and merge as after a partition. The history is merged by its values, because its many dots would
//! leave gaps in the causal context.

use super::{AUDIT, FlagChange, Flags, FlagsError, Reason};
use crate::{ExportedEntry, StateError, replica::bridge::join_entry, slot::Slot};

impl Flags {
    /// Returns all flags with their dots, and their histories. Release 0.1.2 cannot read them.
    #[doc(hidden)]
    #[must_use]
    pub fn export_in_cell(&self) -> Vec<ExportedEntry> {
        let entries = self.set.snapshot().into_iter().map(|(slot, cell)| {
            let original = (!slot.key().starts_with(AUDIT)).then(|| cell.clone());
            original.iter().fold(ExportedEntry::of((slot, cell)), ExportedEntry::with_dots)
        });
        let mut entries = Vec::from_iter(entries);
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        entries
    }

    /// Whether `entry` is the history of a flag.
    #[doc(hidden)]
    #[must_use]
    pub fn is_history(entry: &ExportedEntry) -> bool {
        entry.key.starts_with(AUDIT)
    }

    /// As [`ReplicaSet::import`](crate::ReplicaSet::import). A cell passes the starts of the names that it has `exported`, and
    /// keeps the later changes of those flags. With `is_audited`, a change of a flag gets an entry in its history.
    ///
    /// # Errors
    /// [`StateError`]. It is safe to repeat.
    #[doc(hidden)]
    pub fn import(
        &self,
        entry: &ExportedEntry,
        exported: Option<&[String]>,
        is_audited: bool,
    ) -> Result<bool, StateError> {
        if Self::is_history(entry) {
            return self.set.add_items(entry).map(|()| true);
        }
        let name = String::from_utf8_lossy(&entry.key);
        let before = self.get(&name);
        let is_live = match exported {
            Some(exported) => self.import_in_cell(entry, exported)?,
            None => self.set.import(entry)?,
        };
        let changed = self.get(&name).filter(|now| before.is_none_or(|it| it.flag != now.flag));
        if let Some(now) = changed.filter(|_| is_audited) {
            let reason = Reason {
                who: "purlin restore".to_owned(),
                why: "restored from a backup".to_owned(),
            };
            let change = FlagChange::Set(Box::new(now.flag.clone()));
            if let Err(FlagsError::State(error)) = self.append_audit(&name, change, &reason) {
                return Err(error);
            }
        }
        Ok(is_live)
    }

    fn import_in_cell(
        &self,
        entry: &ExportedEntry,
        exported: &[String],
    ) -> Result<bool, StateError> {
        let is_exported = exported.iter().any(|it| entry.key.starts_with(it.as_bytes()));
        if let (Some(cell), Ok(slot)) = (entry.original(), Slot::new(entry.key.clone()))
            // This fails only if the node is leaving, or if its clock is before the backup.
            && join_entry(&self.set, slot, cell.clone()).is_ok()
            && (is_exported || self.set.get(&entry.key) == Some(cell))
        {
            return Ok(true);
        }
        self.set.import(entry)
    }
}
