//! What the HTTP handlers of Purlin's capabilities share: modules, extractors, problem documents and
//! event streams.
//!
//! Applications use `purlin-route`, which re-exports this crate and adds the `Node` to the state of a
//! handler. Purlin's own fronts use this crate, so that a change of one capability does not rebuild
//! the fronts of the others.
//!
//! Items that are hidden from this documentation serve Purlin's own routes, and may change.

mod bodies;
mod cluster_host;
mod console;
mod events;
mod handler;
mod module;

#[doc(hidden)]
pub mod caller;
#[doc(hidden)]
pub mod context;
#[doc(hidden)]
pub mod input;
#[doc(hidden)]
pub mod json;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod origins;
#[doc(hidden)]
pub mod pacer;
#[doc(hidden)]
pub mod page;
#[doc(hidden)]
pub mod problem;
#[doc(hidden)]
pub mod replica;
#[doc(hidden)]
pub mod resume;
#[doc(hidden)]
pub mod sse;
#[doc(hidden)]
pub mod trace_headers;
#[doc(hidden)]
pub mod verbatim;

#[doc(inline)]
pub use self::{caller::Caller, input::Params, json::JsonObject, problem::Problem};
#[doc(hidden)]
pub use self::{
    cluster_host::ClusterHost,
    console::Page,
    context::Context,
    module::{Describe, ErasedHandler},
};
pub use purlin_api::Group;

pub use self::{
    console::File,
    events::{Event, EventStreams},
    handler::{Handler, Reply},
    module::Module,
};
