//! The route of `purlin recover`: checks the lost nodes, and recovers in rounds.

mod reports;

use std::{collections::BTreeSet, time::Duration};

use axum::{Json, http::StatusCode};
use purlin_api::raft::{self as api, RecoveredGroupReport, RecoveryReport, RecoveryRequest};
use purlin_cluster::swim::State as MemberState;
use purlin_coordination::catalogue::{Catalogue, GLOBAL, MAIN, Remedy, Step, Survey, Unfinished};
use purlin_core::{Advice, NodeName, Outcome};
use purlin_handler::{ClusterHost, Context, Module, Problem, build, input::node_name};
use purlin_host::GroupMembers;
use purlin_shards::ShardsCapability;
use tokio::time::{Instant, sleep};

use self::reports::{Reports, report};
use super::{catalogue::catalogue, raft::ManageRequest};
use crate::liveness::{self, is_reached_elsewhere};

/// The rounds of one recovery. Between two, nodes open the groups that waited for `main`.
const ROUNDS_MAX: u32 = 8;
/// The rounds in which nodes write back the re-shards that a recovered `main` has missed.
const WRITE_BACK_ROUNDS: u32 = 6;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// How long a recovery waits for the new copies of its groups.
const GROWS_WITHIN: Duration = Duration::from_secs(60);

pub(super) fn routes() -> Module {
    Module::new().serve::<api::RecoverAll, _>(recover)
}

async fn recover(
    ManageRequest { context, request, .. }: ManageRequest<RecoveryRequest>,
) -> Result<Json<RecoveryReport>, Problem> {
    let catalogue = catalogue(&context)?.clone();
    let lost = request.lost.iter().map(|name| node_name("lost", name)).collect::<Result<_, _>>()?;
    let survey = Box::pin(first_survey(context.host(), &catalogue, &lost)).await;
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

/// Surveys the members once they have noticed that the nodes `lost` are down, or have had the time to.
async fn first_survey(
    node: &ClusterHost,
    catalogue: &Catalogue,
    lost: &BTreeSet<NodeName>,
) -> Survey {
    let deadline = Instant::now() + liveness::NOTICED_WITHIN;
    loop {
        let survey = catalogue.complete_survey().await;
        if Instant::now() >= deadline
            || !lost.iter().any(|it| is_reached_elsewhere(node, &survey, it))
        {
            return survey;
        }
        sleep(liveness::SURVEY_PAUSE).await;
    }
}

/// Returns the survey's steps, without those that would leave a group unusable.
async fn steps_of(context: &Context, catalogue: &Catalogue, survey: &Survey) -> Vec<Step> {
    let (mut steps, shards) =
        (survey.recovery(), context.host().service::<ShardsCapability>().shards());
    // A shard is judged only once `main` works, which must say whether a store has it.
    let main_works = steps.iter().all(|step| step.group != MAIN || step.remedy.only_discards());
    for step in steps.iter_mut().filter(|it| it.resumes) {
        let is_shard = catalogue.owner(&step.group) == Some(GroupMembers::Balancer);
        if is_shard && main_works && !shards.has_group(&step.group).await {
            (step.remedy, step.resumes) = (Remedy::Abandon, false);
            step.discarding.clear();
        }
    }
    for step in steps
        .iter_mut()
        .filter(|it| matches!(it.remedy, Remedy::Empty(_) | Remedy::Abandon | Remedy::Unused))
    {
        let has_voters = !step.voters.is_empty()
            && step.voters.iter().all(|it| survey.replicas.contains_key(it));
        match catalogue.owner(&step.group) {
            // An empty shard would not know its part of the store.
            Some(GroupMembers::Balancer) if !main_works || shards.has_group(&step.group).await => {
                step.remedy = Remedy::Impossible
            }
            _ if step.remedy == Remedy::Unused => {}
            Some(GroupMembers::Balancer) => step.remedy = Remedy::Abandon,
            None if step.group != MAIN => {}
            // Its first voters are gone, so none would found it again.
            Some(GroupMembers::Main)
                if main_works
                    && !has_voters
                    && survey.groups_without_copy().contains(&step.group.as_str())
                    && catalogue.open_group(&step.group) =>
            {
                step.remedy = Remedy::Empty(context.host().id().name.clone());
            }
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
    let mut reports = Reports::new(&survey, &lost);
    for round in 1.. {
        let mut steps = Box::pin(steps_of(&context, &catalogue, &survey)).await;
        steps.retain(|step| !reports.discards_returned_log(step, &survey));
        if let Err(refusal) = check_lost(context.host(), &survey, &steps, &lost) {
            reports.add_refusal(&survey, &steps, &refusal.document().detail);
            break;
        }
        let may_act = round <= ROUNDS_MAX;
        let failures = if may_act { Some(catalogue.recover(&steps).await) } else { None };
        reports.add_round(&survey, &steps, failures.as_ref());
        let may_change = reports.is_done(MAIN) && !steps.is_empty() && round < WRITE_BACK_ROUNDS;
        if (steps.iter().all(|it| it.remedy == Remedy::Impossible) && !may_change) || !may_act {
            break;
        }
        sleep(ROUND_PAUSE).await;
        survey = catalogue.complete_survey().await;
    }
    let global = global_report(&catalogue, &survey).await;
    let growth = growth_report(&catalogue).await;
    reports.finish(&catalogue.survey().await).into_iter().chain(global).chain(growth).collect()
}

/// Waits until the running nodes have their copies. Reports a group that still lacks one.
async fn growth_report(catalogue: &Catalogue) -> Option<RecoveredGroupReport> {
    let unfinished = catalogue.wait_for_moves(None, Instant::now() + GROWS_WITHIN).await.err()?;
    let (group, finding) = match unfinished {
        Unfinished::Moving(group) => {
            (group, "works, and is still being copied to its new voters: stop no node yet")
        }
        Unfinished::Stalled(group) => (
            group,
            "works, but lacks voters and gets none: stop no node yet; check that each voter of main is up and \
             runs that store, and see `purlin status`",
        ),
    };
    let (action, finding) = ("grow".to_owned(), finding.to_owned());
    Some(build!(RecoveredGroupReport { group, action, finding }))
}

/// Reports the global group if this cell reaches no majority of it. Decision 23 says why it is not recovered.
async fn global_report(catalogue: &Catalogue, survey: &Survey) -> Option<RecoveredGroupReport> {
    let is_lost = catalogue.global_tolerance(survey).await == Some(None);
    let (group, action) = (GLOBAL.to_owned(), "none".to_owned());
    let finding = "this cell reaches no majority of the global group, which cannot continue from one copy: start \
                   its voters; if their disks are gone, back the cells up and restore them into new cells";
    is_lost.then(|| build!(RecoveredGroupReport { group, action, finding: finding.to_owned() }))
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
    let recovered = Vec::from_iter(steps.iter().filter(|it| !it.remedy.only_discards()));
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
    silent.retain(|it| !survey.has_reply(it));
    // Its groups may still have a majority.
    if let Some(name) = silent.iter().find(|it| is_reached_elsewhere(node, survey, it)) {
        return refuse(format!(
            "{name} does not reply to this node, but is listed as alive or connected: check the network, and ask another node; \
             if {name} has just failed, repeat in a few seconds"
        ));
    }
    let unnamed = BTreeSet::from_iter(silent.iter().copied().filter(|it| !lost.contains(*it)));
    if !unnamed.is_empty() {
        let forgotten = unnamed.iter().filter(|it| view.get(it).is_none()).find_map(|node| {
            let step = recovered.iter().find(|it| it.voters.contains(*node))?;
            Some(format!(" ({node} is not listed as a member, but votes in group {})", step.group))
        });
        let (unnamed, silent) = (list(unnamed) + &forgotten.unwrap_or_default(), list(silent));
        return refuse(format!(
            "no reply from {unnamed}: start these nodes with their disks, which loses nothing; if their disks \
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
