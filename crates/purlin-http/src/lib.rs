//! The HTTP/1.1 and HTTPS client that Purlin uses to reach other servers.
//!
//! It reports whether a failed request was sent, and it reads no response without a limit. It
//! follows no redirect, so credentials go only to the server that the caller named. If the variable
//! `PURLIN_HTTPS_PROXY` names a proxy, HTTPS connections pass through it in a tunnel.
//! To call the API of a Purlin node, use `purlin-client`.
//!
//! In reading order: [`Client`] sends requests, [`Tls`] says which servers it trusts, [`Body`] reads
//! a response, and [`Error`] says what failed.

mod body;
mod client;
mod error;
mod names;
mod proxy;
mod retry;
#[doc(hidden)]
pub mod sockets;
mod tls;
mod upload;

pub use body::Body;
pub use client::Client;
pub use error::Error;
pub use http;
pub use retry::retry_after;
#[doc(hidden)]
pub use tls::server_config;
pub use tls::{Tls, TlsError};
