//! The route for the guards of all members.

use std::{sync::Arc, time::Duration};

use axum::{Json, extract::State};
use purlin::{cluster::MemberCallError, guard::GuardSnapshot, net::rpc::CallError};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{app::App, problem::ProblemDocument};

/// The guards of all members.
#[derive(Default, Serialize, ToSchema)]
pub(super) struct GuardsReport {
    nodes: Vec<NodeGuards>,
    missing: Vec<MissingGuards>,
}

/// The guards of one member.
#[derive(Serialize, ToSchema)]
struct NodeGuards {
    node: String,
    /// Each has `name`, `breaker` (null, `closed`, `half_open` or `open`), `in_flight`, `limit`,
    /// `rate_per_second`, `attempts_max` and `has_budget`. Its counters are `calls`, `attempts`,
    /// `retries`, `hedges`, `retries_denied`, `successes`, `failures`, `late`, `refusals` and
    /// `breaker_opened`.
    #[schema(value_type = Vec<Object>)]
    guards: Vec<GuardSnapshot>,
}

/// A member whose guards are unknown.
#[derive(Serialize, ToSchema)]
struct MissingGuards {
    node: String,
    reason: String,
}

/// Lists the guards of all members, with their circuit breakers, limits and counters. Queries every
/// member, with a timeout of one second.
#[utoipa::path(
    get, path = "/v1/guards", tag = "cluster", security((), ("token" = [])),
    responses(
        (status = 200, body = GuardsReport),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn guards(State(app): State<Arc<App>>) -> Json<GuardsReport> {
    let mut report = GuardsReport::default();
    for (name, reply) in app.host.node().guards_of_members(Duration::from_secs(1)).await {
        let node = name.to_string();
        match reply {
            Ok(guards) => report.nodes.push(NodeGuards { node, guards }),
            Err(MemberCallError::Call(CallError::NoMethod(_))) => {
                report.missing.push(MissingGuards { node, reason: "older release".to_owned() });
            }
            Err(error) => report.missing.push(MissingGuards { node, reason: error.to_string() }),
        }
    }
    Json(report)
}
