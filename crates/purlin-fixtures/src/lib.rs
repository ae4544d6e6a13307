//! Starts members and outside servers on loopback for Purlin's own tests. Every function panics if it
//! fails.
//!
//! Tests of the crates below the node use this crate. `purlin-testkit` adds complete nodes.
//! Use `purlin-sim` instead when a test depends on timing or needs many faults.
//!
//! # In reading order
//! - [`until`], [`in_time`]: wait for a condition, never for a fixed time
//! - [`transport`]: only the network layer
//! - [`TestMember`]: membership, calls and processes, for testing one service on top of them
//! - [`TestPostgres`]: a PostgreSQL server that a test can crash
//! - [`TestServer`], [`KubeApi`]: etcd, Consul, Redis, RabbitMQ, NATS and the Kubernetes API server
//! - [`FlakyLeases`]: a lease service that a test can make unreachable
//! - [`JumpingClock`]: a clock whose wall time a test can move
//! - [`in_own_process`]: for tests that change or inspect process-wide state
//! - [`in_own_network`]: for tests that need multicast, or addresses other than loopback
//! - [`simulation`]: a virtual network and membership view for seeded simulations of pure cores

mod brokers;
mod clock;
mod erlang;
mod kubernetes;
mod leases;
mod member;
mod network;
mod postgres;
mod server;
pub mod simulation;
mod subprocess;
mod wait;

pub use clock::JumpingClock;
pub use erlang::{TestBeam, TestErlang};
pub use kubernetes::{KubeApi, PodEndpoint};
pub use leases::FlakyLeases;
pub use member::TestMember;
pub use network::{partition, transport, transport_config};
pub use postgres::TestPostgres;
pub use server::{TestServer, own_address};
pub use subprocess::{in_own_network, in_own_process, pod_ip, wait_until_halted};
pub use wait::{TIMEOUT, eventually, in_time, until, until_async};
