//! Routes for operators: health checks, metrics, the API description and the console's files.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin_core::{Advice, Outcome};
use utoipa::OpenApi as _;

use super::Description;
use crate::{
    app::App,
    console,
    input::Path,
    problem::{Problem, ProblemDocument},
    shapes::HealthReport,
};

/// Checks liveness. Restart the process if it does not respond.
///
/// The check does not depend on the cluster: a partitioned node is still live.
#[utoipa::path(get, path = "/v1/health/live", tag = "operate", operation_id = "operate_live", responses((status = 200, body = HealthReport)))]
pub(super) async fn live() -> Json<HealthReport> {
    Json(HealthReport { status: "live".to_owned() })
}

/// Checks readiness for new work. Responds with 503 if the node is draining, has left or is
/// stopping, if no majority acknowledges a leader within 1.5 s, if the disk is full, or if one of
/// its Raft groups has stopped locally or is far behind.
#[utoipa::path(
    get, path = "/v1/health/ready", tag = "operate",
    responses((status = 200, body = HealthReport), (status = 503, body = ProblemDocument, content_type = "application/problem+json")),
)]
pub(super) async fn ready(State(app): State<Arc<App>>) -> Result<Json<HealthReport>, Problem> {
    let state = if app.closing.is_cancelled() { "stopping" } else { app.host.state() };
    let reasons = if state == "running" { app.host.unready_reasons().await } else { Vec::new() };
    if state == "running" && reasons.is_empty() {
        return Ok(Json(HealthReport { status: "ready".to_owned() }));
    }
    let title = "This node is not ready";
    Err(Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "not_ready",
        title,
        match state {
            "running" => reasons.join("; "),
            _ => format!("the node is {state}"),
        },
    )
    .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None)))
}

/// Returns all metrics of the process in the Prometheus text format.
#[utoipa::path(
    get, path = "/metrics", tag = "operate", security((), ("token" = [])),
    responses(
        (status = 200, body = String, content_type = "text/plain"),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 501, description = "The program exports its metrics elsewhere", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn metrics(State(app): State<Arc<App>>) -> Result<Response, Problem> {
    let recorder = app.recorder.map_err(|error| {
        Problem::new(
            StatusCode::NOT_IMPLEMENTED,
            "metrics_elsewhere",
            "Metrics are not served here",
            error.to_string(),
        )
    })?;
    let text = crate::telemetry::scrape(&app.host, &app.resource_usage(), recorder).await;
    let mut response = text.into_response();
    let media = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, media);
    Ok(response)
}

/// Returns this OpenAPI description.
#[utoipa::path(
    get, path = "/openapi.json", tag = "operate", security((), ("token" = [])),
    responses(
        (status = 200, description = "An OpenAPI 3.1 document", content_type = "application/json"),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn openapi() -> Json<utoipa::openapi::OpenApi> {
    Json(Description::openapi())
}

/// Returns the web console's page.
#[utoipa::path(get, path = "/", tag = "console", responses((status = 200, content_type = "text/html", body = String)))]
pub(super) async fn console() -> Response {
    console::page()
}

/// Returns a static file of the web console.
#[utoipa::path(
    get, path = "/console/{file}", tag = "console", params(("file" = String, Path, description = "File name")),
    responses(
        (status = 200, description = "A style sheet, module or image"),
        (status = 304, description = "The browser's copy is current"),
        (status = 404, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn asset(Path(file): Path<String>, headers: HeaderMap) -> Response {
    console::asset(&file, &headers)
}
