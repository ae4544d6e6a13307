//! Errors of commands and reads, with retry advice.

pub use purlin_services::error::{CommandError, ReadError};
