//! Routes for inspecting this node's processes and configuration.

use std::sync::Arc;

use axum::{Json, extract::State};
use purlin_api::inspect as api;
use purlin_route::{Params, Problem};

use crate::{
    app::App,
    processes::{ProcessQuery, ROWS_MAX},
    routes::Routes,
    shapes::{ConfigReport, ProcessesReport},
};

pub(super) fn routes() -> Routes {
    Routes::new().serve::<api::ListProcesses, _>(processes).serve::<api::GetConfig, _>(config)
}

async fn processes(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Json<ProcessesReport>, Problem> {
    let query = ProcessQuery {
        search: params.get("search").unwrap_or_default().to_owned(),
        limit: params.number("limit", &(1..=ROWS_MAX))?.unwrap_or(ROWS_MAX),
        summaries: params.flag("summaries")?.unwrap_or(false),
    };
    let everywhere = params.flag("everywhere")?.unwrap_or(false);
    Ok(Json(app.host.processes(&query, everywhere).await))
}

async fn config(State(app): State<Arc<App>>) -> Result<Json<ConfigReport>, Problem> {
    Ok(Json(app.host.config()))
}
