//! Routes to back up and restore the cluster's data.

use std::{convert::Infallible, sync::Arc};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, TryFutureExt as _};
use purlin::host::{BoxFuture, restoring::exempt};
use purlin_core::{Advice, Outcome};
use purlin_route::{
    JsonObject, Params, Problem,
    input::{read_body, refuse_encoded},
};

use crate::{
    app::App,
    backup::{
        BATCH_BYTES_MAX, RestoreReport, RestoreRequest, RestoreState, crdts::Replace,
        decode_records, export::Snapshot, import, state,
    },
    endpoints,
    routes::Routes,
};

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<endpoints::TakeBackup, _>(backup)
        .serve::<endpoints::BeginRestore, _>(begin_restore)
        .serve::<endpoints::RecordRestore, _>(record_restore)
        .serve::<endpoints::EndRestore, _>(end_restore)
        .serve::<endpoints::RestoreRecords, _>(restore_records)
}

async fn backup(State(app): State<Arc<App>>, params: Params) -> Result<Response, Problem> {
    let node = app.host.node();
    let (selection, may_be_partial) =
        (state::selection(node, &params)?, params.flag("partial")?.unwrap_or(false));
    let taken = Snapshot::take(&app.host, selection, may_be_partial, params.get("restore"));
    let chunks = exempt(Box::pin(taken)).await?.into_stream(node.clone());
    tracing::info!("sending a backup");
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn begin_restore(
    State(app): State<Arc<App>>,
    params: Params,
    body: JsonObject,
) -> Result<Json<RestoreReport>, Problem> {
    let request: RestoreRequest = body.read("{\"summary\": {...}, \"overwrite\": false}")?;
    let (selection, id) =
        (state::selection(app.host.node(), &params)?, params.get("id").filter(|it| !it.is_empty()));
    let pauses = params.flag("paused")?.unwrap_or(false);
    let begun = Box::pin(import::begin(&app.host, &request, selection, id, pauses));
    let report = exempt(begun).await?;
    tracing::info!(contents = %request.summary.counts, request.overwrite, "restoring a backup");
    Ok(Json(report))
}

async fn record_restore(
    State(app): State<Arc<App>>,
    body: JsonObject,
) -> Result<Json<RestoreState>, Problem> {
    let state: RestoreState = body.read("the state that /v1/restore has returned")?;
    Box::pin(state::update(app.host.node(), state.clone())).await.map(|()| Json(state))
}

async fn end_restore(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Json<RestoreState>, Problem> {
    let if_paused = params.flag("if_paused")?.unwrap_or(false);
    let node = app.host.node();
    let ended: BoxFuture<'_, _> = match (params.get("id"), if_paused) {
        (id, true) => Box::pin(state::resume(node, id)),
        (Some(id), false) => Box::pin(state::finish(node, id)),
        (None, false) => Box::pin(state::abandon(node)),
    };
    exempt(ended).await.map(Json)
}

async fn restore_records(
    State(app): State<Arc<App>>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<RestoreReport>, Problem> {
    let gap = params.number("sequence_gap", &(0..=u32::MAX))?;
    let replace = match params.get("replace") {
        None => Replace::None,
        Some("all") => Replace::All,
        Some("all_but_first") => Replace::AllButFirst,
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
    let written = async move {
        let _permit = match params.get("id") {
            Some(id) => Some(state::permit(app.host.node(), id).await?),
            None => None,
        };
        let written = import::write(&app.host, records, gap.unwrap_or(0).into(), replace)
            .map_err(|problem| problem.with_outcome(Outcome::Unknown, &Advice::Retry));
        exempt(Box::pin(written)).await.map(Json)
    };
    // The stores finish the writes of a request whose client has gone, so the permit must outlast the connection.
    tokio::spawn(written).await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(state::not_recorded("the node stops".to_owned())
            .with_outcome(Outcome::Unknown, &Advice::Retry)),
    })
}
