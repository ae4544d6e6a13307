//! The route for the detectors' verdicts and measurements.

use std::sync::Arc;

use axum::{Json, extract::State};
use purlin_health::Report;

use crate::{app::App, problem::ProblemDocument};

/// Lists the detectors' verdicts, and the reachability, round trip and clock offset of all pairs of
/// members. Queries every member, with a timeout of one second.
#[utoipa::path(
    get, path = "/v1/detectors", tag = "cluster", security((), ("token" = [])),
    responses(
        (status = 200, body = Report),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn detectors(State(app): State<Arc<App>>) -> Json<Report> {
    Json(app.host.node().health().report().await)
}
