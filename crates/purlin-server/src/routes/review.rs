//! Routes for the review of the cluster, and for its answers, drills and history.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Extension, Json,
    extract::State,
    http::{StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};
use purlin::{
    DrillKind, Node, RecordError,
    review::{Check, Drill, OperatorAnswer},
};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use utoipa::ToSchema;

use crate::{
    access::Identity,
    app::App,
    input::{Params, Path},
    json::JsonObject,
    problem::{Problem, ReadErrors, ReviewWriteErrors},
};

/// An answer to a check that cannot be measured.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AnswerRequest {
    /// Whether the answer is yes, which passes the check.
    yes: bool,
    /// The name of the author, 1 to 100 bytes. The name of an issued token or OIDC subject is put before it.
    author: String,
    /// The reason or evidence, at most 1,000 bytes.
    #[serde(default)]
    note: String,
    /// Days until the answer expires, 1 to 730; default 180.
    days: Option<u32>,
}

/// The result of a drill that has just ended.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DrillRequest {
    /// Whether the drill succeeded.
    passed: bool,
    /// A description, which is shortened to one line.
    #[serde(default)]
    what: String,
}

/// Adds to the node's facts that it serves HTTP at `addr`, until `closing` is cancelled.
pub(crate) fn report_listener(node: &Node, addr: SocketAddr, closing: CancellationToken) {
    node.review().add_source(move |facts| {
        let is_serving = !closing.is_cancelled();
        if is_serving && !addr.ip().to_canonical().is_loopback() {
            facts.is_http_exposed = Some(true);
        }
        is_serving
    });
}

/// Reviews the cluster: collects facts from all members and evaluates every check.
///
/// Needs no majority. Concurrent requests share one collection. Times are Unix milliseconds.
#[utoipa::path(
    get, path = "/v1/review", tag = "review", security((), ("token" = [])),
    responses(
        (status = 200, body = Object, description = "`findings`, worst first, each with `id`, `question`, `outcome` (pass, issues, fail or skipped), `severity`, `evidence`, `since`, `impact` and `fix`; `unanswered` members, each with `node` and `reason`; `changes` since `compared_with`; `topology`"),
        ReadErrors,
    ),
)]
pub(super) async fn review(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    Ok(json(app.host.node().review().report().await.to_json()))
}

/// Collects the facts that a review evaluates. They contain no secrets.
#[utoipa::path(
    get, path = "/v1/review/facts", tag = "review", security((), ("token" = [])),
    responses(
        (status = 200, body = Object, description = "`members`, each with `name`, `zone`, `region` and `reply` (facts, down, failed, invalid or unsupported); the stored `records`"),
        ReadErrors,
    ),
)]
pub(super) async fn facts(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    Ok(json(app.host.node().review().facts().await.to_json()))
}

/// Lists the catalogue of checks.
#[utoipa::path(
    get, path = "/v1/review/checks", tag = "review", security((), ("token" = [])),
    responses(
        (status = 200, body = Object, description = "`checks`, each with `id`, `severity`, `question`, `why`, `measured` (null if the check is asked), `impact` and `fix`"),
        ReadErrors,
    ),
)]
pub(super) async fn checks(uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    Ok(listing("checks", Check::all()))
}

/// Lists the stored answers, newest first, including expired ones.
#[utoipa::path(
    get, path = "/v1/review/answers", tag = "review", security((), ("token" = [])),
    responses(
        (status = 200, body = Object, description = "`answers`, each with `id`, `yes`, `note`, `author`, `at` and `expires`"),
        ReadErrors,
    ),
)]
pub(super) async fn answers(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    Ok(listing("answers", &app.host.node().review().records().await?.answers))
}

/// Lists the reviews in which an outcome changed, oldest first.
#[utoipa::path(
    get, path = "/v1/review/history", operation_id = "review_history", tag = "review",
    security((), ("token" = [])),
    responses(
        (status = 200, body = Object, description = "`history`, each with `at` and the `outcomes` of the checks that did not pass"),
        ReadErrors,
    ),
)]
pub(super) async fn history(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    Ok(listing("history", &app.host.node().review().records().await?.history))
}

/// Answers a check that cannot be measured. Needs no majority. Safe to repeat.
#[utoipa::path(
    put, path = "/v1/review/answers/{id}", tag = "review", security(("token" = [])),
    params(("id" = String, Path, description = "The id of an asked check")),
    request_body = AnswerRequest,
    responses((status = 200, body = Object, description = "The stored answer"), ReviewWriteErrors),
)]
pub(super) async fn put_answer(
    State(app): State<Arc<App>>,
    Extension(identity): Extension<Identity>,
    Path(id): Path<String>,
    uri: Uri,
    body: JsonObject,
) -> Result<Json<OperatorAnswer>, Problem> {
    const AUTHOR_BYTES_MAX: usize = 100;
    const FIELDS: &str = "yes, author, and optionally note and days";
    Params::read(&uri, &[])?;
    let AnswerRequest { yes, author, note, days } = body.read(FIELDS)?;
    // An invalid name stays as it is, so that it is refused below.
    let is_valid = !author.trim().is_empty() && author.len() <= AUTHOR_BYTES_MAX;
    let mut author = if is_valid { identity.author(Some(author)) } else { author };
    while is_valid && author.len() > AUTHOR_BYTES_MAX {
        author.pop();
    }
    let answer =
        OperatorAnswer::new(find_check(&id)?.id, yes, &note, &author, app.host.wall(), days)
            .map_err(|error| Problem::bad_input("body", "", FIELDS, error.to_string()))?;
    app.host.node().review().answer(answer.clone()).await?;
    Ok(Json(answer))
}

/// Removes the answer to a check, if there is one. Needs no majority.
#[utoipa::path(
    delete, path = "/v1/review/answers/{id}", tag = "review", security(("token" = [])),
    params(("id" = String, Path, description = "The id of an asked check")),
    responses((status = 200, body = Object, description = "The `id` of the check"), ReviewWriteErrors),
)]
pub(super) async fn withdraw_answer(
    State(app): State<Arc<App>>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    let check = find_check(&id)?;
    if !check.is_asked() {
        let detail = format!("{} is measured, so it has no answer", check.id);
        return Err(Problem::bad_input("id", &id, "an asked check", detail));
    }
    app.host.node().review().withdraw(check).await?;
    Ok(json(serde_json::json!({ "id": check.id }).to_string()))
}

/// Records a chaos experiment, a backup or a restore test that has just ended. Needs no majority.
#[utoipa::path(
    put, path = "/v1/review/drills/{kind}", tag = "review", security(("token" = [])),
    params(("kind" = String, Path, description = "`chaos`, `backup` or `restore-test`")),
    request_body = DrillRequest,
    responses((status = 200, body = Object, description = "`at`, `passed` and `what`"), ReviewWriteErrors),
)]
pub(super) async fn put_drill(
    State(app): State<Arc<App>>,
    Path(kind): Path<String>,
    uri: Uri,
    body: JsonObject,
) -> Result<Json<Drill>, Problem> {
    const KINDS: &str = "chaos, backup or restore-test";
    Params::read(&uri, &[])?;
    let DrillRequest { passed, what } = body.read("passed, and optionally what")?;
    let name = kind.to_ascii_lowercase().replace('_', "-");
    let Some(kind) = DrillKind::ALL.iter().find(|known| known.as_str() == name) else {
        return Err(Problem::bad_input("kind", &kind, KINDS, format!("kind must be {KINDS}")));
    };
    Ok(Json(app.host.node().review().record(*kind, passed, &what).await?))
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

impl From<RecordError> for Problem {
    fn from(error: RecordError) -> Self {
        let (status, code) = match error {
            RecordError::NotPersisted(_) => (StatusCode::INTERNAL_SERVER_ERROR, "not_persisted"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "records_unavailable"),
        };
        Self::new(status, code, "This node cannot store review records", error.to_string())
            .with_outcome(error.outcome(), &error.advice())
    }
}
