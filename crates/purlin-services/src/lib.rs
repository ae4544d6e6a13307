//! Backend-independent traits for leases, and the lease keeper.

mod deprecated;
pub mod keeper;
pub mod lease;
