//! The front of reviews and advice: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod routes;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;
#[doc(hidden)]
pub use self::routes::report_listener;

/// Returns the routes and the console pages.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Advice, "review", "Review", "risks, with evidence and fixes")
        .files(console_files!["review.html", "review.js"])
        .within()
}
