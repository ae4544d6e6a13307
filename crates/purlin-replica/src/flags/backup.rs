//! The flags in the backup of a cell. An import would write them anew, and so undo the later changes of all cells.
//!
//! They therefore keep their dots and timestamps, and merge as after a partition. The history is merged by its values,
//! because its many dots would leave gaps in the causal context.

use super::{AUDIT, Flags};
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

    /// As [`ReplicaSet::import`](crate::ReplicaSet::import), but keeps a later change of a flag whose name begins with one
    /// of `exported`.
    ///
    /// # Errors
    /// [`StateError`]. It is safe to repeat.
    #[doc(hidden)]
    pub fn import_in_cell(
        &self,
        entry: &ExportedEntry,
        exported: &[String],
    ) -> Result<bool, StateError> {
        if entry.key.starts_with(AUDIT) {
            return self.set.add_items(entry).map(|()| true);
        }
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
