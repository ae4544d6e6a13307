//! Routes that apply only to workflows. The routes for jobs start, list and cancel them.

use std::sync::Arc;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{Uri, header},
    response::{IntoResponse as _, Response},
};
use purlin::work::{
    engine::{self, Command, Query, QueryResult, Reply},
    workflow::{Rehearsal, Resolution, rehearse},
};
use serde::Serialize;
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::{
    app::App,
    input::{Params, Path, read_body},
    problem::{JobWriteErrors, Problem, ReadErrors},
    work::{
        self, WriteBody, decode,
        fields::{Fields, Parsed, suggestion},
        invalid, locate, not_found, service_if_used, unexpected,
    },
};

/// The size of an uploaded export: about 50,000 workflows with three small steps.
const EXPORT_BYTES_MAX: usize = 64 << 20;
/// The export of a cluster that has never used jobs.
const EMPTY_EXPORT: &str = "{\"purlin_workflows\":1,\"count\":0}\n";

/// The workflow that a request changed or created.
#[derive(Serialize, ToSchema)]
pub(super) struct WorkflowId {
    id: u64,
}

/// Sends a signal. It is stored until the workflow waits for it.
#[utoipa::path(
    post, path = "/v1/workflows/{id}/signals/{name}", tag = "workflows", operation_id = "workflows_signal", security(("token" = [])),
    params(
        ("id" = String, Path, description = "The id, or `KIND:KEY`"), ("name" = String, Path),
        ("Idempotency-Key" = Option<String>, Header, description = "As for `POST /v1/jobs`"),
    ),
    request_body(content = Option<engine::Json>, description = "The payload: any JSON value of at most 256 KiB; default `null`"),
    responses((status = 200, body = WorkflowId), JobWriteErrors),
)]
pub(super) async fn signal(
    State(app): State<Arc<App>>,
    Path((workflow, name)): Path<(String, String)>,
    uri: Uri,
    body: WriteBody,
) -> Result<Json<WorkflowId>, Problem> {
    Params::read(&uri, &[])?;
    let payload: &RawValue = serde_json::from_str(body.text_or("null")).map_err(|error| {
        invalid(format!("the payload is not JSON: {error}; put text in double quotes"))
    })?;
    let (work, id) = locate(&app, &workflow).await?;
    let (request, payload) = (body.request_key(work), payload.get().into());
    work.submit(Command::Signal { request, to: id.into(), name, payload }).await?;
    Ok(Json(WorkflowId { id }))
}

/// Returns the value that a workflow exposes under a name, or the result of the step of that name.
#[utoipa::path(
    get, path = "/v1/workflows/{id}/queries/{name}", tag = "workflows", operation_id = "workflows_query", security((), ("token" = [])),
    params(("id" = String, Path, description = "The id, or `KIND:KEY`"), ("name" = String, Path)),
    responses((status = 200, body = engine::Json), ReadErrors),
)]
pub(super) async fn query(
    State(app): State<Arc<App>>,
    Path((workflow, name)): Path<(String, String)>,
    uri: Uri,
) -> Result<Json<engine::Json>, Problem> {
    Params::read(&uri, &[])?;
    let (work, id) = locate(&app, &workflow).await?;
    Ok(Json(work.query_workflow(id, &name).await?))
}

/// Starts a copy of a workflow that keeps the results of its earlier steps.
#[utoipa::path(
    post, path = "/v1/workflows/{id}/fork", tag = "workflows", operation_id = "workflows_fork", security(("token" = [])),
    params(
        ("id" = String, Path, description = "The id, or `KIND:KEY`"),
        ("Idempotency-Key" = Option<String>, Header, description = "As for `POST /v1/jobs`"),
    ),
    request_body(content = Option<Object>, description = "`from`: the first step to run again, as `name`, `name#2` or `name:key`; default: the first failed or compensated step"),
    responses((status = 200, body = WorkflowId), JobWriteErrors),
)]
pub(super) async fn fork(
    State(app): State<Arc<App>>,
    Path(workflow): Path<String>,
    uri: Uri,
    body: WriteBody,
) -> Result<Json<WorkflowId>, Problem> {
    Params::read(&uri, &[])?;
    let fields = Fields::parse(body.text_or("{}"), "from");
    let from = fields.and_then(|fields| fields.text("from")).map_err(invalid)?;
    let (work, id) = locate(&app, &workflow).await?;
    match work.submit(Command::Fork { request: body.request_key(work), id, from }).await? {
        Reply::Enqueued(jobs) if jobs.len() == 1 => Ok(Json(WorkflowId { id: jobs[0].id })),
        _ => unexpected(),
    }
}

/// Records an operator's decision for a parked workflow, and resumes it.
///
/// To try the blocked step again instead, use `/v1/jobs/retry`. This route takes no
/// `Idempotency-Key`: after an unknown outcome, read the workflow before you repeat the request.
#[utoipa::path(
    post, path = "/v1/workflows/{id}/resolve", tag = "workflows", operation_id = "workflows_resolve", security(("token" = [])),
    params(("id" = String, Path, description = "The id, or `KIND:KEY`")),
    request_body(content = Object, description = "`action`: `done` (the blocked step or compensation was done manually, with an optional `result`), `failed` (the step had no effect), `abandon` (discard without further compensation) or `unpin` (let any release continue it)"),
    responses((status = 200, body = WorkflowId), JobWriteErrors),
)]
pub(super) async fn resolve(
    State(app): State<Arc<App>>,
    Path(workflow): Path<String>,
    uri: Uri,
    body: WriteBody,
) -> Result<Json<WorkflowId>, Problem> {
    Params::read(&uri, &[])?;
    let resolution = resolution(&body.text).map_err(invalid)?;
    let (work, id) = locate(&app, &workflow).await?;
    work.resolve_workflow(id, resolution).await?;
    Ok(Json(WorkflowId { id }))
}

fn resolution(json: &str) -> Parsed<Resolution> {
    let fields = Fields::parse(json, "action result")?;
    match (fields.text("action")?.as_deref(), fields.json("result")) {
        (Some("done"), result) => Ok(Resolution::Done(result.unwrap_or_default())),
        (Some("failed"), None) => Ok(Resolution::Failed),
        (Some("abandon"), None) => Ok(Resolution::Abandon),
        (Some("unpin"), None) => Ok(Resolution::Unpin),
        _ => Err("action must be done, failed, abandon or unpin, and only done takes a result"
            .to_owned()),
    }
}

/// Exports the unfinished workflows with their journals: a header, then one `JobDetail` per line.
#[utoipa::path(
    get, path = "/v1/workflows/export", tag = "workflows", operation_id = "workflows_export", security((), ("token" = [])),
    params(("kind" = Option<String>, Query)),
    responses((status = 200, content_type = "application/x-ndjson", body = String), ReadErrors),
)]
pub(super) async fn export(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    let kind = known_kind(&app, &uri).await?;
    let lines = match service_if_used(&app).await {
        Some(work) => work.export_workflows(kind.as_deref()).await?,
        None => EMPTY_EXPORT.to_owned(),
    };
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], lines).into_response())
}

/// Rehearses the unfinished workflows against this node's code. No step runs.
///
/// `stopped` lists the workflows that the code cannot continue, and `changed` those whose steps
/// differ. Each has `id`, `kind`, `reason`, and the step lists `stored` and `rehearsed`. `unchecked`
/// counts the workflows for which this node lacks the code or the encryption key, and `pinned` those
/// that are left to another release.
#[utoipa::path(
    get, path = "/v1/workflows/check", tag = "workflows", operation_id = "workflows_check", security((), ("token" = [])),
    params(("kind" = Option<String>, Query)),
    responses((status = 200, body = Object), ReadErrors),
)]
pub(super) async fn check(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<Rehearsal>, Problem> {
    let kind = known_kind(&app, &uri).await?;
    let Some(work) = service_if_used(&app).await else { return Ok(Json(Rehearsal::default())) };
    Ok(Json(work.check_workflows(kind.as_deref()).await?))
}

/// Rehearses exported workflows against this node's code. No step runs.
#[utoipa::path(
    post, path = "/v1/workflows/check", tag = "workflows", operation_id = "workflows_check_export", security(("token" = [])),
    request_body(content = String, content_type = "application/x-ndjson", description = "An export of at most 64 MiB"),
    responses((status = 200, description = "As `GET /v1/workflows/check`", body = Object), JobWriteErrors),
)]
pub(super) async fn check_export(
    State(app): State<Arc<App>>,
    uri: Uri,
    body: Body,
) -> Result<Json<Rehearsal>, Problem> {
    Params::read(&uri, &[])?;
    let within = app.limits.body_within();
    let lines = decode(&read_body("the export", body, EXPORT_BYTES_MAX, within).await?)?;
    Ok(Json(match app.host.node().jobs_if_started() {
        Some(work) => work.check_exported(&lines).await?,
        None => rehearse(&[], &lines).await?,
    }))
}

/// Reads the parameter `kind`. A misspelled kind is refused, because its check would always pass.
async fn known_kind(app: &App, uri: &Uri) -> Result<Option<String>, Problem> {
    let params = Params::read(uri, &["kind"])?;
    let Some(kind) = params.get("kind") else { return Ok(None) };
    let QueryResult::Kinds(kinds) = work::query(app, Query::Kinds).await? else {
        return unexpected();
    };
    let names: Vec<&str> = kinds.iter().map(|kind| &*kind.name).collect();
    if !names.contains(&kind) {
        return Err(not_found(format!("unknown kind {kind:?}{}", suggestion(kind, &names))));
    }
    Ok(Some(kind.to_owned()))
}
