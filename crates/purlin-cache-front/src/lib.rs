//! The front of caches: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod routes;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;

/// Returns the routes and the console pages.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Data, "caches", "Caches", "hit rates and hottest keys")
        .files(console_files!["caches.html", "caches.js"])
        .within()
}
