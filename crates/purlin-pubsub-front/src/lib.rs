//! The front of topics: HTTP routes and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod encoded;
mod lines;
mod reports;
mod routes;

use purlin_handler::{Context, Module};

#[cfg(feature = "commands")]
pub use self::commands::commands;
#[doc(hidden)]
pub use self::reports::topics_report;

/// Returns the routes.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes().within()
}
