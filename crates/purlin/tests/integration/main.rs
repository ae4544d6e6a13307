//! Tests complete nodes in one process.

#![expect(clippy::unwrap_used, reason = "a failed set-up fails the test")]

mod beam;
mod cached;
mod capability;
mod coordination;
mod deferred;
mod deploys;
mod discovery;
mod drain;
mod environment;
mod events;
#[cfg(all(feature = "events", feature = "postgres"))]
mod events_postgres;
mod feeds;
mod job_history;
mod jobs;
mod member_policy;
mod node;
mod pipeline_connectors;
mod raft;
mod rotation;
#[cfg(feature = "etcd")]
mod services;
mod stop;
mod supervisor;
mod tables;
mod tables_isolation;

/// A process that does nothing.
struct IdleProcess;

#[purlin::server]
impl IdleProcess {
    #[init]
    fn open() -> Self {
        Self
    }
}
