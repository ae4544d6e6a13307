//! Declares an HTTP endpoint once, for the server, its OpenAPI document and its clients.
//!
//! [`endpoints!`] defines a type for each endpoint. The server reads the type's [`Declaration`] to
//! route, authorize, shed and audit requests. A client creates a value of the type to call it.
//!
//! The crate `purlin-api` declares Purlin's own endpoints. Use this crate to declare others, and
//! serve them with `purlin_server::module`.
//!
//! # In reading order
//! - [`endpoints!`]: the syntax of a declaration
//! - [`Access`], [`GrantRule`], [`Traffic`], [`Audit`]: the rules that every endpoint must state
//! - [`content`]: the kinds of request and response bodies
//! - [`Target`]: the path, query and headers of one call
//! - `openapi` (a feature): the description of endpoints

pub mod content;
mod declaration;
mod macros;
#[cfg(feature = "openapi")]
pub mod openapi;
mod policy;
mod target;
#[cfg(test)]
mod tests;

pub use declaration::{Declaration, Endpoint, Errors, Method, Parameter, ParameterKind};
pub use policy::{Access, Audit, GrantRule, Traffic};
pub use purlin_access::{Role, Service};
pub use target::{PathArgument, QueryArgument, QueryType, Target};
