//! Routes that apply only to workflows. The routes for jobs start, list and cancel them.

use axum::{
    Json,
    body::Body,
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use purlin_api::workflows::{self as api, WorkflowId};
use purlin_handler::{
    Context, Module, Params, Problem, build,
    input::{Path, read_body},
};
use purlin_work::{
    WorkCapability,
    engine::{self, Command, Query, QueryResult, Reply},
    workflow::{Rehearsal, Resolution, rehearse},
};
use serde_json::value::RawValue;

use super::{
    WriteBody, decode, invalid, locate, not_found, service_if_used, unexpected, work_problem,
};
use crate::fields::{Fields, Parsed, suggestion};

/// The size of an uploaded export: about 50,000 workflows with three small steps.
const EXPORT_BYTES_MAX: usize = 64 << 20;
/// The export of a cluster that has never used jobs.
const EMPTY_EXPORT: &str = "{\"purlin_workflows\":1,\"count\":0}\n";

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Signal, _>(signal)
        .serve::<api::Query, _>(query)
        .serve::<api::Fork, _>(fork)
        .serve::<api::Resolve, _>(resolve)
        .serve::<api::Export, _>(export)
        .serve::<api::Check, _>(check)
        .serve::<api::CheckExport, _>(check_export)
}

async fn signal(
    State(context): State<Context>,
    Path((workflow, name)): Path<(String, String)>,

    body: WriteBody,
) -> Result<Json<WorkflowId>, Problem> {
    let payload: &RawValue = serde_json::from_str(body.text_or("null")).map_err(|error| {
        invalid(format!("the payload is not JSON: {error}; put text in double quotes"))
    })?;
    let (work, id) = locate(&context, &workflow).await?;
    let (request, payload) = (body.request_key(work), payload.get().into());
    work.submit(Command::Signal { request, to: id.into(), name, payload })
        .await
        .map_err(work_problem)?;
    Ok(Json(build!(WorkflowId { id })))
}

async fn query(
    State(context): State<Context>,
    Path((workflow, name)): Path<(String, String)>,
) -> Result<Json<engine::Json>, Problem> {
    let (work, id) = locate(&context, &workflow).await?;
    Ok(Json(work.query_workflow(id, &name).await.map_err(work_problem)?))
}

async fn fork(
    State(context): State<Context>,
    Path(workflow): Path<String>,

    body: WriteBody,
) -> Result<Json<WorkflowId>, Problem> {
    let fields = Fields::parse(body.text_or("{}"), "from");
    let from = fields.and_then(|fields| fields.text("from")).map_err(invalid)?;
    let (work, id) = locate(&context, &workflow).await?;
    match work
        .submit(Command::Fork { request: body.request_key(work), id, from })
        .await
        .map_err(work_problem)?
    {
        Reply::Enqueued(jobs) if jobs.len() == 1 => Ok(Json(build!(WorkflowId { id: jobs[0].id }))),
        _ => unexpected(),
    }
}

async fn resolve(
    State(context): State<Context>,
    Path(workflow): Path<String>,

    body: WriteBody,
) -> Result<Json<WorkflowId>, Problem> {
    let resolution = resolution(&body.text).map_err(invalid)?;
    let (work, id) = locate(&context, &workflow).await?;
    work.resolve_workflow(id, resolution).await.map_err(work_problem)?;
    Ok(Json(build!(WorkflowId { id })))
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

async fn export(State(context): State<Context>, params: Params) -> Result<Response, Problem> {
    let kind = known_kind(&context, &params).await?;
    let lines = match service_if_used(&context).await? {
        Some(work) => work.export_workflows(kind.as_deref()).await.map_err(work_problem)?,
        None => EMPTY_EXPORT.to_owned(),
    };
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], lines).into_response())
}

async fn check(State(context): State<Context>, params: Params) -> Result<Json<Rehearsal>, Problem> {
    let kind = known_kind(&context, &params).await?;
    let Some(work) = service_if_used(&context).await? else {
        return Ok(Json(Rehearsal::default()));
    };
    Ok(Json(work.check_workflows(kind.as_deref()).await.map_err(work_problem)?))
}

async fn check_export(
    State(context): State<Context>,
    body: Body,
) -> Result<Json<Rehearsal>, Problem> {
    let within = context.body_within();
    let lines = decode(&read_body("the export", body, EXPORT_BYTES_MAX, within).await?)?;
    Ok(Json(match context.host().service::<WorkCapability>().if_started() {
        Some(work) => work.check_exported(&lines).await.map_err(work_problem)?,
        None => rehearse(&[], &lines).await.map_err(work_problem)?,
    }))
}

/// Reads the parameter `kind`. A misspelled kind is refused, because its check would always pass.
async fn known_kind(context: &Context, params: &Params) -> Result<Option<String>, Problem> {
    let Some(kind) = params.get("kind") else { return Ok(None) };
    let QueryResult::Kinds(kinds) = super::query(context, Query::Kinds).await? else {
        return unexpected();
    };
    let names: Vec<&str> = kinds.iter().map(|kind| &*kind.name).collect();
    if !names.contains(&kind) {
        return Err(not_found(format!("unknown kind {kind:?}{}", suggestion(kind, &names))));
    }
    Ok(Some(kind.to_owned()))
}
