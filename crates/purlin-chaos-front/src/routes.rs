//! Routes for fault experiments.

use axum::{
    body::Body,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin_api::chaos as api;
use purlin_chaos::{ChaosCapability, Request, Status, not_allowed};
use purlin_handler::{Context, Module, Problem, input::read_body};

/// Enough for the check of 256 steps.
const REQUEST_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetStatus, _>(status)
        .serve::<api::Heal, _>(heal)
        .serve::<api::Relay, _>(relay)
}

async fn status(State(context): State<Context>) -> Result<Response, Problem> {
    match context.host().service::<ChaosCapability>().agent.as_ref() {
        Some(_) => forward(&context, Request::status()).await,
        None => Ok(respond(&Status::of(context.host().cluster()))),
    }
}

async fn heal(State(context): State<Context>) -> Result<Response, Problem> {
    forward(&context, Request::heal()).await
}

async fn relay(State(context): State<Context>, body: Body) -> Result<Response, Problem> {
    let body = read_body("the request", body, REQUEST_BYTES_MAX, context.body_within()).await?;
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
    forward(&context, request).await
}

async fn forward(context: &Context, request: Request) -> Result<Response, Problem> {
    let node = context.host();
    let chaos = node.service::<ChaosCapability>().agent.as_ref().ok_or_else(|| {
        let detail = not_allowed(node.id().name.as_str());
        Problem::new(StatusCode::CONFLICT, "chaos_not_allowed", "Chaos is not allowed", detail)
    })?;
    Ok(respond(&chaos.relay(request).await))
}

fn respond(status: &Status) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], status.to_json()).into_response()
}
