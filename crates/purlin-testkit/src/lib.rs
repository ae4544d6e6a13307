//! Starts complete nodes on loopback for Purlin's own tests, and re-exports `purlin-fixtures`.
//!
//! `TestCluster` needs the feature `node`. A crate below the node must use `purlin-fixtures` instead,
//! or a change of any capability would rebuild its tests.

#[cfg(feature = "node")]
mod cluster;

pub use purlin_fixtures::*;

#[cfg(feature = "node")]
pub use self::cluster::{ClusterBuilder, TestCluster, node_builder};
