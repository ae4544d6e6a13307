//! Purlin connects processes across machines. A few lines of code turn a service into a cluster
//! node.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use purlin::prelude::*;
//!
//! let authority = DevAuthority::new()?; // in production: certificates from files, see `Config`
//! let node = Node::builder().name("n1").dev(&authority).start().await?;
//! assert_eq!(node.cluster().view().members.len(), 1);
//! # node.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # Levels
//! Capabilities are grouped into levels. Code written for one level keeps working at the next, and
//! a service pays only for what it uses.
//!
//! | level | accessor | guarantee |
//! |---|---|---|
//! | 0 | [`Node::processes`], also on [`LocalNode`] | local |
//! | 1 | [`Node::cluster`] | each side of a partition sees its own members |
//! | 1 | [`Node::remote`] | at most once; done, not done or unknown |
//! | 1 | [`Node::rpc`] | at most once; done, not done or unknown |
//! | 1 | [`Node::pubsub`], also on [`LocalNode`] | at most once, ordered per publisher while connected |
//! | 2 | [`Node::registry`], [`Node::groups`], [`Node::presence`] | eventual consistency; read-your-writes |
//! | 2 | [`Node::supervisor`], [`Node::singleton`], [`Node::programs`] | runs on one node and fails over to another; runs on both sides of a partition unless a split policy or a lease prevents it |
//! | 3 | [`Node::kv`], [`Node::locks`], [`Node::elections`], [`Node::raft`] | linearizable; refuses requests without a majority of the voters |
//! | 3 | [`Node::jobs`], [`Node::workflows`], also on [`LocalNode`] | runs at least once; only the latest fencing token stores a result |
//! | 3 | [`Node::event_store`] | durable, with one order for each scope; conditions are checked with the append |
//! | 3 | [`Node::tables`], also on [`LocalNode`] | durable; transactions are strictly serializable within a group |
//! | 3 | [`Node::pipelines`], also on [`LocalNode`] | at least once; an audit names the positions that were missed |
//! | 4 | [`Node::crdt`], [`Node::ephemeral`], [`Node::flags`] | strong eventual consistency; writable on every side of a partition |
//! | 4 | [`Node::cache`], also on [`LocalNode`] | may drop entries at any time; staleness depends on the cache kind |
//! | 5 | [`Node::shards`] | each shard is linearizable; a shard without a majority refuses its requests |
//! | 5 | [`Node::cells`] | only exports cross between cells; a tenant has one home, and global keys survive a region |
//!
//! # Cargo features
//! The features from `cluster` to `beam` are on by default. Without default features,
//! the crate provides [`LocalNode`], [`process`] and [`guard`]. Purlin runs on Unix only.
//!
//! | feature | adds | also enables |
//! |---|---|---|
//! | `cluster` | [`Node`], [`cluster`], [`net`], [`ring`], reading `purlin.toml` | |
//! | `pubsub` | [`pubsub`]: topics | |
//! | `dns` | seeds from DNS records | `cluster` |
//! | `discovery` | [`discovery`]: seeds from Kubernetes, Consul and multicast | `cluster` |
//! | `data` | [`replica`], [`crdt`]: replicated data | `cluster` |
//! | `flags` | [`Node::flags`] | `data` |
//! | `cache` | [`cache`], [`cached`] | `data` |
//! | `names` | [`names`]: registry, groups, presence | `data` |
//! | `supervisor` | [`supervisor`]: children, singletons, actors | `names` |
//! | `programs` | [`programs`]: operating system programs | `supervisor` |
//! | `coordination` | [`consensus`], [`coordination`]: Raft, keys, locks, elections | `cluster`, `pubsub` |
//! | `shards` | [`shards`]: keys, locks and tables in many Raft groups | `coordination` |
//! | `health` | [`health`]: detectors for slow nodes, one-way partitions and other faults | `cluster` |
//! | `review` | [`review`], [`Node::review`]: checks of production readiness | `cluster` |
//! | `chaos` | [`chaos`]: fault experiments, if `chaos.allow` is set | `pubsub`, `review` |
//! | `tables` | [`tables`], [`macro@Row`]: tables, indexes and transactions; replicated with `coordination` | |
//! | `work` | [`work`], [`worker`], [`workflow`]: jobs, cron, workflows and sagas | `tables` |
//! | `work-external` | [`work_external`]: commands and HTTP calls as jobs; jobs from topics | `work`, `programs`, `pubsub` |
//! | `events` | [`events`], [`event`], [`aggregate`], [`projection`]; with `work`, [`ProcessManager`] | `shards` |
//! | `pipelines` | [`pipelines`], [`pipeline`]; connectors for files, HTTP, topics, events, tables and jobs | `events`, `work` |
//! | `cells` | [`cells`]: gateways between clusters, exports, tenants and global keys | `events`, `flags` |
//! | `beam` | [`beam`]: calls, groups and topics with an Erlang or Elixir cluster | `dns`, `names`, `pubsub` |
//! | `pipelines-testing` | the test kit for pipelines, and the conformance kit for connectors | `pipelines` |
//! | `kafka`, `nats`, `rabbitmq` | the connectors of that broker; `kafka` needs a C compiler and make | `pipelines` |
//! | `kafka-tls` | TLS and SCRAM for Kafka; compiles OpenSSL | `kafka` |
//! | `postgres` | jobs and events stored in PostgreSQL, also within your transactions; seeds from a table; connectors | `work` |
//! | `redis` | seeds from Redis; connectors for its streams | `discovery` |
//! | `etcd` | `etcd`: the traits of [`services`] on an etcd cluster; seeds from etcd | |
//! | `otel` | `otel`: export of spans and metrics over OTLP | |
//!
//! Build all nodes of a cluster with the features that its members rely on. A node starts every
//! compiled service, unless [`NodeBuilder::services`] defers some to their first use.
//!
//! # Coordination backends
//! Keys, locks and elections are also available as traits, in [`services`]. Code that
//! uses these traits runs on this cluster's Raft voters or, with the feature `etcd`, on an existing
//! etcd cluster.
//!
//! ```
//! use purlin::{
//!     coordination::client::{LockError, LockOptions},
//!     prelude::*,
//!     services::{Holding, LockService},
//! };
//!
//! /// Closes the books on one node at a time. The write is refused if the lock was lost.
//! async fn close_books(locks: &impl LockService) -> Result<(), LockError> {
//!     let guard = locks.lock("books", LockOptions::default()).await?;
//!     guard.fenced_write("books/closed", "2031").await?;
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let (authority, dir) = (DevAuthority::new()?, tempfile::tempdir()?);
//! # let builder = Node::builder().name("n1").dev(&authority).data_dir(dir.path());
//! let node = builder.raft_voters(["n1"]).start().await?;
//! close_books(node.coordinator().ok_or("raft.voters is not set")?).await?;
//! // Or: close_books(&Etcd::new(EtcdConfig::at(["http://10.0.0.1:2379"]))?).await?;
//! # node.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # In reading order
//! - [`Node`] and [`NodeBuilder`]; [`LocalNode`], the node without a network
//! - [`Config`], [`Sources`]: `purlin.toml`, environment, flags
//! - [`host`]: the traits with which you add a capability of your own
//! - [`DataDir`]: the state that a node keeps across restarts
//! - [`Environment`]: clock, randomness, network and disk, real or simulated
//! - [`DevAuthority`]: certificates for tests and one machine
//! - The other modules re-export the crates of the lower layers
//!
//! This crate only connects the components. Protocols and their logic belong in the lower-layer
//! crates.

#![cfg_attr(
    not(all(
        feature = "cache",
        feature = "chaos",
        feature = "coordination",
        feature = "events",
        feature = "flags",
        feature = "health",
        feature = "pipelines",
        feature = "programs",
        feature = "review",
        feature = "work-external"
    )),
    allow(rustdoc::broken_intra_doc_links, reason = "the docs describe the default features")
)]

#[cfg(not(unix))]
compile_error!("Purlin supports only Unix systems. On Windows, build it under WSL 2.");

mod capabilities;
pub mod config;
#[cfg(feature = "cluster")]
mod deprecated;
#[cfg(feature = "cluster")]
mod dev;
mod environment;
mod error;
mod local;
#[cfg(feature = "cluster")]
mod node;
#[cfg(feature = "otel")]
pub mod otel;
#[cfg(all(feature = "events", feature = "work"))]
mod process_manager;
#[cfg(feature = "cluster")]
pub mod settings;

#[doc(hidden)]
pub use capabilities::{built_in_metrics, built_in_reserved};
#[doc(inline)]
pub use config::{Config, ConfigError, Sources};
#[cfg(feature = "cluster")]
pub use dev::DevAuthority;
pub use environment::Environment;
pub use error::StartError;
pub use local::{LocalBuilder, LocalNode};
#[cfg(feature = "cluster")]
pub use node::{Node, NodeBuilder, Service, Stop};
#[cfg(all(feature = "events", feature = "work"))]
pub use process_manager::ProcessManager;
#[doc(inline)]
pub use purlin_host::{DataDir, DataDirError, resident_bytes};
#[cfg(feature = "review")]
#[doc(inline)]
pub use purlin_reviewer::{DrillKind, RecordError, Review};

#[cfg(feature = "beam")]
#[doc(inline)]
pub use purlin_beam as beam;
#[cfg(feature = "cache")]
#[doc(inline)]
pub use purlin_cache as cache;
#[cfg(feature = "cells")]
#[doc(inline)]
pub use purlin_cells as cells;
#[cfg(feature = "chaos")]
#[doc(inline)]
pub use purlin_chaos as chaos;
#[cfg(feature = "cluster")]
#[doc(inline)]
pub use purlin_cluster as cluster;
#[cfg(feature = "coordination")]
#[doc(inline)]
pub use purlin_consensus as consensus;
#[cfg(feature = "coordination")]
#[doc(inline)]
pub use purlin_coordination as coordination;
#[doc(inline)]
pub use purlin_core as core;
#[cfg(feature = "data")]
#[doc(inline)]
pub use purlin_crdt as crdt;
#[cfg(feature = "discovery")]
#[doc(inline)]
pub use purlin_discovery as discovery;
#[cfg(feature = "etcd")]
#[doc(inline)]
pub use purlin_etcd as etcd;
#[cfg(feature = "events")]
#[doc(inline)]
pub use purlin_events as events;
#[doc(inline)]
pub use purlin_guard as guard;
#[cfg(feature = "health")]
#[doc(inline)]
pub use purlin_health as health;
#[doc(inline)]
pub use purlin_host as host;
#[cfg(feature = "tables")]
pub use purlin_macros::Row;
#[cfg(feature = "pipelines")]
pub use purlin_macros::pipeline;
pub use purlin_macros::server;
#[cfg(feature = "events")]
pub use purlin_macros::{aggregate, event, projection};
#[cfg(feature = "cache")]
pub use purlin_macros::{cache_evict, cache_put, cached};
#[cfg(feature = "work")]
pub use purlin_macros::{worker, workflow};
#[cfg(feature = "names")]
#[doc(inline)]
pub use purlin_names as names;
#[cfg(feature = "cluster")]
#[doc(inline)]
pub use purlin_net as net;
#[cfg(feature = "pipelines")]
#[doc(inline)]
pub use purlin_pipeline as pipelines;
#[doc(inline)]
pub use purlin_process as process;
#[doc(inline)]
pub use purlin_process::deploy;
#[cfg(feature = "programs")]
#[doc(inline)]
pub use purlin_programs as programs;
#[cfg(feature = "pubsub")]
#[doc(inline)]
pub use purlin_pubsub as pubsub;
#[cfg(feature = "data")]
#[doc(inline)]
pub use purlin_replica as replica;
#[cfg(feature = "review")]
#[doc(inline)]
pub use purlin_review as review;
#[cfg(feature = "cluster")]
#[doc(inline)]
pub use purlin_ring as ring;
#[cfg(any(feature = "names", feature = "coordination", feature = "etcd"))]
#[doc(inline)]
pub use purlin_services as services;
#[cfg(any(feature = "coordination", feature = "tables"))]
#[doc(inline)]
pub use purlin_services::feed;
#[cfg(feature = "shards")]
#[doc(inline)]
pub use purlin_shards as shards;
#[doc(inline)]
pub use purlin_store as store;
#[cfg(feature = "supervisor")]
#[doc(inline)]
pub use purlin_supervisor as supervisor;
#[cfg(feature = "tables")]
#[doc(inline)]
pub use purlin_tables as tables;
#[cfg(feature = "work")]
#[doc(inline)]
pub use purlin_work as work;
#[cfg(feature = "work-external")]
#[doc(inline)]
pub use purlin_work_external as work_external;

// The paths of release 0.1.0.
#[cfg(feature = "names")]
#[doc(hidden)]
pub use purlin_dist as dist;
#[cfg(feature = "coordination")]
#[doc(hidden)]
pub use purlin_raft as agreement;

/// The imports that most programs need.
pub mod prelude {
    pub use purlin_core::{Advice, NodeId, NodeName, Outcome};
    pub use purlin_process::{
        CallError, CastError, Context, ExitReason, Info, ProcessRef, Processes, SpawnOptions,
    };

    pub use crate::{Config, LocalNode, StartError, server};
    #[cfg(feature = "cluster")]
    pub use crate::{DevAuthority, Node, Stop};
}

/// The program in README.md compiles and runs.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
