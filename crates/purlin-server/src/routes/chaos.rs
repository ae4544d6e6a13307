//! Routes for fault experiments.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin::chaos::{Request, Status, not_allowed};
use purlin_api::chaos as api;

use crate::{app::App, input::read_body, problem::Problem, routes::Routes};

/// Enough for the check of 256 steps.
const REQUEST_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::GetStatus, _>(status)
        .serve::<api::Heal, _>(heal)
        .serve::<api::Relay, _>(relay)
}

async fn status(State(app): State<Arc<App>>) -> Result<Response, Problem> {
    match app.host.node().chaos() {
        Some(_) => forward(&app, Request::status()).await,
        None => Ok(respond(&Status::of(app.host.node().cluster()))),
    }
}

async fn heal(State(app): State<Arc<App>>) -> Result<Response, Problem> {
    forward(&app, Request::heal()).await
}

async fn relay(State(app): State<Arc<App>>, body: Body) -> Result<Response, Problem> {
    let body = read_body("the request", body, REQUEST_BYTES_MAX, app.limits.body_within()).await?;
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
