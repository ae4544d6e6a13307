//! The baseline systems. Each uses the best configuration we know, which its module documents.

pub(crate) mod actors;
pub(crate) mod apalis;
pub(crate) mod brokers;
mod clients;
pub(crate) mod consul;
pub(crate) mod documents;
pub(crate) mod duroxide;
pub(crate) mod erlang;
pub(crate) mod etcd;
pub(crate) mod gossip;
pub(crate) mod graphile;
mod grpc;
pub(crate) mod http;
pub(crate) mod keys;
pub(crate) mod moka;
pub(crate) mod mpsc;
pub(crate) mod nats;
mod package;
pub(crate) mod postgres;
pub(crate) mod postgres_events;
pub(crate) mod redis;
pub(crate) mod restate;
pub(crate) mod tcp_echo;
pub(crate) mod temporal;
pub(crate) mod umadb;

use crate::worker::Role;

/// The subprocess roles of the baselines.
pub(crate) const ROLES: &[(&str, Role)] = &[
    ("mpsc-call", mpsc::call),
    ("mpsc-cast", mpsc::cast),
    ("echo-server", tcp_echo::server),
    ("echo-client", tcp_echo::client),
    ("nats-publisher", nats::publisher),
    ("nats-subscriber", nats::subscriber),
    ("etcd-client", etcd::client),
    ("postgres-server", postgres::server),
    ("postgres-client", postgres::client),
    ("postgres-events-client", postgres_events::client),
    ("redis-client", redis::client),
    ("restate-client", restate::client),
    ("umadb-client", umadb::client),
];
