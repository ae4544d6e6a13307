//! Routes that concern all Raft groups at once: safe stops, the autopilot and recovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::{Json, extract::State, http::StatusCode};
use purlin_api::raft::{
    self as api, AutopilotReport, AutopilotRequest, RecoveredGroupReport, RecoveryReport,
    RecoveryRequest, SafeToStopReport,
};
use purlin_cluster::swim::State as MemberState;
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Autopilot, Catalogue, GLOBAL, MAIN, Remedy, Step, Survey, Unfinished},
};
use purlin_core::{Advice, NodeName, Outcome};
use purlin_handler::{
    ClusterHost, Context, Module, Params, Problem, build,
    input::{Path, node_name},
};
use purlin_host::GroupMembers;
use purlin_shards::{Shards, ShardsCapability};

use super::raft::{ManageRequest, raft_off};
use crate::{groups, problems::kv_problem, stops};

const DAY_MS: u64 = 24 * 3_600_000;
/// The rounds of one recovery. Between two, nodes open the groups that waited for `main`.
const ROUNDS_MAX: u32 = 8;
/// The rounds in which nodes write back the re-shards that a recovered `main` has missed.
const WRITE_BACK_ROUNDS: u32 = 6;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// How long a recovery waits for the new copies of its groups.
const GROWS_WITHIN: Duration = Duration::from_secs(60);
/// Each node keeps the list in its copy of the catalogue.
const AUTOPILOT_GROUPS_MAX: usize = 1_000;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::CheckStop, _>(check_stop)
        .serve::<api::HoldStop, _>(hold_stop)
        .serve::<api::GetAutopilot, _>(autopilot)
        .serve::<api::SetAutopilot, _>(set_autopilot)
        .serve::<api::RecoverAll, _>(recover)
}

fn catalogue(context: &Context) -> Result<&Catalogue, Problem> {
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
    let weakest = groups.min_by_key(|(tolerates, group)| (*tolerates, group != MAIN));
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

async fn recover(
    ManageRequest { context, request, .. }: ManageRequest<RecoveryRequest>,
) -> Result<Json<RecoveryReport>, Problem> {
    let catalogue = catalogue(&context)?.clone();
    let lost = request.lost.iter().map(|name| node_name("lost", name)).collect::<Result<_, _>>()?;
    let survey = catalogue.complete_survey().await;
    let steps = Box::pin(steps_of(&context, &catalogue, &survey)).await;
    check_lost(context.host(), &survey, &steps, &lost)?;
    if !request.yes_lose {
        let global = global_report(&catalogue, &survey).await;
        let groups = steps.iter().map(|step| report(step, &survey)).chain(global).collect();
        return Ok(Json(build!(RecoveryReport { groups })));
    }
    // A caller that disconnects must not stop it between two steps.
    let recovery = tokio::spawn(recover_all(context, catalogue, lost, survey));
    let groups = recovery.await.map_err(|_stopped| {
        Problem::new(
            StatusCode::GATEWAY_TIMEOUT,
            "unknown",
            "The outcome is unknown",
            "the node is stopping",
        )
        .with_outcome(Outcome::Unknown, &Advice::Retry)
    })?;
    Ok(Json(build!(RecoveryReport { groups })))
}

/// Returns the survey's steps, without those that would leave a group unusable.
async fn steps_of(context: &Context, catalogue: &Catalogue, survey: &Survey) -> Vec<Step> {
    let (mut steps, shards) =
        (survey.recovery(), context.host().service::<ShardsCapability>().shards());
    // A shard is judged only once `main` works, which must say whether a store has it.
    let main_works = steps.iter().all(|step| step.group != MAIN);
    for step in
        steps.iter_mut().filter(|it| matches!(it.remedy, Remedy::Empty(_) | Remedy::Abandon))
    {
        let has_voters = !step.voters.is_empty()
            && step.voters.iter().all(|it| survey.replicas.contains_key(it));
        match catalogue.owner(&step.group) {
            // An empty shard would not know its part of the store.
            Some(GroupMembers::Balancer) if !main_works || shards.has_group(&step.group).await => {
                step.remedy = Remedy::Impossible
            }
            Some(GroupMembers::Balancer) => step.remedy = Remedy::Abandon,
            None if step.group != MAIN => {}
            // Only its first voters would found it again.
            _ if step.remedy == Remedy::Abandon && !has_voters => step.remedy = Remedy::Impossible,
            _ => {}
        }
    }
    steps
}

/// Repeats the recovery until a survey finds nothing, because some groups show only once `main` works.
async fn recover_all(
    context: Context,
    catalogue: Catalogue,
    lost: BTreeSet<NodeName>,
    mut survey: Survey,
) -> Vec<RecoveredGroupReport> {
    let mut reports = BTreeMap::new();
    for round in 1.. {
        let steps = Box::pin(steps_of(&context, &catalogue, &survey)).await;
        let may_act =
            round <= ROUNDS_MAX && check_lost(context.host(), &survey, &steps, &lost).is_ok();
        let failures = if may_act { catalogue.recover(&steps).await } else { BTreeMap::new() };
        // A store may have left the shards that an earlier round found without a copy.
        reports.retain(|_, it: &mut RecoveredGroupReport| it.action != "none");
        for step in &steps {
            let problem = failures.get(&step.group).map(|(text, _)| text.clone());
            let done = may_act
                && problem.is_none()
                && !matches!(step.remedy, Remedy::Unopened(_) | Remedy::Impossible);
            let now = build!(RecoveredGroupReport { done, problem, ..report(step, &survey) });
            let key = (step.group != MAIN, step.group.clone());
            // A later discard of old logs must not hide what the recovery has lost.
            let is_reported = reports.get(&key).is_some_and(|it: &RecoveredGroupReport| it.done);
            if !(is_reported && done) {
                reports.insert(key, now);
            }
        }
        let has_recovered_main = reports.get(&(false, MAIN.to_owned())).is_some_and(|it| it.done);
        let may_change = has_recovered_main && !steps.is_empty() && round < WRITE_BACK_ROUNDS;
        if (steps.iter().all(|it| it.remedy == Remedy::Impossible) && !may_change) || !may_act {
            break;
        }
        tokio::time::sleep(ROUND_PAUSE).await;
        survey = catalogue.complete_survey().await;
    }
    let global = global_report(&catalogue, &survey).await;
    let growth = growth_report(&catalogue).await;
    reports.into_values().chain(global).chain(growth).collect()
}

/// Waits until the running nodes have their copies. Reports a group that is still being copied.
async fn growth_report(catalogue: &Catalogue) -> Option<RecoveredGroupReport> {
    let deadline = tokio::time::Instant::now() + GROWS_WITHIN;
    let Err(Unfinished::Moving(group)) = catalogue.wait_for_moves(None, deadline).await else {
        return None;
    };
    let finding = "works, and is still being copied to its new voters: stop no node yet".to_owned();
    Some(build!(RecoveredGroupReport { group, action: "grow".to_owned(), finding }))
}

/// Reports the global group if this cell reaches no majority of it. Decision 23 says why it is not recovered.
async fn global_report(catalogue: &Catalogue, survey: &Survey) -> Option<RecoveredGroupReport> {
    let is_lost = catalogue.global_tolerance(survey).await == Some(None);
    let (group, action) = (GLOBAL.to_owned(), "none".to_owned());
    let finding = "this cell reaches no majority of the global group, which cannot continue from one copy: start \
                   its voters; if their disks are gone, back the cells up and restore them into new cells";
    is_lost.then(|| build!(RecoveredGroupReport { group, action, finding: finding.to_owned() }))
}

fn report(step: &Step, survey: &Survey) -> RecoveredGroupReport {
    let (action, node, finding) = describe(step, survey);
    let (group, action, node) =
        (step.group.clone(), action.to_owned(), node.map(ToString::to_string));
    build!(RecoveredGroupReport { group, action, node, finding })
}

/// Refuses unless `lost` names each member that did not reply, and none that is alive or has a copy.
fn check_lost(
    node: &ClusterHost,
    survey: &Survey,
    steps: &[Step],
    lost: &BTreeSet<NodeName>,
) -> Result<(), Problem> {
    let refuse = |detail: String| {
        Err(Problem::new(StatusCode::CONFLICT, "group_refused", "The recovery is refused", detail))
    };
    let list = |names: BTreeSet<&NodeName>| {
        Vec::from_iter(names.into_iter().map(NodeName::as_str)).join(",")
    };
    if !survey.knows_main() && survey.without_method.is_empty() {
        return refuse(
            "group main has not started on any node that replies: start all nodes of raft.voters, with their \
             disks if they have any"
                .to_owned(),
        );
    }
    let view = node.cluster().view();
    let recovered =
        Vec::from_iter(steps.iter().filter(|it| !matches!(it.remedy, Remedy::Working(_))));
    let voters = BTreeSet::from_iter(recovered.iter().flat_map(|step| &step.voters));
    if let Some(older) = survey.without_method.iter().find(|it| voters.contains(it)) {
        return refuse(format!(
            "{older} is starting, or runs an earlier release or no Raft: upgrade it, or use `purlin raft recover GROUP`"
        ));
    }
    // If no log and no record names the voters, a node that has left may be one.
    let lacks_voters = recovered.iter().any(|step| step.voters.is_empty());
    let may_have_copy = |state| lacks_voters || state != MemberState::Left;
    let members = view.members.iter().filter(|it| may_have_copy(it.state) && !recovered.is_empty());
    let mut silent: BTreeSet<_> = members.map(|it| it.name()).chain(voters).collect();
    silent.retain(|it| !survey.replicas.contains_key(*it) && !survey.without_method.contains(*it));
    // A member stays alive while any other reaches it, so its groups may still have a majority.
    let is_alive =
        |name: &&NodeName| view.get(name).is_some_and(|it| it.state == MemberState::Alive);
    if let Some(name) = silent.iter().copied().find(is_alive) {
        return refuse(format!(
            "{name} does not reply to this node, but is listed as alive: check the network, and ask another node; \
             if {name} has just failed, repeat in a few seconds"
        ));
    }
    if silent.iter().any(|it| !lost.contains(*it)) {
        let silent = list(silent);
        return refuse(format!(
            "no reply from {silent}: start these nodes with their disks, which loses nothing; if their disks \
             are gone for good, pass --lost {silent}"
        ));
    }
    let has_copy = |name: &&NodeName| {
        let mut replicas = survey.replicas.get(*name).into_iter().flatten();
        replicas.any(|(group, it)| {
            it.last.is_some() && recovered.iter().any(|step| step.group == *group)
        })
    };
    match lost.iter().find(has_copy) {
        Some(name) => {
            refuse(format!("{name} replies and has data, so it is not lost: remove it from --lost"))
        }
        None => Ok(()),
    }
}

/// Returns the action's word, its node, and what may be lost.
fn describe<'a>(step: &'a Step, survey: &Survey) -> (&'static str, Option<&'a NodeName>, String) {
    let has_log = |node: &&NodeName| {
        survey
            .replicas
            .get(*node)
            .and_then(|it| it.get(&step.group))
            .is_some_and(|it| it.last.is_some())
    };
    let gone = Vec::from_iter(step.voters.iter().filter(|it| !has_log(it)).map(NodeName::as_str))
        .join(", ");
    let discarding = Vec::from_iter(step.discarding.iter().map(NodeName::as_str)).join(", ");
    match &step.remedy {
        Remedy::Copy(node, last) => {
            let gone = if gone.is_empty() { "lost files" } else { &gone };
            let mut text = format!(
                "continues from entry {last} on {node}; later writes that only {gone} had are lost"
            );
            for other in &step.damaged {
                let last = survey.replicas[other][&step.group].last;
                let last = last.map_or_else(
                    || "an unknown entry".to_owned(),
                    |(_, index)| format!("entry {index}"),
                );
                text += &format!("; the damaged copy on {other} ends at {last}, and is discarded");
            }
            let kept = &survey.replicas[node][&step.group];
            if kept.voters.iter().flatten().any(|(voter, log, _)| voter == node && *log != kept.log)
            {
                text += "; this copy was repaired or replaced, and may lack writes that it had acknowledged";
            }
            if step.keeps_damage {
                text += "; this copy is damaged, and no voter has an intact one";
            }
            if step.group == MAIN {
                text += "; each sequence of this copy skips 1,000,000 numbers, and one that it lacks begins again";
            }
            ("recover", Some(node), text)
        }
        Remedy::Empty(node) if step.group == MAIN => {
            let text = format!(
                "no copy survives: it starts EMPTY on {node}, and so does each store that has no copy either"
            );
            ("empty", Some(node), text)
        }
        Remedy::Empty(node) => {
            ("empty", Some(node), format!("no copy survives: it starts EMPTY on {node}"))
        }
        Remedy::Abandon if step.group.starts_with(Shards::GROUP_PREFIX) => {
            ("abandon", None, "no copy survives, and no store keeps its data there".to_owned())
        }
        Remedy::Abandon => {
            ("abandon", None, "no copy survives: it starts EMPTY at its next use".to_owned())
        }
        Remedy::Impossible if step.group.starts_with(Shards::GROUP_PREFIX) => {
            let text = "no copy survives: if `purlin shards ls` shows its store as unavailable once main works, remove that with `purlin shards remove`, and restore a backup";
            ("none", None, text.to_owned())
        }
        Remedy::Impossible => {
            let text = "no copy survives: start its voters with empty disks and repeat, or restore a backup into a new cluster";
            ("none", None, text.to_owned())
        }
        Remedy::Working(node) => (
            "discard",
            Some(node),
            format!(
                "works; the logs on {discarding} belong to an earlier history of it, and are discarded with the writes that only they have"
            ),
        ),
        Remedy::Unopened(node) if survey.replicas[node][&step.group].log == 0 => {
            let text = format!(
                "only {node} has a copy, and its log is damaged: stop it, run `purlin raft log repair`, start it and repeat"
            );
            ("wait", Some(node), text)
        }
        Remedy::Unopened(node) => (
            "wait",
            Some(node),
            format!(
                "{node} has a copy that it has not opened; a store opens once main works, and your own group when your program opens it"
            ),
        ),
    }
}
