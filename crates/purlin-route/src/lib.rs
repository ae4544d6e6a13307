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

use std::ops::Deref;

use axum::extract::FromRef;
use purlin::Node;
#[doc(inline)]
pub use purlin_handler::*;

/// Endpoints with their handlers, whose state is `S`, and pages of the console.
///
/// [`purlin_handler::Module`] lists its methods.
pub type Module<S = Context> = purlin_handler::Module<S>;

/// The state of a module's handlers. A handler that needs only the node extracts `State<Node>`.
#[derive(Debug, Clone)]
pub struct Context {
    node: Node,
    shared: purlin_handler::Context,
}

impl Context {
    #[doc(hidden)]
    #[must_use]
    pub fn new(node: Node, shared: purlin_handler::Context) -> Self {
        Self { node, shared }
    }

    /// Returns the node that the server exposes.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }
}

impl FromRef<Context> for Node {
    fn from_ref(context: &Context) -> Self {
        context.node.clone()
    }
}

#[doc(hidden)]
impl Deref for Context {
    type Target = purlin_handler::Context;

    fn deref(&self) -> &Self::Target {
        &self.shared
    }
}

#[doc(hidden)]
impl AsRef<purlin_handler::Context> for Context {
    fn as_ref(&self) -> &purlin_handler::Context {
        &self.shared
    }
}
