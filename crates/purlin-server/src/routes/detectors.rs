//! The route for the detectors' verdicts and measurements.

use std::sync::Arc;

use axum::{Json, extract::State};
use purlin_health::Report;

use crate::{app::App, endpoints, routes::Routes};

pub(super) fn routes() -> Routes {
    Routes::new().serve::<endpoints::GetDetectors, _>(detectors)
}

async fn detectors(State(app): State<Arc<App>>) -> Json<Report> {
    Json(app.host.node().health().report().await)
}
