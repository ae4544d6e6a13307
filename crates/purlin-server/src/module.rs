//! Serves your own endpoints beside Purlin's.
//!
//! A [`Module`] pairs endpoints with their handlers. The server applies each endpoint's declared
//! rules for access, rates, shedding and audit, relays it to other members, and describes it at
//! `/openapi.json`. Purlin's own routes are modules too.
//!
//! ```no_run
//! use axum::{Json, extract::State};
//! use purlin_endpoint::{Access, Audit, GrantRule, Traffic, content};
//! use purlin_server::module::{Module, Params, Problem};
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
//! # async fn run(node: purlin::Node, config: purlin_server::HttpConfig) -> Result<(), purlin_server::ServeError> {
//! let greetings = Module::new().serve::<Greet, _>(greet);
//! let server = purlin_server::bind(config).await?.module(greetings).serve(node);
//! # Ok(())
//! # }
//! ```
//!
//! A handler is an axum handler whose state is the node. The extractors [`Params`], [`JsonObject`],
//! [`Caller`] and [`EventStreams`] report errors as problem documents, which axum's own do not.

mod extractors;
mod handler;

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use futures_util::future::BoxFuture;
use purlin::Node;
use purlin_endpoint::{
    Declaration, Endpoint,
    openapi::{Content, Document, Schema},
};

pub use self::{
    extractors::{Caller, Event, EventStreams},
    handler::{Handler, Reply},
};
pub use crate::{input::Params, json::JsonObject, problem::Problem};

/// A handler without its type. axum's service stack is then compiled once for all endpoints.
pub(crate) type ErasedHandler<S> =
    Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>;

/// Adds an operation or a schema to the OpenAPI document.
pub(crate) type Describe = fn(&mut Document);

/// Endpoints with their handlers, whose state is `S`.
#[must_use]
pub struct Module<S = Node> {
    pub(crate) handlers: Vec<(&'static Declaration, ErasedHandler<S>)>,
    pub(crate) descriptions: Vec<Describe>,
}

impl<S: 'static> Module<S> {
    /// Creates a module without endpoints.
    pub fn new() -> Self {
        Self { handlers: Vec::new(), descriptions: Vec::new() }
    }

    /// Serves the endpoint `E` with `handler`, which must return the response that `E` declares.
    pub fn serve<E, Args>(mut self, handler: impl Handler<E::Response, Args, S>) -> Self
    where
        E: Endpoint<Body: Content, Response: Content>,
    {
        let erased = move |request, state| handler.handle(request, state);
        self.handlers.push((E::DECLARATION, Arc::new(erased)));
        self.descriptions.push(Document::add::<E>);
        self
    }

    /// Adds the endpoints of `other`.
    pub fn merge(mut self, other: Self) -> Self {
        self.handlers.extend(other.handlers);
        self.descriptions.extend(other.descriptions);
        self
    }

    /// Describes a type that no declaration names, such as a second kind of event of a stream.
    pub fn with_schema<T: Schema>(mut self) -> Self {
        self.descriptions.push(Document::add_schema::<T>);
        self
    }

    /// Gives `value` to the handlers that were added so far, as an `axum::Extension`.
    pub fn with_extension(self, value: impl Clone + Send + Sync + 'static) -> Self {
        self.adapt(move |request, state| {
            request.extensions_mut().insert(value.clone());
            state
        })
    }

    /// Runs `before` ahead of each handler. It returns the handler's state.
    pub(crate) fn adapt<T>(
        self,
        before: impl Fn(&mut Request, T) -> S + Clone + Send + Sync + 'static,
    ) -> Module<T> {
        let handlers = self.handlers.into_iter().map(|(endpoint, handler)| {
            let before = before.clone();
            let adapted = move |mut request: Request, state: T| {
                let state = before(&mut request, state);
                handler(request, state)
            };
            (endpoint, Arc::new(adapted) as ErasedHandler<T>)
        });
        Module { handlers: handlers.collect(), descriptions: self.descriptions }
    }
}

impl<S: 'static> Default for Module<S> {
    fn default() -> Self {
        Self::new()
    }
}

impl<S> std::fmt::Debug for Module<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.handlers.iter().map(|(endpoint, _)| endpoint.id)).finish()
    }
}
