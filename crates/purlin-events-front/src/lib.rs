//! The front of the event store: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod routes;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;
#[doc(hidden)]
pub use self::routes::append::prepare_append;

/// Returns the routes and the console pages.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Data, "eventstore", "Events", "streams, events and their causes")
        .page(Group::Data, "subscriptions", "Subscriptions", "projections, lag and dead letters")
        .files(console_files![
            "event-subscriptions.js",
            "events.css",
            "events.html",
            "eventstore.js"
        ])
        .within()
}
