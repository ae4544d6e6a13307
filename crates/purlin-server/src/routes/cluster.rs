//! Routes for node status, members, alarms, links, ping and drain.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use purlin_core::NodeName;

use crate::{
    app::App,
    drain_guard::check_majority,
    input::{Params, Path},
    json::JsonObject,
    problem::{Problem, ProblemDocument},
    shapes::{
        AlarmsReport, DrainReport, DrainRequest, LinksReport, MembersReport, NodeReport, PingReport,
    },
};

/// The longest drain deadline that a request may set.
const DRAIN_MS_MAX: u64 = 3_600_000;

/// Returns this node's identity, state and resource usage.
#[utoipa::path(
    get, path = "/v1/node", tag = "cluster", security((), ("token" = [])),
    responses(
        (status = 200, body = NodeReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn node(State(app): State<Arc<App>>) -> Json<NodeReport> {
    Json(app.host.node_report(app.resource_usage()))
}

/// Lists the members in this node's view, with state, round-trip time and suspecting members.
#[utoipa::path(
    get, path = "/v1/members", tag = "cluster", operation_id = "cluster_members", security((), ("token" = [])),
    responses(
        (status = 200, body = MembersReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn members(State(app): State<Arc<App>>) -> Json<MembersReport> {
    Json(app.host.members_report())
}

/// Lists the cluster's current alarms, each with its effect. Queries every member, with a timeout
/// of one second, and gives Raft groups 1.5 s to confirm their leaders.
#[utoipa::path(
    get, path = "/v1/alarms", tag = "cluster", security((), ("token" = [])),
    responses(
        (status = 200, body = AlarmsReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn alarms(State(app): State<Arc<App>>) -> Json<AlarmsReport> {
    Json(app.host.alarms_report().await)
}

/// Lists the links between members. Queries every reachable member, with a timeout of one second.
#[utoipa::path(
    get, path = "/v1/links", tag = "cluster", security((), ("token" = [])),
    responses(
        (status = 200, body = LinksReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn links(State(app): State<Arc<App>>) -> Json<LinksReport> {
    Json(app.host.links_report().await)
}

/// Measures the round-trip time to a member over the cluster transport.
#[utoipa::path(
    get, path = "/v1/ping/{node}", tag = "cluster", security((), ("token" = [])),
    params(("node" = String, Path, description = "A member's name")),
    responses(
        (status = 200, body = PingReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 404, description = "No such member", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, description = "Not a node name", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "The member cannot be reached", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 504, description = "The ping timed out", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn ping(
    State(app): State<Arc<App>>,
    Path(node): Path<String>,
) -> Result<Json<PingReport>, Problem> {
    let name = NodeName::parse(&node).map_err(|error| {
        Problem::bad_input("node", &node, "letters, digits and inner hyphens", error.to_string())
    })?;
    app.host.ping(&name).await.map(Json)
}

/// Drains this node: it stops accepting work, hands off its state and leaves the cluster.
///
/// Responds as soon as the drain has started. Pass the deadline in the query or in a JSON body.
#[utoipa::path(
    post, path = "/v1/drain", tag = "cluster", security(("token" = [])),
    params(
        ("deadline_ms" = Option<u64>, Query, description = "1 to 3,600,000; default: the node's configuration"),
        ("force" = Option<bool>, Query, description = "Drain even if a Raft group loses its majority, or no other node can finish some workflows"),
        ("dry_run" = Option<bool>, Query, description = "Only check whether the drain would be refused"),
    ),
    request_body(content = Option<DrainRequest>, content_type = "application/json"),
    responses(
        (status = 202, body = DrainReport),
        (status = 204, description = "With `dry_run`: the drain would start"),
        (status = 409, description = "`needs_majority`: a Raft group would lose its majority. `last_runner`: workflows would have no node, or that is unknown", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 408, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 413, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 415, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn drain(
    State(app): State<Arc<App>>,
    uri: Uri,
    body: Option<JsonObject>,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["deadline_ms", "force", "dry_run"])?;
    let in_query = params.number("deadline_ms", &(1..=DRAIN_MS_MAX))?;
    let in_body = match body {
        Some(body) => read_drain_request(body)?.deadline_ms,
        None => None,
    };
    let deadline = in_query.or(in_body).map(Duration::from_millis);
    let is_forced = params.flag("force")? == Some(true);
    let (node, guard) = (app.host.node(), app.host.drain_guard());
    if params.flag("dry_run")? == Some(true) {
        if !is_forced {
            // Workflows come first here: `drain --remove` moves the votes, and needs only this check.
            check_workflows(node).await?;
            check_majority(node).await?;
        }
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let _intent = guard.announce();
    if !is_forced {
        // The majority comes first here: a caller may wait for it, and then force the drain.
        check_majority(node).await?;
        check_workflows(node).await?;
    }
    Ok((StatusCode::ACCEPTED, Json(app.host.begin_drain(deadline).await)).into_response())
}

/// Refuses to drain the last node that can finish a workflow.
async fn check_workflows(node: &purlin::Node) -> Result<(), Problem> {
    let name = &node.id().name;
    let unknown = |why: &dyn std::fmt::Display| {
        format!("cannot check whether workflows need {name} ({why}): repair the job store")
    };
    let cause = match tokio::time::timeout(Duration::from_secs(4), node.workflows_only_here()).await
    {
        Ok(Ok(groups)) if groups.is_empty() => return Ok(()),
        Ok(Ok(groups)) => {
            let kinds = groups.iter().take(5).map(|it| format!("{} of {}", it.count, it.kind));
            let kinds = kinds.collect::<Vec<_>>().join(", ");
            format!("only {name} can finish some workflows ({kinds}): start a node that runs them")
        }
        Ok(Err(error)) => unknown(&error),
        Err(_) => unknown(&"timed out"),
    };
    let detail = format!("{cause}, or pass --force (force=true); the workflows stay stored");
    Err(Problem::new(StatusCode::CONFLICT, "last_runner", "Workflows may need this node", detail))
}

fn read_drain_request(body: JsonObject) -> Result<DrainRequest, Problem> {
    let request: DrainRequest = body.read("{\"deadline_ms\": 1 to 3600000}")?;
    match request.deadline_ms {
        Some(ms) if !(1..=DRAIN_MS_MAX).contains(&ms) => {
            let bound = format!("1 to {DRAIN_MS_MAX}");
            Err(Problem::bad_input(
                "deadline_ms",
                &ms.to_string(),
                &bound,
                format!("deadline_ms of {ms} is not within {bound}"),
            ))
        }
        Some(_) | None => Ok(request),
    }
}
