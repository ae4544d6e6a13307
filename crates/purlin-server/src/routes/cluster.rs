//! Routes for node status, members, alarms, links, ping and drain.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use purlin::Node;
use purlin_api::cluster as api;
use purlin_core::NodeName;
use purlin_route::{JsonObject, Params, Problem, input::Path};

use crate::{
    app::App,
    groups::check_majority,
    routes::Routes,
    shapes::{AlarmsReport, DrainRequest, LinksReport, MembersReport, NodeReport, PingReport},
};

/// The longest drain deadline that a request may set.
const DRAIN_MS_MAX: u64 = 3_600_000;

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::GetNode, _>(node)
        .serve::<api::ListMembers, _>(members)
        .serve::<api::ListAlarms, _>(alarms)
        .serve::<api::ListLinks, _>(links)
        .serve::<api::Ping, _>(ping)
        .serve::<api::Drain, _>(drain)
}

async fn node(State(app): State<Arc<App>>) -> Json<NodeReport> {
    Json(app.host.node_report(app.resource_usage()))
}

async fn members(State(app): State<Arc<App>>) -> Json<MembersReport> {
    Json(app.host.members_report())
}

async fn alarms(State(app): State<Arc<App>>) -> Json<AlarmsReport> {
    Json(app.host.alarms_report().await)
}

/// Refuses with the code of the first objection, and the texts of all.
async fn check_objections(node: &Node) -> Result<(), Problem> {
    let objections = node.host().objections().await;
    let Some(first) = objections.first() else { return Ok(()) };
    let texts: Vec<_> = objections.iter().map(|objection| objection.text.as_str()).collect();
    let detail = format!("{}; to drain anyway, pass --force (force=true)", texts.join("; "));
    Err(Problem::new(StatusCode::CONFLICT, first.code, "A capability needs this node", detail))
}

async fn links(State(app): State<Arc<App>>) -> Json<LinksReport> {
    Json(app.host.links_report().await)
}

async fn ping(
    State(app): State<Arc<App>>,
    Path(node): Path<String>,
) -> Result<Json<PingReport>, Problem> {
    let name = NodeName::parse(&node).map_err(|error| {
        Problem::bad_input("node", &node, "letters, digits and inner hyphens", error.to_string())
    })?;
    app.host.ping(&name).await.map(Json)
}

async fn drain(
    State(app): State<Arc<App>>,
    params: Params,
    body: Option<JsonObject>,
) -> Result<Response, Problem> {
    let in_query = params.number("deadline_ms", &(1..=DRAIN_MS_MAX))?;
    let in_body = match body {
        Some(body) => read_drain_request(body)?.deadline_ms,
        None => None,
    };
    let deadline = in_query.or(in_body).map(Duration::from_millis);
    let is_forced = params.flag("force")? == Some(true);
    let (node, guard) = (app.host.node(), &app.drain_guard);
    if params.flag("dry_run")? == Some(true) {
        if !is_forced {
            // Objections come first here: `drain --remove` moves the votes, and needs only this check.
            check_objections(node).await?;
            check_majority(node).await?;
        }
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let _intent = guard.announce();
    if !is_forced {
        // Both begin now. In a new partition, one check lasts until the other members count as down, and a
        // second one would then take this node for the last member.
        let (majority, objections) = tokio::join!(check_majority(node), check_objections(node));
        // The majority comes first here: a caller may wait for it, and then force the drain.
        majority.and(objections)?;
    }
    Ok((StatusCode::ACCEPTED, Json(app.host.begin_drain(deadline).await)).into_response())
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
