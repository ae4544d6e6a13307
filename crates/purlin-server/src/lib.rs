//! The HTTP API and the web console of a node.
//!
//! This crate is the interface for operators and for services in other languages. It serves JSON
//! under `/v1`, Server-Sent Events for changes, Prometheus text at `/metrics`, the API description
//! at `/openapi.json` and the console at `/`. Every node serves all of these, from its own view of
//! the cluster.
//!
//! [`serve()`] runs the server on its own port. [`Api`] mounts it in your axum service.
//!
//! Start reading at [`module`], which pairs endpoints with handlers and serves your own. The crate
//! [`purlin_api`] declares each endpoint with its rules and bodies. Errors are
//! [problem documents](ProblemDocument) that distinguish "not done" from "unknown".
//!
//! - This crate makes no decisions about the cluster. It calls the node and converts the results.
//! - Sampling of rates and links starts with the first watching client and stops with the last. The
//!   permanent tasks only wait for connections and events, do periodic metrics upkeep, and record
//!   the node's activity every 10 seconds.

mod access;
mod activity;
mod alarms;
mod api;
mod app;
pub mod backup;
mod bodies;
mod config;
mod console;
mod coordination;
mod drain_guard;
mod edge;
mod encoded;
pub mod endpoints;
mod history_alarm;
mod host;
mod input;
pub mod join;
mod json;
mod limits;
mod lines;
mod links;
mod listen;
mod live;
pub mod module;
mod nesting;
mod origins;
mod pacer;
mod problem;
mod processes;
mod protocol_errors;
mod raft_status;
mod relay;
mod removal;
mod request_span;
mod reserved;
mod resume;
mod routes;
mod serve;
mod settings_audit;
pub mod shapes;
mod shedding;
mod sse;
mod state;
mod telemetry;
mod timeline;
mod trace_headers;
mod usage;
mod work;

pub use access::{TOKEN_CHARS_MAX, TOKEN_CHARS_MIN, Token, TokenError};
pub use api::{Api, ApiBuilder, openapi_json};
pub use config::HttpConfig;
pub use problem::{PROBLEM_JSON, ProblemDocument};
pub use serve::{Bound, ServeError, Server, bind, serve};
pub use telemetry::{
    MetricDescription, MetricsError, MetricsSource, install_metrics, metric_descriptions,
};
pub use work::requests::prepare_job;
