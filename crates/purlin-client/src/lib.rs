//! A client for the HTTP API of a Purlin cluster, for programs that run no node.
//!
//! Use the crate `purlin` instead if your program should be a member: it then reads replicated data
//! from its own memory, and can run processes and job workers.
//!
//! ```no_run
//! use purlin_client::{Client, Outcome};
//!
//! # async fn run() -> Result<(), purlin_client::Error> {
//! let client = Client::builder(["https://n1@10.0.0.1:4900", "https://n2@10.0.0.2:4900"])
//!     .token_file("service.token")
//!     .ca_file("ca.pem")
//!     .build()?;
//! match client.keys().put("config/colour", "green").await {
//!     Ok(written) => println!("version {}", written.version),
//!     Err(error) if error.outcome() == Outcome::Unknown => println!("read before you repeat"),
//!     Err(error) => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # In reading order
//! - [`Client`]: chooses a node, and calls an endpoint of [`api`] or sends any [`Request`]
//! - [`Error`]: says whether a failed request may have taken effect
//! - [`stream`]: event streams that reconnect and resume
//! - [`keys`], [`locks`], [`topics`], [`data`], [`flags`], [`jobs`], [`eventstore`], [`tables`],
//!   [`members`]: typed methods

mod builder;
mod client;
pub mod data;
mod error;
pub mod eventstore;
pub mod flags;
pub mod jobs;
pub mod keys;
pub mod locks;
pub mod members;
mod node;
mod payload;
mod probe;
mod request;
mod response;
mod sse;
pub mod stream;
pub mod tables;
#[cfg(test)]
mod tests;
mod token;
pub mod topics;

pub use builder::{Builder, Timeouts};
pub use bytes::Bytes;
pub use client::Client;
pub use error::{Error, Problem};
pub use node::{NodeUrl, UrlError};
pub use purlin_api as api;
pub use purlin_core::{Advice, Outcome};
#[doc(hidden)]
pub use purlin_http::sockets;
pub use purlin_http::{
    Tls,
    http::{HeaderMap, Method, StatusCode},
};
pub use request::{Request, segment};
pub use response::{Download, Response};
