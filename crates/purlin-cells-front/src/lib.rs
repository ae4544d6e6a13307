//! The front of cells: HTTP routes, a console page and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod routes;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;

/// Returns the routes and the console page.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Cluster, "cells", "Cells", "a map of the regions, and the lag of each export")
        .files(console_files!["regions.css", "regions.html", "regions.js"])
        .within()
}
