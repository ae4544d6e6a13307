//! The rules and formats of access control for the HTTP API. No I/O: time and random bytes are inputs.
//!
//! `purlin-server` stores the tokens, fetches keys and writes the audit log. Nodes authenticate each
//! other with certificates, not with this crate.
//!
//! In reading order:
//! - [`Permissions`]: a [`Role`], and the [`Grant`]s that restrict it to services and names
//! - [`token`]: the text of an issued token, and the record that nodes store instead of it
//! - [`jwt`]: tokens of an OpenID Connect provider
//! - [`audit`]: the lines of the audit log and their hash chain

pub mod audit;
mod digest;
pub mod jwt;
mod permissions;
pub mod token;

pub use digest::Digest;
pub use permissions::{GRANTS_MAX, Grant, GrantError, Permissions, Role, Service};
