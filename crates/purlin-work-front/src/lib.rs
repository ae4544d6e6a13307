//! The front of jobs, queues, cron and workflows: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
mod fields;
mod nesting;
mod requests;
mod routes;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;
pub use self::requests::prepare_job;
#[doc(hidden)]
pub use self::routes::{jobs::build_jobs, work_problem};

/// Returns the routes and the console pages.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Work, "jobs", "Jobs", "find, retry and cancel jobs")
        .page(Group::Work, "workflows", "Workflows", "steps, signals and compensations")
        .page(Group::Work, "queues", "Queues", "limits, backlog and throughput")
        .page(Group::Work, "cron", "Cron", "scheduled jobs")
        .files(console_files![
            "cron.js",
            "job.js",
            "jobs.js",
            "queues.js",
            "work-actions.js",
            "work.css",
            "work.html",
            "work.js"
        ])
        .within()
}
