//! Routes to inspect and manage Raft groups.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{FromRequest, Request, State},
    http::{StatusCode, Uri},
};
use purlin::{
    consensus::{ManageError, Raft, placement::Members},
    work::store::ReplicatedStore,
};
use purlin_core::{Advice, NodeName, Outcome};
use serde::de::DeserializeOwned;

use crate::{
    app::App,
    input::Params,
    json::JsonObject,
    problem::{GroupErrors, Problem, ReadErrors},
    shapes::{
        RaftEndRequest, RaftGroupsReport, RaftLeaveRequest, RaftMembersRequest, RaftRecoverRequest,
        RaftRecoveryReport, RaftResumeRequest, RaftTransferRequest,
    },
};

/// The timeout of a leadership transfer and of other short management requests.
const TRANSFER_WITHIN: Duration = Duration::from_secs(10);
/// The timeout of a membership change. A new member may need a snapshot first.
const MEMBERS_WITHIN: Duration = Duration::from_secs(60);

/// Lists the Raft groups that this node is a member of. With `everywhere`, also lists the groups of
/// every other node. Only a leader reports its followers' progress.
#[utoipa::path(
    get, path = "/v1/raft/groups", tag = "raft", operation_id = "raft_groups", security((), ("token" = [])),
    params(("everywhere" = Option<bool>, Query, description = "`true`: include the groups of every member that responds within 2 s")),
    responses((status = 200, body = RaftGroupsReport), ReadErrors),
)]
pub(super) async fn groups(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<RaftGroupsReport>, Problem> {
    let everywhere = Params::read(&uri, &["everywhere"])?.flag("everywhere")?.unwrap_or(false);
    Ok(Json(app.host.raft_groups(everywhere).await))
}

/// Transfers the leadership of a group to another voter. Any member forwards the request to the
/// leader.
#[utoipa::path(
    post, path = "/v1/raft/transfer", tag = "raft", security(("token" = [])),
    request_body = RaftTransferRequest,
    responses(
        (status = 200, description = "The target is the leader", body = RaftGroupsReport),
        GroupErrors,
    ),
)]
pub(super) async fn transfer(
    ManageRequest { app, raft, request }: ManageRequest<RaftTransferRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    let to = node_name("to", &request.to)?;
    raft.transfer(&request.group, &to, TRANSFER_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(app.host.raft_groups(false).await))
}

/// Replaces the voters and learners of a group, which may change several members at once. With
/// `spread`, the leader chooses that many voters so that a majority survives the loss of one zone,
/// if there are enough zones. New members catch up before they vote. Any member forwards the
/// request to the leader.
#[utoipa::path(
    post, path = "/v1/raft/members", tag = "raft", operation_id = "raft_members", security(("token" = [])),
    request_body = RaftMembersRequest,
    responses(
        (status = 200, description = "The new members, or the proposed members of a dry run", body = RaftGroupsReport),
        GroupErrors,
    ),
)]
pub(super) async fn members(
    ManageRequest { app, raft, request }: ManageRequest<RaftMembersRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    let names = |field, texts: &[String]| -> Result<BTreeSet<NodeName>, Problem> {
        texts.iter().map(|text| node_name(field, text)).collect()
    };
    let named = Members {
        voters: names("voters", &request.voters)?,
        learners: names("learners", &request.learners)?,
    };
    let is_empty = named.voters.is_empty() && named.learners.is_empty();
    let group = request.group;
    if group == ReplicatedStore::GROUP {
        let detail = format!("group {group} follows group main: change the members of main");
        return Err(Problem::bad_input("group", &group, "a group with its own members", detail));
    }
    let members = match request.spread {
        None if !request.dry_run => named,
        Some(count) if is_empty => {
            raft.choose_members(&group, count, TRANSFER_WITHIN).await.map_err(manage_problem)?
        }
        _ => {
            let spread = request.spread.map_or_else(String::new, |count| count.to_string());
            let bound = "either spread, or voters and learners";
            let detail =
                "spread cannot be combined with voters or learners, and dry_run needs spread";
            return Err(Problem::bad_input("spread", &spread, bound, detail));
        }
    };
    let done = !request.dry_run;
    if done {
        let Members { voters, learners } = &members;
        raft.set_members(&group, voters, learners, MEMBERS_WITHIN).await.map_err(manage_problem)?;
    }
    Ok(Json(app.host.raft_members(group, &members, done).await))
}

/// Resumes a group's state machine after a panicking command halted it on all members. That command
/// is skipped. Any member forwards the request to the leader.
#[utoipa::path(
    post, path = "/v1/raft/resume", tag = "raft", operation_id = "raft_resume", security(("token" = [])),
    request_body = RaftResumeRequest,
    responses(
        (status = 200, description = "The state machine has resumed", body = RaftGroupsReport),
        GroupErrors,
    ),
)]
pub(super) async fn resume(
    ManageRequest { app, raft, request }: ManageRequest<RaftResumeRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    raft.resume(&request.group, TRANSFER_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(app.host.raft_groups(false).await))
}

/// Recovers a group that has permanently lost its majority: this node becomes the only member, with
/// its own log. Without `yes_lose`, only reports what would be kept and lost. If a recovery on
/// another node excluded this node, discards this node's log so that it can be added again.
#[utoipa::path(
    post, path = "/v1/raft/recover", tag = "raft", security(("token" = [])),
    request_body = RaftRecoverRequest,
    responses(
        (status = 200, description = "What the recovery keeps and discards", body = RaftRecoveryReport),
        GroupErrors,
    ),
)]
pub(super) async fn recover(
    ManageRequest { raft, request, .. }: ManageRequest<RaftRecoverRequest>,
) -> Result<Json<RaftRecoveryReport>, Problem> {
    let recovery = raft.recover(&request.group, request.yes_lose).await.map_err(manage_problem)?;
    Ok(Json(RaftRecoveryReport::from(&recovery)))
}

/// Removes this node from a group and deletes its copy of the group's data. The other members
/// continue.
#[utoipa::path(
    post, path = "/v1/raft/leave", tag = "raft", security(("token" = [])),
    request_body = RaftLeaveRequest,
    responses(
        (status = 200, description = "This node has left the group", body = RaftGroupsReport),
        GroupErrors,
    ),
)]
pub(super) async fn leave(
    ManageRequest { app, raft, request }: ManageRequest<RaftLeaveRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    raft.leave(&request.group, MEMBERS_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(app.host.raft_groups(false).await))
}

/// Deletes a group permanently. Every member deletes the group's data; unreachable members do so
/// when they return. Any node with a handle to the group forwards the request to the leader. `main`
/// cannot be deleted.
#[utoipa::path(
    post, path = "/v1/raft/end", tag = "raft", security(("token" = [])),
    request_body = RaftEndRequest,
    responses(
        (status = 200, description = "The group was deleted", body = RaftGroupsReport),
        GroupErrors,
    ),
)]
pub(super) async fn end(
    ManageRequest { app, raft, request }: ManageRequest<RaftEndRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    if !request.yes_lose {
        let group = &request.group;
        let why =
            format!("all data of group {group} would be lost: confirm with yes_lose (--yes-lose)");
        return Err(manage_problem(ManageError::Refused(why)));
    }
    raft.end(&request.group, TRANSFER_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(app.host.raft_groups(false).await))
}

/// Extracts a management request and the Raft handle that executes it.
pub(super) struct ManageRequest<T> {
    app: Arc<App>,
    raft: Raft,
    request: T,
}

impl<T: DeserializeOwned> FromRequest<Arc<App>> for ManageRequest<T> {
    type Rejection = Problem;

    async fn from_request(http_request: Request, app: &Arc<App>) -> Result<Self, Problem> {
        Params::read(http_request.uri(), &[])?;
        let body = <JsonObject as FromRequest<_>>::from_request(http_request, app).await?;
        let request = body.read("the fields that /openapi.json has for this route")?;
        let raft = app.host.raft().ok_or_else(|| {
            let title = "Raft is disabled on this node";
            let detail = "this node runs without Raft: raft.voters is empty";
            Problem::new(StatusCode::CONFLICT, "raft_off", title, detail)
                .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
        })?;
        Ok(Self { app: Arc::clone(app), raft: raft.clone(), request })
    }
}

pub(super) fn node_name(field: &str, text: &str) -> Result<NodeName, Problem> {
    NodeName::parse(text)
        .map_err(|error| Problem::bad_input(field, text, "the name of a node", error.to_string()))
}

pub(super) fn manage_problem(error: ManageError) -> Problem {
    let (status, code, title) = match error {
        ManageError::NoGroup(_) => {
            (StatusCode::NOT_FOUND, "no_group", "This node is not a member of the group")
        }
        ManageError::NotLeader { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "not_leader", "The leader was not reached")
        }
        ManageError::NoQuorum(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, "no_quorum", "The group has no majority")
        }
        ManageError::Stopped(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, "group_stopped", "The group has stopped on this node")
        }
        ManageError::Refused(_) => {
            (StatusCode::CONFLICT, "group_refused", "The group refused the request")
        }
        _ => (StatusCode::GATEWAY_TIMEOUT, "unknown", "The outcome is unknown"),
    };
    Problem::new(status, code, title, error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}
