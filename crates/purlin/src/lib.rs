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
//! | 2 | [`Node::supervisor`], [`Node::singleton`], `Node::programs` (Unix) | runs on one node and fails over to another; runs on both sides of a partition unless a split policy or a lease prevents it |
//! | 3 | [`Node::kv`], [`Node::locks`], [`Node::elections`], [`Node::raft`] | linearizable; refuses requests without a majority of the voters |
//! | 4 | [`Node::crdt`], [`Node::ephemeral`], [`Node::flags`] | strong eventual consistency; writable on every side of a partition |
//! | 4 | [`Node::cache`], also on [`LocalNode`] | may drop entries at any time; staleness depends on the cache kind |
//!
//! # Coordination backends
//! Keys, locks and elections are also available as traits, in [`agreement::services`]. Code that
//! uses these traits runs on this cluster's Raft voters or, with the feature `etcd`, on an existing
//! etcd cluster.
//!
//! ```
//! use purlin::{
//!     agreement::{client::{LockError, LockOptions}, services::{Holding, LockService}},
//!     prelude::*,
//! };
//!
//! /// Closes the books, on one node at a time; a closer that was paused meanwhile writes nothing.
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
//! close_books(node.coordinator().ok_or("there are voters")?).await?;
//! // Or: close_books(&Etcd::new(EtcdConfig::at(["http://10.0.0.1:2379"]))?).await?;
//! # node.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # In reading order
//! - [`Node`] and [`NodeBuilder`]; [`LocalNode`], the node without a network
//! - [`Config`], [`Sources`]: `purlin.toml`, environment, flags
//! - [`DataDir`]: the state that a node keeps across restarts
//! - [`Environment`]: clock, randomness, network and disk, real or simulated
//! - [`DevAuthority`]: certificates for tests and one machine
//! - [`core`], [`crdt`], [`ring`], [`process`], [`net`], [`cluster`], [`pubsub`], [`replica`],
//!   [`agreement`], [`cache`], [`dist`], [`store`]: re-exports of the lower-layer crates; also
//!   `etcd`, with the feature of that name
//!
//! This crate only connects the components. Protocols and their logic belong in the lower-layer
//! crates.

mod builder;
pub mod config;
mod credentials;
mod data_dir;
mod dev;
mod environment;
mod error;
mod high_water;
mod leases;
mod local;
mod mail;
mod memory;
mod node;
#[cfg(feature = "otel")]
pub mod otel;
#[cfg(unix)]
mod programs;
mod raft;
mod voters;

pub use builder::NodeBuilder;
pub use config::{Config, ConfigError, Sources};
pub use data_dir::{DataDir, DataDirError};
pub use dev::DevAuthority;
pub use environment::Environment;
pub use error::StartError;
pub use local::{LocalBuilder, LocalNode};
pub use memory::resident_bytes;
pub use node::{Node, Stop};

pub use purlin_cache as cache;
pub use purlin_cluster as cluster;
pub use purlin_core as core;
pub use purlin_crdt as crdt;
pub use purlin_dist as dist;
#[cfg(feature = "etcd")]
pub use purlin_etcd as etcd;
pub use purlin_macros::{cache_evict, cache_put, cached, server};
pub use purlin_net as net;
pub use purlin_process as process;
pub use purlin_pubsub as pubsub;
pub use purlin_raft as agreement;
pub use purlin_replica as replica;
pub use purlin_ring as ring;
pub use purlin_store as store;

/// The imports that most programs need.
pub mod prelude {
    pub use purlin_core::{Advice, NodeId, NodeName, Outcome};
    pub use purlin_process::{
        CallError, CastError, Context, ExitReason, Info, ProcessRef, Processes, SpawnOptions,
    };

    pub use crate::{Config, DevAuthority, LocalNode, Node, StartError, Stop, server};
}

/// The program in README.md compiles and runs.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
