//! Routes for inspecting this node's processes and configuration.

use std::sync::Arc;

use axum::{Json, extract::State, http::Uri};

use crate::{
    app::App,
    input::Params,
    problem::{Problem, ProblemDocument},
    processes::{ProcessQuery, ROWS_MAX},
    shapes::{ConfigReport, ProcessesReport},
};

/// Lists this node's processes, oldest first. With `everywhere`, also lists those of every member.
#[utoipa::path(
    get, path = "/v1/processes", tag = "inspect", security((), ("token" = [])),
    params(
        ("search" = Option<String>, Query, description = "Only processes whose name, kind or pid contains this text, ignoring case"),
        ("limit" = Option<usize>, Query, description = "Maximum results per node, 1 to 10,000; default 10,000"),
        ("everywhere" = Option<bool>, Query, description = "`true`: also query every member, with a timeout of 2 s"),
        ("summaries" = Option<bool>, Query, description = "`true`: request a state summary from the first 256 processes, with a timeout of 250 ms"),
    ),
    responses(
        (status = 200, body = ProcessesReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn processes(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<ProcessesReport>, Problem> {
    let params = Params::read(&uri, &["search", "limit", "everywhere", "summaries"])?;
    let query = ProcessQuery {
        search: params.get("search").unwrap_or_default().to_owned(),
        limit: params.number("limit", &(1..=ROWS_MAX))?.unwrap_or(ROWS_MAX),
        summaries: params.flag("summaries")?.unwrap_or(false),
    };
    let everywhere = params.flag("everywhere")?.unwrap_or(false);
    Ok(Json(app.host.processes(&query, everywhere).await))
}

/// Lists this node's configuration keys, each with its value and source. Secrets are stored in
/// files, and only the file names are shown.
#[utoipa::path(
    get, path = "/v1/config", tag = "inspect", security((), ("token" = [])),
    responses(
        (status = 200, body = ConfigReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn config(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<ConfigReport>, Problem> {
    Params::read(&uri, &[])?;
    Ok(Json(app.host.config()))
}
