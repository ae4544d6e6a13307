//! Decides whether a node may stop: for `purlin safe-to-stop`, and for a drain.
//!
//! Both announce themselves before they look for others: a drain by its intent, and a hold by a mark in
//! the catalogue. Of two at the same time, at least one therefore sees the other. Gossip alone would be
//! too slow for that. Gateways ask each other for both, so the same holds for the global group.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::http::StatusCode;
use purlin_cluster::{drain::Phase, view::Selector};
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Catalogue, Mark, Marks, Survey},
};
use purlin_core::{Advice, NodeName, Outcome};
use purlin_handler::{ClusterHost, Problem};
use purlin_host::GroupMembers;
use purlin_shards::ShardsCapability;

use crate::{groups, problems::kv_problem};

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts the drain requests that this node is checking.
#[derive(Debug)]
pub struct DrainGuard(Arc<AtomicUsize>);

/// Makes other nodes count this node as draining until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct DrainIntent<'a>(&'a DrainGuard);

impl Drop for DrainIntent<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl DrainGuard {
    /// Registers the RPC handler that reports this node's intent to other nodes, unless its catalogue has.
    #[must_use]
    pub fn start(node: &ClusterHost) -> Self {
        let catalogue = node.service::<CoordinationCapability>().catalogue();
        let guard = Self(catalogue.map(|it| Arc::clone(it.drain_intents())).unwrap_or_default());
        let (intents, progress) = (Arc::clone(&guard.0), node.cluster().drain_progress());
        let served = node.rpc().serve(Catalogue::WILL_DRAIN, move |_, ()| {
            let will_drain =
                intents.load(Ordering::SeqCst) > 0 || progress.borrow().phase != Phase::Serving;
            std::future::ready(Ok(will_drain))
        });
        if let Err(error) = served {
            tracing::debug!(%error, "the drain RPC is already registered");
        }
        guard
    }

    /// Announces a drain. Keep the result until the drain has started or was refused.
    pub fn announce(&self) -> DrainIntent<'_> {
        self.0.fetch_add(1, Ordering::SeqCst);
        DrainIntent(self)
    }
}

/// Refuses if a group has a majority with this node and none without it. The last running member
/// may drain, and so may a node whose drain has already started.
pub async fn check_majority(node: &ClusterHost) -> Result<(), Problem> {
    let (me, view) = (&node.id().name, node.cluster().view());
    let has_others = view.members.iter().any(|it| it.is_reachable() && it.name() != me);
    let is_serving = node.cluster().drain_progress().borrow().phase == Phase::Serving;
    let catalogue = node.service::<CoordinationCapability>().catalogue();
    let Some(catalogue) = catalogue.filter(|_| is_serving && has_others) else { return Ok(()) };
    // A drain must work while `main` has no majority, and no hold can be made then.
    let marks = catalogue.known_marks(REPLY_TIMEOUT);
    let (marks, (survey, mut stopping)) =
        tokio::join!(marks, Box::pin(survey(node, catalogue, me)));
    // A node of an earlier release without the HTTP API never reports its groups.
    let cannot_report = |it: &&NodeName| view.get(it).is_some_and(|it| it.meta.http_addr.is_none());
    let groups =
        survey.majorities(&survey.without_method.iter().filter(cannot_report).cloned().collect());
    stopping.extend(held(&marks, u64::MAX));
    stopping.remove(me);
    match groups
        .iter()
        .filter(|group| group.is_lost_without(me, &stopping))
        .find_map(|group| group.needs(me, &stopping))
    {
        None => Ok(()),
        Some(why) => {
            let detail = format!("{why}, or pass --force (force=true)");
            Err(Problem::new(
                StatusCode::CONFLICT,
                "needs_majority",
                "A Raft group needs this node",
                detail,
            ))
        }
    }
}

/// Refuses unless each group in which `name` votes keeps a caught-up majority without it. With `hold`,
/// other checks then count `name` as stopped for that time, or until it has started again.
pub(crate) async fn check_stop(
    node: &ClusterHost,
    catalogue: &Catalogue,
    name: &NodeName,
    hold: Option<Duration>,
) -> Result<(), Problem> {
    let was_held = check_once(node, catalogue, name, false).await?;
    let Some(hold) = hold else { return Ok(()) };
    catalogue.mark(name, Mark::Stop, hold).await.map_err(|error| kv_problem(&error))?;
    let checked = check_once(node, catalogue, name, !was_held).await.map(drop);
    if checked.is_err() && !was_held {
        // If this fails, the mark expires.
        drop(catalogue.unmark(name, Mark::Stop).await);
    }
    checked
}

/// Returns whether `name` has a hold. `is_new` says that the caller has just made that hold.
async fn check_once(
    node: &ClusterHost,
    catalogue: &Catalogue,
    name: &NodeName,
    is_new: bool,
) -> Result<bool, Problem> {
    let marks = catalogue
        .marks()
        .await
        .map_err(|error| not_safe(name, &format!("group main does not answer: {error}")))?;
    let ((survey, mut stopping), other_need) =
        tokio::join!(Box::pin(survey(node, catalogue, name)), catalogue.other_need(name));
    let groups = survey.majorities(&BTreeSet::new());
    if node.cluster().view().get(name).is_none() && !groups.iter().any(|it| it.has_voter(name)) {
        return Err(no_member(name));
    }
    // The maker of a hold just after a new one sees that one, and withdraws.
    let own = marks.get(&(name.clone(), Mark::Stop));
    let others =
        BTreeSet::from_iter(held(&marks, own.copied().filter(|_| is_new).unwrap_or(u64::MAX)));
    stopping.extend(others.iter().cloned());
    stopping.remove(name);
    let mut why = None;
    for group in &groups {
        if let Some(need) = group.needs(name, &stopping)
            && !is_former_shard(node, catalogue, &survey, &group.group).await
        {
            why = Some(need);
            break;
        }
    }
    why = why.or_else(|| survey.needs_silent(name));
    if why.is_none() {
        // A shard has no record until this release has led it.
        let mut shards = node.service::<ShardsCapability>().shards().groups_of(name).await;
        shards.retain(|shard| survey.may_hide(name, shard));
        let unreported = shards.iter().find(|shard| groups.iter().all(|it| it.group != **shard));
        why = unreported.map(|group| format!("{name} may have the only copy of group {group}"));
    }
    let why = match why {
        None => catalogue.global_need(name, &survey).await.or(other_need),
        why => why,
    };
    let Some(mut why) = why else { return Ok(own.is_some()) };
    if !others.is_empty() {
        let others = Vec::from_iter(others.iter().map(NodeName::as_str)).join(", ");
        why += &format!(
            " (a hold counts {others} as stopped; `purlin safe-to-stop NODE --release` ends an unused one)"
        );
    }
    Err(not_safe(name, &why))
}

/// Whether `group` is a shard that no node has opened and no store uses. A node that has missed its end keeps its log.
async fn is_former_shard(
    node: &ClusterHost,
    catalogue: &Catalogue,
    survey: &Survey,
    group: &str,
) -> bool {
    catalogue.owner(group) == Some(GroupMembers::Balancer)
        && survey.replicas.values().all(|it| it.get(group).is_none_or(|it| !it.is_open))
        && !node.service::<ShardsCapability>().shards().has_group(group).await
}

/// Ends the hold of `name`. Returns whether it had one.
pub(crate) async fn release_stop(
    node: &ClusterHost,
    catalogue: &Catalogue,
    name: &NodeName,
) -> Result<bool, Problem> {
    let marks = catalogue.marks().await.map_err(|error| kv_problem(&error))?;
    if !marks.contains_key(&(name.clone(), Mark::Stop)) {
        return node.cluster().view().get(name).map(|_| false).ok_or_else(|| no_member(name));
    }
    catalogue.unmark(name, Mark::Stop).await.map(|()| true).map_err(|error| kv_problem(&error))
}

fn no_member(name: &NodeName) -> Problem {
    let detail = format!("{name} is no member: see `purlin members`");
    Problem::new(StatusCode::NOT_FOUND, "no_member", "No such member", detail)
}

fn not_safe(name: &NodeName, why: &str) -> Problem {
    Problem::new(
        StatusCode::CONFLICT,
        "not_safe",
        "The node is not safe to stop",
        format!("{name} is not safe to stop: {why}"),
    )
    .with_outcome(Outcome::NotDone, &Advice::Retry)
}

/// Lists the nodes whose hold was made before `revision`.
fn held(marks: &Marks, revision: u64) -> impl Iterator<Item = NodeName> {
    let earlier =
        marks.iter().filter(move |((_, mark), made)| *mark == Mark::Stop && **made < revision);
    earlier.map(|((node, _), _)| node.clone())
}

/// Returns the logs and links that a stop of `name` relies on, and the nodes that are draining or about to.
async fn survey(
    node: &ClusterHost,
    catalogue: &Catalogue,
    name: &NodeName,
) -> (Survey, BTreeSet<NodeName>) {
    let (all, view) = (Selector::all(), node.cluster().view());
    let (mut survey, intents) = tokio::join!(
        groups::survey(node, catalogue),
        node.rpc().multi_call(&all, Catalogue::WILL_DRAIN, &(), REPLY_TIMEOUT)
    );
    catalogue.test_links(&mut survey, name).await;
    let intents =
        intents.into_iter().filter(|(_, reply)| matches!(reply, Ok(true))).map(|(id, _)| id.name);
    let draining = view.members.iter().filter(|it| it.meta.draining).map(|it| it.name().clone());
    let own = catalogue.will_drain().then(|| node.id().name.clone());
    (survey, intents.chain(draining).chain(own).collect())
}
