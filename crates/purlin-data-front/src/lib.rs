//! The front of replicated data: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod reports;
mod routes;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;
#[doc(hidden)]
pub use self::reports::state_report;
use self::reports::{crdt_set, ephemeral_set};

/// Returns the routes and the console pages.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Data, "state", "State", "replicated counters, sets, maps and texts (CRDTs)")
        .files(console_files!["state.html", "state.js"])
        .within()
}
