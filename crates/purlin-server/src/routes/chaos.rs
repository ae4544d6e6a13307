//! Routes for fault experiments.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::State,
    http::{StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};
use purlin::chaos::{Request, Status, not_allowed};

use crate::{
    app::App,
    input::{Params, read_body},
    problem::{Problem, ProblemDocument, ReadErrors},
};

/// Enough for the check of 256 steps.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Lists the members with their active chaos faults.
///
/// A member's `agent` is null unless it replied and both it and this node set `chaos.allow`.
#[utoipa::path(
    get, path = "/v1/chaos", tag = "cluster", operation_id = "chaos_status",
    responses((status = 200, description = "The members and their agents", body = Object), ReadErrors),
)]
pub(super) async fn status(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    match app.host.node().chaos() {
        Some(_) => forward(&app, Request::status()).await,
        None => Ok(respond(&Status::of(app.host.node().cluster()))),
    }
}

/// Heals all chaos faults and ends the running experiment. Safe to repeat.
#[utoipa::path(
    post, path = "/v1/chaos/heal", tag = "cluster", operation_id = "chaos_heal", security(("token" = [])),
    responses(
        (status = 200, description = "As `GET /v1/chaos`", body = Object),
        (status = 401, description = "The token is missing or wrong", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 409, description = "`chaos_not_allowed`", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn heal(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    forward(&app, Request::heal()).await
}

/// Relays a request of `purlin chaos run` to all members that allow experiments.
///
/// The body is internal to that command, and may change between releases.
#[utoipa::path(
    post, path = "/v1/chaos/relay", tag = "cluster", operation_id = "chaos_relay", security(("token" = [])),
    request_body = Object,
    responses(
        (status = 200, description = "As `GET /v1/chaos`", body = Object),
        (status = 401, description = "The token is missing or wrong", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 409, description = "`chaos_not_allowed`", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 413, description = "The body exceeds 1 MiB", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, description = "The request is invalid", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn relay(
    State(app): State<Arc<App>>,
    uri: Uri,
    body: Body,
) -> Result<Response, Problem> {
    let body = read_body("the request", body, REQUEST_BYTES_MAX, app.limits.body_within()).await?;
    Params::read(&uri, &[])?;
    let request = Request::from_json(&body).map_err(|error| {
        let detail =
            format!("invalid body: {error}; use `purlin chaos run` of this node's release");
        Problem::bad_input(
            "body",
            &String::from_utf8_lossy(&body),
            "a request of `purlin chaos run`",
            detail,
        )
    })?;
    forward(&app, request).await
}

async fn forward(app: &App, request: Request) -> Result<Response, Problem> {
    let node = app.host.node();
    let chaos = node.chaos().ok_or_else(|| {
        let detail = not_allowed(node.id().name.as_str());
        Problem::new(StatusCode::CONFLICT, "chaos_not_allowed", "Chaos is not allowed", detail)
    })?;
    Ok(respond(&chaos.relay(request).await))
}

fn respond(status: &Status) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], status.to_json()).into_response()
}
