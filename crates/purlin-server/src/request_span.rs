//! The span of an HTTP request. It is the parent of the calls and Raft commands that the handler makes.

use axum::{extract::Request, response::Response};
use purlin_endpoint::Declaration;
use purlin_net::rpc::tracer;
use purlin_process::{current_trace, with_trace};
use tracing::{Instrument as _, Span, field::Empty};

use crate::{relay, routes::Route};

/// Counts an admitted request and runs its handler, in a span if the request is sampled. The span ends
/// with the response head.
pub(crate) async fn run(route: &Route, request: Request) -> Response {
    route.app.history.count_request();
    let Some(span) = open(route.endpoint, &request) else {
        return relay::forward(route, request).await;
    };
    Box::pin(run_in_span(span, route, request)).await
}

async fn run_in_span(span: Span, route: &Route, request: Request) -> Response {
    let handling = relay::forward(route, request).instrument(span.clone());
    let response = match tracer::context(&span) {
        Some(trace) => with_trace(trace, handling).await,
        None => handling.await,
    };
    span.record("http.response.status_code", i64::from(response.status().as_u16()));
    if response.status().is_server_error() {
        span.record("otel.status_code", "error");
    }
    response
}

/// The span names the route's template, because a path contains keys and other user data.
fn open(endpoint: &Declaration, request: &Request) -> Option<Span> {
    let template = endpoint.path;
    let sampled = tracer::sample(current_trace().as_ref(), &|| endpoint.traffic.starts_traces())?;
    let span = tracing::debug_span!(
        target: "purlin::span",
        "http_request",
        otel.name = format!("{} {template}", request.method()),
        otel.kind = "server",
        otel.status_code = Empty,
        http.request.method = request.method().as_str(),
        http.route = template,
        http.response.status_code = Empty,
        traceparent = sampled.parent.map(|parent| parent.to_string()),
    );
    (!span.is_disabled()).then_some(span)
}
