//! The front of programs: HTTP routes and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod routes;

use purlin_handler::{Context, Module};

#[cfg(feature = "commands")]
pub use self::commands::commands;

/// Returns the routes.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes().within()
}
