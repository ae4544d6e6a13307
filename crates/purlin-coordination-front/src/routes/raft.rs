//! Routes to inspect and manage Raft groups.

use std::{collections::BTreeSet, time::Duration};

use axum::{
    Json,
    extract::{FromRequest, Request, State},
    http::StatusCode,
};
use purlin_api::{
    cluster::RetireReport,
    raft::{
        self as api, RaftEndRequest, RaftGroupsReport, RaftLeaveRequest, RaftMembersReport,
        RaftMembersRequest, RaftRecoverRequest, RaftRecoveryReport, RaftResumeRequest,
        RaftTransferRequest,
    },
};
use purlin_consensus::{
    ManageError, Raft,
    placement::{self, Members},
};
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{MAIN, Unfinished},
};
use purlin_core::{Advice, NodeName, Outcome};
use purlin_handler::{
    Context, JsonObject, Module, Params, Problem,
    input::{Path, node_name},
};
use purlin_host::GroupMembers;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::{groups, removal};

/// The timeout of a leadership transfer and of other short management requests.
const TRANSFER_WITHIN: Duration = Duration::from_secs(10);
/// The timeout of a membership change. A new member may need a snapshot first.
const MEMBERS_WITHIN: Duration = Duration::from_secs(60);

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListGroups, _>(groups)
        .serve::<api::Transfer, _>(transfer)
        .serve::<api::ChangeMembers, _>(members)
        .serve::<api::Resume, _>(resume)
        .serve::<api::Recover, _>(recover)
        .serve::<api::Leave, _>(leave)
        .serve::<api::EndGroup, _>(end)
        .serve::<purlin_api::cluster::Retire, _>(retire)
}

async fn groups(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<RaftGroupsReport>, Problem> {
    let everywhere = params.flag("everywhere")?.unwrap_or(false);
    Ok(Json(groups::report(context.host(), everywhere).await))
}

async fn transfer(
    ManageRequest { context, raft, request }: ManageRequest<RaftTransferRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    let to = node_name("to", &request.to)?;
    if let Some(catalogue) = context.host().service::<CoordinationCapability>().catalogue()
        && let Some(voters) = catalogue.voters_of(&request.group).await
        && let Some(why) = catalogue.leader_refusal(&request.group, &voters, &to).await
    {
        return Err(manage_problem(ManageError::Refused(why)));
    }
    raft.transfer(&request.group, &to, TRANSFER_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(groups::here(context.host())))
}

async fn members(
    ManageRequest { context, raft, request }: ManageRequest<RaftMembersRequest>,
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
    check_own_members(&context, &group)?;
    check_majority(&raft, &group).await?;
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
        let change = raft.set_members(&group, voters, learners, MEMBERS_WITHIN);
        change_voters(&context, &group, change).await?;
    }
    let names = members.voters.union(&members.learners);
    let zones = placement::zones(&context.host().cluster().view(), names);
    let members = Some(RaftMembersReport::new(group, &members, &zones, done));
    Ok(Json(RaftGroupsReport { members, ..groups::here(context.host()) }))
}

/// Makes a `change` of the voters of `group`, and waits for the groups that follow it.
async fn change_voters(
    context: &Context,
    group: &str,
    change: impl Future<Output = Result<(), ManageError>>,
) -> Result<(), Problem> {
    let catalogue = context.host().service::<CoordinationCapability>().catalogue();
    let deadline = Instant::now() + MEMBERS_WITHIN;
    change.await.map_err(manage_problem)?;
    if let Some(catalogue) = catalogue.filter(|_| group == MAIN) {
        let followed = catalogue.wait_for_moves(Some(GroupMembers::Main), deadline).await;
        followed.map_err(|it| unfinished_problem("main has its new voters", it))?;
    }
    Ok(())
}

/// Refuses a change that this node could only send to a leader that is cut off or frozen. That request would wait
/// for its whole timeout, and its outcome would be unknown.
async fn check_majority(raft: &Raft, group: &str) -> Result<(), Problem> {
    let Err(error @ ManageError::NoQuorum(_)) = raft.confirm_majority(group, TRANSFER_WITHIN).await
    else {
        return Ok(());
    };
    let detail = format!(
        "this node reaches no majority of group {group}: ask another node, or see `purlin status`"
    );
    Err(Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "no_quorum",
        "The group has no majority",
        detail,
    )
    .with_outcome(Outcome::NotDone, &error.advice()))
}

/// Reports a request that has `done` its own change, but whose effect on another group is missing.
fn unfinished_problem(done: &str, unfinished: Unfinished) -> Problem {
    let detail = match unfinished {
        Unfinished::Moving(group) => {
            format!("{done}, but group {group} is still moving: repeat to wait for it")
        }
        Unfinished::Stalled(group) => format!(
            "{done}, but group {group} has not followed: check that each voter is up and runs that store"
        ),
    };
    Problem::new(StatusCode::GATEWAY_TIMEOUT, "unknown", "The outcome is unknown", detail)
        .with_outcome(Outcome::Unknown, &Advice::Retry)
}

/// Refuses a group whose members a planner would change back.
fn check_own_members(context: &Context, group: &str) -> Result<(), Problem> {
    let detail = match context.host().reserved().find_map(|it| it.group(group)) {
        Some(GroupMembers::Main) => {
            format!("group {group} follows group main: change the members of main")
        }
        Some(GroupMembers::Balancer) => {
            format!("the balancer places group {group}: use `purlin shards move`")
        }
        _ => return Ok(()),
    };
    Err(Problem::bad_input("group", group, "a group with its own members", detail))
}

async fn resume(
    ManageRequest { context, raft, request }: ManageRequest<RaftResumeRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    raft.resume(&request.group, TRANSFER_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(groups::here(context.host())))
}

async fn recover(
    ManageRequest { raft, request, .. }: ManageRequest<RaftRecoverRequest>,
) -> Result<Json<RaftRecoveryReport>, Problem> {
    let is_blank = raft.status_of(&request.group).is_some_and(|it| it.last.is_none());
    if is_blank && request.group.starts_with(Raft::PLACED_PREFIX) {
        let why = "this node has no copy of the shard, and a shard cannot start empty: see `purlin recover`; \
                   if no copy survives, remove the store and restore a backup";
        return Err(manage_problem(ManageError::Refused(why.to_owned())));
    }
    let recovery = raft.recover(&request.group, request.yes_lose).await.map_err(manage_problem)?;
    Ok(Json(RaftRecoveryReport::from(&recovery)))
}

async fn leave(
    ManageRequest { context, raft, request }: ManageRequest<RaftLeaveRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    check_own_members(&context, &request.group)?;
    let voters = raft.status_of(&request.group).map(|it| it.voters).unwrap_or_default();
    let change = raft.leave(&request.group, MEMBERS_WITHIN);
    match voters.contains(&context.host().cluster().node().name) {
        true => change_voters(&context, &request.group, change).await?,
        false => change.await.map_err(manage_problem)?,
    }
    Ok(Json(groups::here(context.host())))
}

async fn end(
    ManageRequest { context, raft, request }: ManageRequest<RaftEndRequest>,
) -> Result<Json<RaftGroupsReport>, Problem> {
    if !request.yes_lose {
        let group = &request.group;
        let why =
            format!("all data of group {group} would be lost: confirm with yes_lose (--yes-lose)");
        return Err(manage_problem(ManageError::Refused(why)));
    }
    raft.end(&request.group, TRANSFER_WITHIN).await.map_err(manage_problem)?;
    Ok(Json(groups::here(context.host())))
}

async fn retire(
    State(context): State<Context>,
    Path(node): Path<String>,
    params: Params,
) -> Result<Json<RetireReport>, Problem> {
    let only_if_down = params.flag("if_down")?.unwrap_or(false);
    let retired = removal::retire(context.host(), &node_name("node", &node)?, only_if_down).await;
    let report = retired.map_err(|(error, outcome)| {
        let advice = error.advice();
        manage_problem(error).with_outcome(outcome, &advice)
    })?;
    let catalogue = context.host().service::<CoordinationCapability>().catalogue();
    // A stalled group stays small whether or not this node is removed.
    if let Some(catalogue) = catalogue.filter(|_| report.remaining.is_empty())
        && let Err(moving @ Unfinished::Moving(_)) =
            catalogue.wait_for_moves(None, Instant::now() + MEMBERS_WITHIN).await
    {
        return Err(unfinished_problem(&format!("{node} has no votes"), moving));
    }
    Ok(Json(report))
}

/// Extracts a management request and the Raft handle that executes it.
pub(super) struct ManageRequest<T> {
    pub(super) context: Context,
    raft: Raft,
    pub(super) request: T,
}

impl<T: DeserializeOwned> FromRequest<Context> for ManageRequest<T> {
    type Rejection = Problem;

    async fn from_request(http_request: Request, context: &Context) -> Result<Self, Problem> {
        let body = <JsonObject as FromRequest<_>>::from_request(http_request, context).await?;
        let request = body.read("the fields that /openapi.json has for this route")?;
        let raft =
            context.host().service::<CoordinationCapability>().raft().ok_or_else(raft_off)?;
        Ok(Self { context: context.clone(), raft: raft.clone(), request })
    }
}

pub(crate) fn raft_off() -> Problem {
    let detail = "this node runs without Raft: raft.voters is empty";
    Problem::new(StatusCode::CONFLICT, "raft_off", "Raft is disabled on this node", detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}

fn manage_problem(error: ManageError) -> Problem {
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
