//! Builds the router from the declarations, and passes each request to its endpoint's handler.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{
    Router,
    extract::Request,
    http::{Method, StatusCode, Uri},
    response::{IntoResponse as _, Response},
    routing::{MethodFilter, on},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use purlin_core::Clock as _;
use purlin_endpoint::Declaration;
use purlin_route::{
    ErasedHandler, Problem, context::Admitted, input::Query, problem::no_such_route,
};

use crate::{access, app::App};

/// An endpoint of one server.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) app: Arc<App>,
    pub(crate) endpoint: &'static Declaration,
    pub(super) handler: ErasedHandler<Arc<App>>,
}

impl Route {
    /// Checks access, runs the handler and records metrics. The labels are the declared paths, so
    /// their cardinality does not grow with the topics or nodes that clients request.
    async fn serve(&self, request: Request) -> Response {
        let (started, method) = (self.app.clock.now(), method_label(request.method()));
        let response = access::serve(self, request).await.into_response();
        let response = crate::cut_off::advise(&self.app, response).await;
        let (elapsed, route) = (self.app.clock.now().saturating_since(started), self.endpoint.path);
        metrics::histogram!("purlin_server_request_seconds", "method" => method, "route" => route)
            .record(elapsed.as_secs_f64());
        let status = response.status().as_str().to_owned();
        metrics::counter!("purlin_server_requests_total", "method" => method, "route" => route, "status" => status).increment(1);
        response
    }

    /// Checks the query of an admitted request, and runs the handler on this node.
    pub(crate) fn call(&self, mut request: Request) -> BoxFuture<'static, Response> {
        let query = match Query::read(request.uri(), self.endpoint) {
            Ok(query) => query,
            Err(problem) => return std::future::ready(problem.into_response()).boxed(),
        };
        let (context, endpoint) = (self.app.context.as_ref().clone(), self.endpoint);
        request.extensions_mut().insert(Admitted { context, endpoint, query });
        (self.handler)(request, Arc::clone(&self.app))
    }

    /// Returns the fixed segments after a parameter that may contain slashes.
    fn ending(&self) -> &'static str {
        self.endpoint.rest().map_or("", |(_, ending)| ending)
    }

    /// Returns the path in axum's syntax, in which nothing may follow a wildcard.
    fn pattern(&self) -> String {
        match self.endpoint.rest().and_then(|_| self.endpoint.path.rsplit_once('{')) {
            Some((start, _)) => format!("{start}{{*rest}}"),
            None => self.endpoint.path.to_owned(),
        }
    }
}

fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}

/// The routes with one method and pattern. They differ in their endings, and the longest is first.
#[derive(Clone)]
struct Candidates(Arc<[Route]>);

impl axum::handler::Handler<(), ()> for Candidates {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, (): ()) -> Self::Future {
        let path = request.uri().path();
        let matches = |route: &Route| {
            route.endpoint.rest().is_none_or(|(name, ending)| {
                ending.is_empty() || route.endpoint.argument(name, path).is_some()
            })
        };
        let Some(index) = self.0.iter().position(matches) else {
            let paths: Vec<_> = self.0.iter().map(|route| route.endpoint.path).collect();
            let hint = format!("did you mean {}?", paths.join(" or "));
            return std::future::ready(no_such_route(path, &hint).into_response()).boxed();
        };
        Box::pin(async move { self.0[index].serve(request).await })
    }
}

/// Builds a router that adds the security headers.
///
/// # Panics
/// If two routes have the same operation id, or match the same requests.
pub(super) fn router(routes: &[Route]) -> Router {
    let (mut groups, mut ids) = (BTreeMap::<_, Vec<Route>>::new(), BTreeSet::new());
    for route in routes {
        let Declaration { id, method, path, .. } = route.endpoint;
        assert!(ids.insert(id), "two endpoints have the operation id {id}");
        let group = groups.entry((route.pattern(), *method)).or_default();
        let is_new = group.iter().all(|other| other.ending() != route.ending());
        assert!(is_new, "two endpoints serve {} {path}", method.as_str());
        group.push(route.clone());
    }
    let mut router = Router::new();
    for ((pattern, method), mut group) in groups {
        group.sort_by_key(|route| std::cmp::Reverse(route.ending().len()));
        let method: Method = method.as_str().parse().expect("a declared method is an HTTP method");
        let filter = MethodFilter::try_from(method).expect("axum routes every declared method");
        router = router.route(&pattern, on(filter, Candidates(group.into())));
    }
    router.fallback(unknown_path).method_not_allowed_fallback(method_not_allowed)
}

async fn unknown_path(uri: Uri) -> Problem {
    let hint = match uri.path().split('/').skip(1).any(str::is_empty) {
        true => "a name or key in it is empty, or it has an extra `/`",
        false => "/openapi.json lists them all",
    };
    no_such_route(uri.path(), hint)
}

async fn method_not_allowed(method: Method, uri: Uri) -> Problem {
    let detail = format!("{} does not support {method}; see the Allow header", uri.path());
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "Method not allowed", detail)
        .with_field("method", method.as_str(), "the methods of the allow header")
}
