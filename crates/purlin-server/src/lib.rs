//! The HTTP API and the web console of a node.
//!
//! This crate is the interface for operators and for services in other languages. It serves JSON
//! under `/v1`, Server-Sent Events for changes, Prometheus text at `/metrics`, the API description
//! at `/openapi.json` and the console at `/`. Every node serves all of these, from its own view of
//! the cluster.
//!
//! [`serve()`] runs the server on its own port. [`Api`] mounts it in your axum service.
//!
//! This crate listens, checks access, and serves what every node has. The routes and console pages of
//! a capability are a [`module`] in its front, such as `purlin-work-front`. You can add your own. The
//! crate [`purlin_api`] declares each endpoint with its rules and bodies. Errors are
//! [problem documents](ProblemDocument) that distinguish "not done" from "unknown".
//!
//! - This crate makes no decisions about the cluster. It calls the node and converts the results.
//! - Sampling of rates and links starts with the first watching client and stops with the last. The
//!   permanent tasks only wait for connections and events, do periodic metrics upkeep, and record
//!   the node's activity every 10 seconds.
//!
//! # Features
//! The features are those of the crate `purlin`, and so are the defaults. Each turns on the capability
//! and its routes and pages. `cluster`, `pubsub` and `data` are always on, because the overview shows
//! topics, and tokens are replicated data.
//!
//! Give both crates the same features. A server without `coordination` does not start on a node with
//! `raft.voters`, and a server refuses a backup that would lack a capability of its node.

mod access;
mod activity;
mod alarms;
mod api;
mod app;
pub mod backup;
#[cfg(feature = "beam")]
mod beam;
mod config;
mod console;
mod cut_off;
mod edge;
pub mod endpoints;
mod groups;
mod host;
pub mod join;
mod limits;
mod links;
mod listen;
mod live;
mod processes;
mod protocol_errors;
mod relay;
mod request_span;
mod routes;
mod serve;
mod settings_audit;
pub mod shapes;
mod shedding;
mod telemetry;
mod timeline;
mod usage;

pub use access::{TOKEN_CHARS_MAX, TOKEN_CHARS_MIN, Token, TokenError};
pub use api::{Api, ApiBuilder, openapi_json};
pub use config::HttpConfig;
pub use purlin_api::{PROBLEM_JSON, ProblemDocument};
#[doc(no_inline)]
pub use purlin_route as module;
#[cfg(feature = "work")]
pub use purlin_work_front::prepare_job;
pub use serve::{Bound, ServeError, Server, bind, serve};
pub use telemetry::{
    MetricDescription, MetricsError, MetricsSource, install_metrics, metric_descriptions,
};
