//! Connects the routes under `/v1/eventstore` to the node's event store.
//!
//! A scope is never deleted, so only an append, an import or a new subscription creates one.

pub(crate) mod append;
mod graph;
mod problem;
mod query;
mod read;
mod streams;
mod subscriptions;

use axum::{Json, extract::FromRequestParts, extract::State, http::request::Parts};
use futures_util::future::{BoxFuture, join_all};
use purlin_api::eventstore::{self as api, EventScope, EventScopes};
use purlin_endpoint::Service;
use purlin_events::{EventError, EventStore, EventsCapability, Query, Scope};
use purlin_handler::{Caller, Context, Module, Params, Problem, build};

use self::problem::{not_found, problem};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListScopes, _>(scopes)
        .merge(append::routes())
        .merge(read::routes())
        .serve::<api::Get, _>(graph::get)
        .merge(streams::routes())
        .merge(subscriptions::routes())
}

/// A request whose path names a scope. Its handler must check the grants before it uses the scope.
struct ScopeRequest {
    context: Context,
    caller: Caller,
    params: Params,
    scope: String,
}

impl FromRequestParts<Context> for ScopeRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Problem> {
        let caller = Caller::from_request_parts(parts, context).await?;
        let params = Params::from_request_parts(parts, context).await?;
        Ok(Self { context: context.clone(), caller, scope: params.path("scope")?, params })
    }
}

impl ScopeRequest {
    /// Requires a grant for all streams whose names begin with `prefix`. An event without a stream needs
    /// the empty prefix.
    fn require(&self, prefix: &str) -> Result<(), Problem> {
        self.caller.require(Service::Events, &format!("{}/{prefix}", self.scope))
    }

    fn require_scope(&self) -> Result<(), Problem> {
        self.require("")
    }

    fn require_query(&self, query: &Query) -> Result<(), Problem> {
        query.stream_prefixes().try_for_each(|prefix| self.require(prefix))
    }

    /// As [`Self::require`], but does not count a refusal.
    fn covers(&self, prefix: &str) -> bool {
        let name = format!("{}/{prefix}", self.scope);
        self.caller.credential().permissions().covers(Service::Events, &name)
    }

    /// Returns the scope, and creates it if it is new.
    fn create(&self) -> Result<Scope, Problem> {
        self.context
            .host()
            .service::<EventsCapability>()
            .store()
            .scope(&self.scope)
            .map_err(problem)
    }

    /// Returns the scope, or `None` for an unused `default`. The future is boxed, so that it is not
    /// compiled into each handler.
    fn find(&self) -> BoxFuture<'_, Result<Option<Scope>, Problem>> {
        Box::pin(async move {
            match self
                .context
                .host()
                .service::<EventsCapability>()
                .store()
                .existing(&self.scope)
                .await
                .map_err(problem)?
            {
                None if self.scope != EventStore::DEFAULT => {
                    Err(not_found(format!("scope {:?}", self.scope)))
                }
                scope => Ok(scope),
            }
        })
    }

    /// Returns the scope for a request about one `kind` of item, which an unused scope does not have.
    async fn containing(&self, kind: &str, name: &str) -> Result<Scope, Problem> {
        self.find().await?.ok_or_else(|| not_found(format!("{kind} {name:?}")))
    }

    /// Returns the query parameter `name`, unless it is empty.
    fn text(&self, name: &str) -> Option<&str> {
        self.params.get(name).filter(|text| !text.is_empty())
    }

    fn number(&self, name: &str) -> Result<Option<u64>, Problem> {
        self.params.number(name, &(0..=u64::MAX))
    }
}

async fn scopes(State(context): State<Context>) -> Result<Json<EventScopes>, Problem> {
    let store = context.host().service::<EventsCapability>().store();
    let mut names = store.scopes().await.map_err(problem)?;
    if let Err(at) = names.binary_search_by(|name| name.as_str().cmp(EventStore::DEFAULT)) {
        names.insert(at, EventStore::DEFAULT.to_owned());
    }
    let scopes = join_all(names.into_iter().map(|name| describe(store, name))).await;
    Ok(Json(build!(EventScopes { backend: store.backend().map(str::to_owned), scopes })))
}

async fn describe(store: &EventStore, name: String) -> EventScope {
    match head(store, &name).await {
        Ok(head) => build!(EventScope { name, head: Some(head) }),
        Err(error) => build!(EventScope { name, error: Some(error.to_string()) }),
    }
}

async fn head(store: &EventStore, name: &str) -> Result<u64, EventError> {
    match store.existing(name).await? {
        Some(scope) => Ok(scope.info().await?.head),
        None => Ok(0),
    }
}
