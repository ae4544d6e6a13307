//! Integration tests of the log and the shared log under disk faults.

mod crashes;
mod shared;
mod shortened;
