//! What a capability needs to serve HTTP routes and console pages.
//!
//! A [`Module`] pairs endpoints with their handlers. The server applies each endpoint's declared
//! rules for access, rates, shedding and audit, relays it to other members, and describes it at
//! `/openapi.json`. Purlin's own routes are modules too.
//!
//! ```
//! use axum::{Json, extract::State};
//! use purlin_endpoint::{Access, Audit, GrantRule, Traffic, content};
//! use purlin_route::{Module, Params, Problem};
//!
//! purlin_endpoint::endpoints! {
//!     /// Greets a person.
//!     Greet = GET "/v1/greetings/{name}" {
//!         id: "greetings_get" in "greetings",
//!         access: Access::Read,
//!         grant: GrantRule::ModulePath("greetings", "name"),
//!         traffic: Traffic::Application,
//!         audit: Audit::Never,
//!         path: {
//!             /// The person
//!             name: Segment,
//!         },
//!         response: 200 content::Json<String>,
//!         errors: [],
//!     }
//! }
//!
//! async fn greet(State(node): State<purlin::Node>, params: Params) -> Result<Json<String>, Problem> {
//!     Ok(Json(format!("{} greets {}", node.id().name, params.path("name")?)))
//! }
//!
//! let greetings: Module = Module::new().serve::<Greet, _>(greet);
//! ```
//!
//! Pass the module to `Bound::module` or `ApiBuilder::module` of `purlin-server`.
//!
//! A handler is an axum handler that can extract the node as its state. The extractors [`Params`], [`JsonObject`],
//! [`Caller`] and [`EventStreams`] report errors as problem documents, which axum's own do not.
//!
//! Items that are hidden from this documentation serve Purlin's own routes, and may change.

mod bodies;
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
pub use self::{
    caller::Caller, context::Context, input::Params, json::JsonObject, problem::Problem,
};
#[doc(hidden)]
pub use self::{
    console::Page,
    module::{Describe, ErasedHandler},
};
pub use purlin_api::Group;

pub use self::{
    console::File,
    events::{Event, EventStreams},
    handler::{Handler, Reply},
    module::Module,
};
