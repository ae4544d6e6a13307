//! The front of feature flags: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;

#[cfg(feature = "commands")]
pub use commands::commands;
