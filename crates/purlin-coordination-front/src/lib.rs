//! The front of keys, locks, elections, Raft groups and shards: HTTP routes, console pages and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

mod alarms;
mod changes;
#[cfg(feature = "commands")]
mod commands;
mod groups;
mod liveness;
mod problems;
mod removal;
mod reserved;
mod routes;
mod space;
mod stops;

use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;
#[doc(hidden)]
pub use self::{
    alarms::{foreign_logs, group_alarms, has_failed_link, is_cut_off, unready_reason},
    groups::{everywhere, register_rpc},
    problems::{coordinator, kv_problem, read_problem, request_problem},
    removal::groups_of,
    stops::{DrainGuard, DrainIntent, check_majority},
};

/// Returns the routes and the console pages.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    routes::routes()
        .page(Group::Cluster, "consensus", "Consensus", "Raft groups, locks and elections")
        .page(Group::Cluster, "shards", "Shards", "sharded stores, their leaders and their moves")
        .page(Group::Data, "keys", "Keys", "the strongly consistent key-value store (kv)")
        .files(console_files![
            "consensus.html",
            "consensus.js",
            "key-editor.js",
            "key-value.js",
            "keys.css",
            "keys.html",
            "keys.js",
            "shards.html",
            "shards.js"
        ])
        .within()
}
