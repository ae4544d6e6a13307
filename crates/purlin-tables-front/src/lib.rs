//! The front of tables: HTTP routes, console pages and commands.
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
        "table-editor.js",
        "table-json.js",
        "tables.css",
        "tables.html",
        "tables.js"
    ];
    routes::routes()
        .page(Group::Data, "tables", "Tables", "rows, indexes and sizes")
        .files(files)
        .within()
}
