//! Routes to back up and restore the cluster's data.

use std::{convert::Infallible, sync::Arc};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, Uri, header},
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use purlin_core::{Advice, Outcome};

use crate::{
    app::App,
    backup::{
        BATCH_BYTES_MAX, RestoreReport, RestoreRequest, decode_records, export::Snapshot, import,
    },
    input::{Params, read_body, refuse_encoded},
    json::JsonObject,
    problem::{Problem, ProblemDocument},
    shapes::Binary,
};

/// Streams a backup: keys and sequences at one revision, CRDTs, flags and programs.
///
/// The body is a series of frames, each a little-endian 32-bit length and that many bytes. The
/// first frame is a `BackupSummary` in JSON. The others are records for `/v1/restore/records`.
#[utoipa::path(
    get, path = "/v1/backup", tag = "backup", security(("token" = [])),
    responses(
        (status = 200, body = Binary, content_type = "application/octet-stream"),
        (status = 401, description = "The token is missing or wrong", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 409, description = "`partial_node`: this node stores only part of the data", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "The group `main` has no majority", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn backup(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    let chunks = Snapshot::take(&app.host).await?.into_chunks();
    tracing::info!("sending a backup");
    let body = Body::from_stream(stream::iter(chunks.map(Ok::<_, Infallible>)));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

/// Begins a restore. Checks that the cluster can take the backup, then raises the revision and the
/// fencing tokens above those of the original cluster. Safe to repeat.
#[utoipa::path(
    post, path = "/v1/restore", tag = "backup", security(("token" = [])),
    request_body = RestoreRequest,
    responses(
        (status = 200, description = "This node is ready for the records", body = RestoreReport),
        (status = 401, description = "The token is missing or wrong", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 409, description = "`not_empty`, `partial_node`, `raft_off` or `no_program_host`", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, description = "The request is invalid", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "The group `main` has no majority, or has a member of an older release", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 504, description = "The outcome is unknown", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn begin_restore(
    State(app): State<Arc<App>>,
    uri: Uri,
    body: JsonObject,
) -> Result<Json<RestoreReport>, Problem> {
    Params::read(&uri, &[])?;
    let request: RestoreRequest = body.read("{\"summary\": {...}, \"overwrite\": false}")?;
    import::begin(&app.host, &request).await?;
    tracing::info!(contents = %request.summary.counts, request.overwrite, "restoring a backup");
    Ok(Json(RestoreReport::default()))
}

/// Writes a batch of backup records, replacing values of the same name. Call `/v1/restore` first.
/// Safe to repeat on the same node.
#[utoipa::path(
    post, path = "/v1/restore/records", tag = "backup", security(("token" = [])),
    params(
        ("sequence_gap" = Option<u32>, Query, description = "How many numbers each sequence skips; default 0"),
        ("replace" = Option<String>, Query, description = "`all`: each set and map of the batch loses the entries that the batch does not have. `all_but_first`: the same, for a batch that begins in the middle of a set or map. Default: entries are only added"),
    ),
    request_body(content = Binary, description = "Whole frames of a backup, without the first", content_type = "application/octet-stream"),
    responses(
        (status = 200, body = RestoreReport),
        (status = 401, description = "The token is missing or wrong", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 413, description = "The batch exceeds 1 GiB", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, description = "A record is invalid", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 500, description = "The records are not known to be on disk", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "The cluster cannot write now; some records may have been written", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 507, description = "A storage limit was reached; some records may have been written", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn restore_records(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<RestoreReport>, Problem> {
    let params = Params::read(&uri, &["sequence_gap", "replace"])?;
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
    let batch = read_body("the batch", body, BATCH_BYTES_MAX, app.limits.body_within()).await?;
    let invalid = |detail| Problem::bad_input("body", "", "frames of a backup", detail);
    let records = decode_records(batch).map_err(|error| invalid(error.to_string()))?;
    if records.is_empty() {
        return Err(invalid("the body is empty".to_owned()));
    }
    let written = import::write(&app.host, records, gap.unwrap_or(0).into(), replace).await;
    written.map(Json).map_err(|problem| problem.with_outcome(Outcome::Unknown, &Advice::Retry))
}
