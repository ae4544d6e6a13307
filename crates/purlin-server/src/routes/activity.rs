//! The route behind `purlin top` and the console's charts.

use std::sync::Arc;

use axum::{Json, extract::State, http::Uri};

use crate::{
    activity::{self, WINDOW_S_MAX},
    app::App,
    input::Params,
    problem::{Problem, ProblemDocument},
    shapes::ActivityReport,
};

/// Reports the resource usage and traffic of every member, now and over time. Queries every member,
/// with a timeout of one second.
///
/// Each node takes a sample every 10 seconds and keeps six hours in memory. A long window is thinned to
/// about 120 samples per node.
#[utoipa::path(
    get, path = "/v1/activity", tag = "cluster", security((), ("token" = [])),
    params(("window_s" = Option<u32>, Query, description = "Seconds of history, 0 to 21,600; default 0, which gives only the current sample")),
    responses(
        (status = 200, body = ActivityReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn activity(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<ActivityReport>, Problem> {
    let params = Params::read(&uri, &["window_s"])?;
    let window_s = params.number("window_s", &(0..=WINDOW_S_MAX))?.unwrap_or(0);
    Ok(Json(activity::everywhere(&app, window_s).await))
}
