//! The refusal texts that are part of the replicated state.
//!
//! Sessions store replies, so every release must produce the same bytes for a refusal that depends
//! on the state. Never edit these constants. Edit the texts that [`for_display`] shows instead.

use purlin_services::error::Refused;

pub(super) const NO_LEASE: &str = "is over, or never was";
pub(super) const OTHER_MODE: &str = "is not how it is claimed already, which is";
pub(super) const OTHER_PARTIES: &str = "are not those of the round that waits, which needs";
pub(super) const OTHER_PERMITS: &str = "are not those of the semaphore, which has";
pub(super) const TOTAL_PERMITS: &str = "permits in all";

const DISPLAYED: [(&str, &str); 5] = [
    (NO_LEASE, "has ended or never existed"),
    (OTHER_MODE, "differs from the existing claim, whose mode is"),
    (OTHER_PARTIES, "must match the current round, which needs"),
    (OTHER_PERMITS, "must match the semaphore, which has"),
    (TOTAL_PERMITS, "total permits"),
];

/// Replaces the stored texts in `refused` with those that users see.
pub(crate) fn for_display(mut refused: Refused) -> Refused {
    if let Refused::Malformed { field, why, .. } = &mut refused {
        for (stored, displayed) in DISPLAYED {
            *field = field.replace(stored, displayed);
            *why = why.replace(stored, displayed);
        }
    }
    refused
}
