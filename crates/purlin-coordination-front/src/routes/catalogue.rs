//! Routes that concern all Raft groups at once: safe stops and the autopilot.

use std::{collections::BTreeSet, time::Duration};

use axum::{Json, extract::State};
use purlin_api::raft::{
    self as api, AutopilotReport, AutopilotRequest, ReleasedStopReport, SafeToStopReport,
};
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Autopilot, Catalogue, GLOBAL, MAIN, Survey},
};
use purlin_handler::{
    Context, Module, Params, Problem, build,
    input::{Path, node_name},
};
use purlin_host::GroupMembers;
use purlin_shards::ShardsCapability;

use super::raft::{ManageRequest, raft_off};
use crate::{groups, problems::kv_problem, stops};

const DAY_MS: u64 = 24 * 3_600_000;
/// Each node keeps the list in its copy of the catalogue.
const AUTOPILOT_GROUPS_MAX: usize = 1_000;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::CheckStop, _>(check_stop)
        .serve::<api::HoldStop, _>(hold_stop)
        .serve::<api::ReleaseStop, _>(release_stop)
        .serve::<api::GetAutopilot, _>(autopilot)
        .serve::<api::SetAutopilot, _>(set_autopilot)
}

pub(super) fn catalogue(context: &Context) -> Result<&Catalogue, Problem> {
    context.host().service::<CoordinationCapability>().catalogue().ok_or_else(raft_off)
}

async fn check_stop(
    State(context): State<Context>,
    Path(node): Path<String>,
) -> Result<Json<SafeToStopReport>, Problem> {
    Box::pin(stops::check_stop(
        context.host(),
        catalogue(&context)?,
        &node_name("node", &node)?,
        None,
    ))
    .await?;
    Ok(Json(build!(SafeToStopReport { node })))
}

async fn hold_stop(
    State(context): State<Context>,
    Path(node): Path<String>,
    params: Params,
) -> Result<Json<SafeToStopReport>, Problem> {
    let hold_ms = params.number("hold_ms", &(100..=DAY_MS))?.unwrap_or(300_000);
    let hold = Some(Duration::from_millis(hold_ms));
    Box::pin(stops::check_stop(
        context.host(),
        catalogue(&context)?,
        &node_name("node", &node)?,
        hold,
    ))
    .await?;
    Ok(Json(build!(SafeToStopReport { node, hold_ms: Some(hold_ms) })))
}

async fn release_stop(
    State(context): State<Context>,
    Path(node): Path<String>,
) -> Result<Json<ReleasedStopReport>, Problem> {
    let name = node_name("node", &node)?;
    let was_held = stops::release_stop(context.host(), catalogue(&context)?, &name).await?;
    Ok(Json(build!(ReleasedStopReport { node, was_held })))
}

async fn autopilot(State(context): State<Context>) -> Result<Json<AutopilotReport>, Problem> {
    let catalogue = catalogue(&context)?;
    // Without a majority, the node's copy answers.
    let read = tokio::time::timeout(Duration::from_secs(1), catalogue.read_now());
    let (_, survey) = tokio::join!(read, Box::pin(groups::survey(context.host(), catalogue)));
    let groups = survey
        .majorities(&BTreeSet::new())
        .into_iter()
        .map(|it| (it.tolerates(&BTreeSet::new()), it.group));
    let global = catalogue.global_tolerance(&survey).await;
    let groups = groups.chain(global.map(|tolerates| (tolerates, GLOBAL.to_owned())));
    let mut weakest = groups.min_by_key(|(tolerates, group)| (*tolerates, group != MAIN));
    if matches!(weakest, Some((Some(_), _)))
        && let Some(group) = Box::pin(used_group_without_copy(&context, catalogue, &survey)).await
    {
        weakest = Some((None, group));
    }
    let (tolerates, weakest_group) = weakest.unzip();
    let settings = catalogue.autopilot();
    Ok(Json(build!(AutopilotReport {
        on: settings.is_some(),
        dead_after_ms: settings
            .as_ref()
            .map(|it| u64::try_from(it.dead_after.as_millis()).unwrap_or(u64::MAX)),
        groups: settings.into_iter().flat_map(|it| it.groups).collect(),
        growing: catalogue
            .wanted()
            .into_iter()
            .filter(|(_, it)| it.step[1].len() < it.size)
            .map(|it| it.0)
            .collect(),
        failures_tolerated: tolerates.flatten().map(|count| count as u64),
        weakest_group,
    })))
}

/// Finds a store's group that has no log on any surveyed node.
async fn used_group_without_copy(
    context: &Context,
    catalogue: &Catalogue,
    survey: &Survey,
) -> Option<String> {
    let shards = context.host().service::<ShardsCapability>().shards();
    for group in survey.groups_without_copy() {
        let is_used = match catalogue.owner(group) {
            Some(GroupMembers::Balancer) => shards.has_group(group).await,
            Some(GroupMembers::Main) => catalogue.open_group(group),
            _ => false,
        };
        if is_used {
            return Some(group.to_owned());
        }
    }
    None
}

async fn set_autopilot(
    ManageRequest { context, request, .. }: ManageRequest<AutopilotRequest>,
) -> Result<Json<AutopilotReport>, Problem> {
    let catalogue = catalogue(&context)?;
    if let Some(ms) = request.dead_after_ms.filter(|ms| !(1_000..=30 * DAY_MS).contains(ms)) {
        let detail = format!("a voter counts as dead after 1 s to 30 days, not after {ms} ms");
        return Err(Problem::bad_input("dead_after_ms", &ms.to_string(), "1 s to 30 days", detail));
    }
    catalogue.read_now().await.map_err(|error| kv_problem(&error))?;
    let before = catalogue.last_autopilot();
    let dead_after = request
        .dead_after_ms
        .map(Duration::from_millis)
        .or_else(|| Some(before.as_ref()?.dead_after));
    let groups = match request.groups {
        Some(groups) => checked_groups(catalogue, groups)?,
        None => before.map(|it| it.groups).unwrap_or_default(),
    };
    let settings = request
        .on
        .then(|| Autopilot { dead_after: dead_after.unwrap_or(Autopilot::DEAD_AFTER), groups });
    catalogue.set_autopilot(settings.as_ref()).await.map_err(|error| kv_problem(&error))?;
    autopilot(State(context)).await
}

fn checked_groups(catalogue: &Catalogue, groups: Vec<String>) -> Result<BTreeSet<String>, Problem> {
    if groups.len() > AUTOPILOT_GROUPS_MAX {
        let (count, bound) = (groups.len(), format!("at most {AUTOPILOT_GROUPS_MAX}"));
        let detail = format!("{count} groups exceed limit {AUTOPILOT_GROUPS_MAX}");
        return Err(Problem::bad_input("groups", &count.to_string(), &bound, detail));
    }
    match groups.iter().find(|it| !catalogue.has_record(it) || catalogue.owner(it).is_some()) {
        None => Ok(groups.into_iter().collect()),
        Some(group) => {
            let detail =
                format!("{group:.80?} is no group of your application: see `purlin raft groups`");
            Err(Problem::bad_input("groups", group, "existing groups of the application", detail))
        }
    }
}
