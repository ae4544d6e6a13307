//! Routes for the review of the cluster, and for its answers, drills and history.

use std::net::SocketAddr;

use axum::{
    Json,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin_api::review::{self as api, AnswerRequest, DrillRequest};
use purlin_handler::{Caller, ClusterHost, Context, JsonObject, Module, Problem, input::Path};
use purlin_review::{Check, Drill, OperatorAnswer};
use purlin_reviewer::{DrillKind, RecordError, Review, ReviewCapability};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Run, _>(review)
        .serve::<api::GetFacts, _>(facts)
        .serve::<api::ListChecks, _>(checks)
        .serve::<api::ListAnswers, _>(answers)
        .serve::<api::GetHistory, _>(history)
        .serve::<api::PutAnswer, _>(put_answer)
        .serve::<api::WithdrawAnswer, _>(withdraw_answer)
        .serve::<api::PutDrill, _>(put_drill)
}

/// Adds to the node's facts that it serves HTTP at `addr`, until `closing` is cancelled.
pub fn report_listener(node: &ClusterHost, addr: SocketAddr, closing: CancellationToken) {
    reviewer(node).add_source(move |facts| {
        let is_serving = !closing.is_cancelled();
        if is_serving && !addr.ip().to_canonical().is_loopback() {
            facts.is_http_exposed = Some(true);
        }
        is_serving
    });
}

async fn review(State(context): State<Context>) -> Result<Response, Problem> {
    Ok(json(reviewer(context.host()).report().await.to_json()))
}

async fn facts(State(context): State<Context>) -> Result<Response, Problem> {
    Ok(json(reviewer(context.host()).facts().await.to_json()))
}

async fn checks() -> Result<Response, Problem> {
    Ok(listing("checks", Check::all()))
}

async fn answers(State(context): State<Context>) -> Result<Response, Problem> {
    Ok(listing(
        "answers",
        &reviewer(context.host()).records().await.map_err(record_problem)?.answers,
    ))
}

async fn history(State(context): State<Context>) -> Result<Response, Problem> {
    Ok(listing(
        "history",
        &reviewer(context.host()).records().await.map_err(record_problem)?.history,
    ))
}

async fn put_answer(
    State(context): State<Context>,
    caller: Caller,
    Path(id): Path<String>,

    body: JsonObject,
) -> Result<Json<OperatorAnswer>, Problem> {
    const AUTHOR_BYTES_MAX: usize = 100;
    const FIELDS: &str = "yes, author, and optionally note and days";
    let AnswerRequest { yes, author, note, days, .. } = body.read(FIELDS)?;
    // An invalid name stays as it is, so that it is refused below.
    let is_valid = !author.trim().is_empty() && author.len() <= AUTHOR_BYTES_MAX;
    let mut author = if is_valid { caller.author(Some(author)) } else { author };
    while is_valid && author.len() > AUTHOR_BYTES_MAX {
        author.pop();
    }
    let answer =
        OperatorAnswer::new(find_check(&id)?.id, yes, &note, &author, context.wall(), days)
            .map_err(|error| Problem::bad_input("body", "", FIELDS, error.to_string()))?;
    reviewer(context.host()).answer(answer.clone()).await.map_err(record_problem)?;
    Ok(Json(answer))
}

async fn withdraw_answer(
    State(context): State<Context>,
    Path(id): Path<String>,
) -> Result<Response, Problem> {
    let check = find_check(&id)?;
    if !check.is_asked() {
        let detail = format!("{} is measured, so it has no answer", check.id);
        return Err(Problem::bad_input("id", &id, "an asked check", detail));
    }
    reviewer(context.host()).withdraw(check).await.map_err(record_problem)?;
    Ok(json(serde_json::json!({ "id": check.id }).to_string()))
}

async fn put_drill(
    State(context): State<Context>,
    Path(kind): Path<String>,

    body: JsonObject,
) -> Result<Json<Drill>, Problem> {
    const KINDS: &str = "chaos, backup or restore-test";
    let DrillRequest { passed, what, .. } = body.read("passed, and optionally what")?;
    let name = kind.to_ascii_lowercase().replace('_', "-");
    let Some(kind) = DrillKind::ALL.iter().find(|known| known.as_str() == name) else {
        return Err(Problem::bad_input("kind", &kind, KINDS, format!("kind must be {KINDS}")));
    };
    Ok(Json(reviewer(context.host()).record(*kind, passed, &what).await.map_err(record_problem)?))
}

fn reviewer(host: &ClusterHost) -> Review<'_> {
    host.service::<ReviewCapability>().on(host)
}

fn find_check(id: &str) -> Result<&'static Check, Problem> {
    Check::find(id).map_err(|error| {
        Problem::new(StatusCode::NOT_FOUND, "no_such_check", "Check not found", error.to_string())
            .with_field("id", id, "an id of /v1/review/checks")
    })
}

fn listing(field: &str, items: &[impl Serialize]) -> Response {
    let items = serde_json::to_string(items).expect("the items are plain data");
    json(format!("{{\"{field}\":{items}}}"))
}

fn json(body: String) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Converts an error to a problem document.
fn record_problem(error: RecordError) -> Problem {
    let (status, code) = match error {
        RecordError::NotPersisted(_) => (StatusCode::INTERNAL_SERVER_ERROR, "not_persisted"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "records_unavailable"),
    };
    Problem::new(status, code, "This node cannot store review records", error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}
