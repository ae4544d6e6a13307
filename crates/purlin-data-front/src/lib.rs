//! The front of replicated data: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod reports;
mod routes;

use purlin_route::{Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;
#[doc(hidden)]
pub use self::reports::state_report;

/// Returns the routes and the console pages.
pub fn module() -> Module {
    routes::routes()
        .page(Group::Data, "state", "State", "replicated counters, sets, maps and texts (CRDTs)")
        .files(console_files!["state.html", "state.js"])
}
