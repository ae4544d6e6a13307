//! The front of pipelines: HTTP routes, console pages and commands.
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
    let files = console_files![
        "pipeline-audit.js",
        "pipeline-graph.js",
        "pipelines.css",
        "pipelines.html",
        "pipelines.js"
    ];
    let summary = "rates, lag, audits and dead letters";
    routes::routes().page(Group::Work, "pipelines", "Pipelines", summary).files(files).within()
}
