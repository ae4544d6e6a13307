//! The replicated state of cells, and the decisions that move a tenant. Nothing here performs I/O.
//!
//! The [`directory`] runs in the global group, and names each tenant's home and epoch. The [`cell`] machine
//! runs among the gateways of one cell, and stores that cell's [`copy`] of each tenant. [`duty`] says what a
//! cell must do to follow the directory.
//!
//! # Safety
//! | rule | consequence |
//! |---|---|
//! | The directory gives each epoch to one cell. | Two homes never write in one epoch. |
//! | A closed copy refuses reads and writes of its epoch. A handover needs the home's closed copy. | A handover loses nothing. |
//! | A home replies only under a lease, counted from before it read the directory. A failover waits a whole lease after it has read the revocation. | The old home has stopped before the new one starts. |
//! | After all gateways of a home have restarted, or their group was recovered, it serves only in a new epoch. | Old disks cannot use a position twice. |
//!
//! All types with CBOR numbers are stored, in format 1. Add fields and variants, and change none.

pub(crate) mod cell;
pub(crate) mod copy;
pub(crate) mod directory;
pub(crate) mod duty;
mod epoch;
pub(crate) mod keys;
#[cfg(test)]
mod tests;

pub(crate) use self::epoch::Epoch;

pub(crate) const CELLS_MAX: usize = 256;
pub(crate) const TENANTS_MAX: usize = 10_000;
/// The most bytes of one tenant, and of the global keys.
const STORE_BYTES_MAX: usize = 64 << 20;
