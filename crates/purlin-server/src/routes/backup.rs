//! Routes to back up and restore the cluster's data.

use std::{convert::Infallible, sync::Arc};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use futures_util::StreamExt as _;
use purlin_core::{Advice, Outcome};
use purlin_route::{
    JsonObject, Params, Problem,
    input::{read_body, refuse_encoded},
};

use crate::{
    app::App,
    backup::{
        BATCH_BYTES_MAX, RestoreReport, RestoreRequest, decode_records, export::Snapshot, import,
    },
    endpoints,
    routes::Routes,
};

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<endpoints::TakeBackup, _>(backup)
        .serve::<endpoints::BeginRestore, _>(begin_restore)
        .serve::<endpoints::RestoreRecords, _>(restore_records)
}

async fn backup(State(app): State<Arc<App>>) -> Result<Response, Problem> {
    let chunks = Snapshot::take(&app.host).await?.into_stream(app.host.node().clone());
    tracing::info!("sending a backup");
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn begin_restore(
    State(app): State<Arc<App>>,

    body: JsonObject,
) -> Result<Json<RestoreReport>, Problem> {
    let request: RestoreRequest = body.read("{\"summary\": {...}, \"overwrite\": false}")?;
    import::begin(&app.host, &request).await?;
    tracing::info!(contents = %request.summary.counts, request.overwrite, "restoring a backup");
    Ok(Json(RestoreReport::default()))
}

async fn restore_records(
    State(app): State<Arc<App>>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<RestoreReport>, Problem> {
    let gap = params.number("sequence_gap", &(0..=u32::MAX))?;
    let replace = match params.get("replace") {
        None => import::Replace::None,
        Some("all") => import::Replace::All,
        Some("all_but_first") => import::Replace::AllButFirst,
        Some(other) => {
            let detail = format!("replace must be all or all_but_first, not {other:?}");
            return Err(Problem::bad_input("replace", other, "all or all_but_first", detail));
        }
    };
    refuse_encoded(&headers)?;
    let batch = read_body("the batch", body, BATCH_BYTES_MAX, app.context.body_within()).await?;
    let invalid = |detail| Problem::bad_input("body", "", "frames of a backup", detail);
    let records = decode_records(batch).map_err(|error| invalid(error.to_string()))?;
    if records.is_empty() {
        return Err(invalid("the body is empty".to_owned()));
    }
    let written = import::write(&app.host, records, gap.unwrap_or(0).into(), replace).await;
    written.map(Json).map_err(|problem| problem.with_outcome(Outcome::Unknown, &Advice::Retry))
}
