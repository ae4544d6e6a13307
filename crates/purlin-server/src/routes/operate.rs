//! Routes for operators: health checks, metrics, the API description and the console's files.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin_api::operate as api;
use purlin_core::{Advice, Outcome};
use purlin_route::{Problem, input::Path};

use super::Description;
use crate::{app::App, routes::Routes, shapes::HealthReport};

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::CheckLive, _>(live)
        .serve::<api::CheckReady, _>(ready)
        .serve::<api::GetMetrics, _>(metrics)
        .serve::<api::GetOpenApi, _>(openapi)
        .serve::<api::GetConsole, _>(console)
        .serve::<api::GetConsoleFile, _>(asset)
}

async fn live() -> Json<HealthReport> {
    Json(HealthReport { status: "live".to_owned() })
}

async fn ready(State(app): State<Arc<App>>) -> Result<Json<HealthReport>, Problem> {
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

async fn metrics(State(app): State<Arc<App>>) -> Result<Response, Problem> {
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

async fn openapi(State(app): State<Arc<App>>) -> Json<Option<serde_json::Value>> {
    Json(app.description.get().map(Description::to_json))
}

async fn console(State(app): State<Arc<App>>) -> Response {
    app.console().page("./")
}

async fn asset(
    State(app): State<Arc<App>>,
    Path(file): Path<String>,
    headers: HeaderMap,
) -> Response {
    app.console().asset(&file, &headers)
}
