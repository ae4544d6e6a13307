//! The recorded state of a restore, and the requests that it refuses.

use axum::http::{StatusCode, Uri};
use purlin::{
    Node,
    host::{
        restoring::{Mark, Permit, Record, Takeover, Unaware},
        selection::Selection,
    },
};
use purlin_access::Service;
use purlin_core::{Advice, Outcome};
use purlin_endpoint::{Declaration, GrantRule};
use purlin_route::{Params, Problem, input::path_argument};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    contents::{CRDTS, FLAGS, JOBS, KEYS, PARTS},
    loss,
};
use crate::access::query_pairs;

const PIPELINES: &str = "pipelines";
const REPLACED: &str = "this restore was abandoned or replaced, or this node has restarted";

/// An unfinished restore. Until it ends, its parts refuse clients and their background work waits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RestoreState {
    /// The `id` with which the restore last began.
    pub id: String,
    /// The parts that are not complete. Empty for all.
    pub only: Vec<String>,
    /// The parts that are not restored.
    pub skip: Vec<String>,
    /// The kinds of parts that had data before. They keep what the backup lacks.
    pub merged: Vec<String>,
    /// The number of pages that a repeated restore need not send.
    pub pages_done: u64,
    /// Whether the parts are complete and serve clients, and only their background work waits.
    pub is_paused: bool,
    /// Whether the background work of all restored parts waits, even of the complete ones.
    pub holds_work: bool,
}

impl RestoreState {
    pub(super) fn of(record: Record) -> Self {
        let holds_work = record.held.is_some();
        let Record { id, pending: Selection { only, skip }, merged, pages_done, is_paused, .. } =
            record;
        Self { id, only, skip, merged, pages_done, is_paused, holds_work }
    }
}

/// Reads the parameters `only` and `skip`.
pub(crate) fn selection(node: &Node, params: &Params) -> Result<Selection, Problem> {
    let invalid = |detail| Problem::bad_input("only", "", "names of parts", detail);
    let selection = Selection::parse(params.get("only"), params.get("skip")).map_err(invalid)?;
    let parts = node.host().backup_parts().into_iter().map(|(name, _)| name);
    let others = parts.filter(|it| super::contents::part_of(it) == *it && !PARTS.contains(it));
    let known = Vec::from_iter(PARTS.into_iter().chain(others));
    let is_known = |it: &&String| known.contains(&it.split('/').next().unwrap_or_default());
    match selection.only.iter().chain(&selection.skip).find(|it| !is_known(it)) {
        Some(name) if params.get("id").or_else(|| params.get("restore")).is_none() => {
            Err(invalid(format!("there is no part {name:.80?}: use {}", known.join(", "))))
        }
        _ => Ok(selection),
    }
}

/// Stores `record` on all members. Returns those that cannot follow it.
pub(super) async fn record(node: &Node, record: Record) -> Result<Unaware, Problem> {
    node.host().record_restore(record).await.map_err(not_recorded)
}

/// Stops the command of the unfinished restore if `takes_over` accepts its record.
pub(super) async fn take_over(
    node: &Node,
    takes_over: impl FnOnce(&Record) -> bool,
) -> Result<Takeover, Problem> {
    let takeover = node.host().take_over_restore(takes_over).await;
    takeover.map_err(|why| unfinished(StatusCode::CONFLICT, why))
}

/// As [`record`], but fails if another command has changed the record since `takeover`.
pub(super) async fn replace(
    node: &Node,
    takeover: Takeover,
    record: Record,
) -> Result<Unaware, Problem> {
    node.host().replace_restore(takeover, record).await.map_err(not_recorded)
}

pub(crate) fn not_recorded(why: String) -> Problem {
    Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "not_recorded",
        "The restore is not recorded",
        why,
    )
}

/// Records the progress of the unfinished restore.
pub(crate) async fn update(node: &Node, state: RestoreState) -> Result<(), Problem> {
    let RestoreState { id, only, skip, pages_done, is_paused, holds_work, .. } = state;
    let _permit = permit(node, &id).await?;
    let (before, pending) = (current(node)?, Selection { only, skip });
    // The first update has all selected parts.
    let held = holds_work.then(|| before.held.clone().unwrap_or_else(|| pending.clone()));
    let held = held.map(with_pipelines);
    let pending = held.clone().filter(|_| is_paused).unwrap_or(pending);
    let mut next = Record { pending, pages_done, is_paused, held, ..before.clone() };
    if is_paused {
        next.node = None;
        next.complete_embedded();
    }
    mark_pipelines(node, &before, &mut next);
    record(node, next).await.map(drop)
}

/// Notes in `next` that the ledgers of pipelines are as old as their sinks, if `restore` has them. Their audit would
/// otherwise take a timeline that this restore has begun for a failover.
fn mark_pipelines(node: &Node, restore: &Record, next: &mut Record) {
    if restore.restored_at.get(PIPELINES) == Some(&restore.began_at) {
        next.raise(PIPELINES, Mark::Restored, node.clock().wall().as_millis() * 1_000);
    }
}

/// Adds the pipelines to a pause of all events or jobs, which they read and write.
fn with_pipelines(mut held: Selection) -> Selection {
    if (held.has("events") || held.has(JOBS)) && !held.has(PIPELINES) && !held.skips(PIPELINES) {
        held.only.push(PIPELINES.to_owned());
    }
    held
}

/// Returns the record that follows a complete restore.
pub(super) fn completed(mut restore: Record) -> Record {
    restore.complete_embedded();
    restore.ended()
}

/// Ends the restore of the command `id`, and returns its last state.
pub(crate) async fn finish(node: &Node, id: &str) -> Result<RestoreState, Problem> {
    let _permit = permit(node, id).await?;
    let before = current(node)?;
    let mut next = completed(before.clone());
    mark_pipelines(node, &before, &mut next);
    record(node, next).await.map(|_| RestoreState::of(before))
}

/// Ends the pause of a complete restore, and returns its last state. With an `id`, it must be the restore of that command.
pub(crate) async fn resume(node: &Node, id: Option<&str>) -> Result<RestoreState, Problem> {
    let takeover = take_over(node, |_| false).await?;
    let before = current(node)?;
    if id.is_some_and(|id| before.id != id) {
        return Err(no_restore(REPLACED));
    } else if !before.is_paused {
        return Err(unfinished(StatusCode::CONFLICT, before.explain()));
    }
    replace(node, takeover, node.host().restoring().ended()).await.map(|_| RestoreState::of(before))
}

/// Opens the parts of the unfinished restore, and returns its last state. If none is running, it lets the lost stores begin empty.
pub(crate) async fn abandon(node: &Node) -> Result<RestoreState, Problem> {
    let takeover = take_over(node, |_| true).await?;
    let known = node.host().restoring().unfinished();
    if known.as_ref().is_none_or(|it| it.is_paused) {
        let lost = loss::lost(node).await;
        loss::check_members(node, &lost).await?;
        loss::accept(node, known.unwrap_or_else(|| node.host().restoring().ended()), &lost).await?;
        if !lost.is_empty() {
            let only = lost.into_iter().map(str::to_owned).collect();
            return Ok(RestoreState { only, ..RestoreState::default() });
        }
    }
    let before = current(node)?;
    if before.is_paused {
        return Err(unfinished(StatusCode::CONFLICT, before.explain()));
    }
    // The original cluster may still run the jobs, so an abandoned restore stays paused.
    let next = match before.held.clone() {
        Some(pending) => Record { pending, is_paused: true, node: None, ..before.clone() },
        None => node.host().restoring().ended(),
    };
    replace(node, takeover, next).await.map(|_| RestoreState::of(before))
}

fn current(node: &Node) -> Result<Record, Problem> {
    let record = node.host().restoring().unfinished();
    record.ok_or_else(|| no_restore("no restore is unfinished or paused"))
}

fn no_restore(detail: &str) -> Problem {
    Problem::new(StatusCode::CONFLICT, "no_restore", "There is no such restore", detail)
}

/// Returns the right to write for the command `id`, unless another command has taken its restore over.
pub(crate) async fn permit<'a>(node: &'a Node, id: &str) -> Result<Permit<'a>, Problem> {
    let restoring = node.host().restoring();
    restoring.permit(id).await.ok_or_else(|| {
        let serving = restoring.unfinished().filter(|it| it.id == id).and_then(|it| it.node);
        match serving.filter(|it| it != node.id().name.as_str()) {
            Some(other) => no_restore(&format!(
                "this restore runs through {other}: send all its requests to one node, not to a load balancer"
            )),
            None => no_restore(REPLACED),
        }
    })
}

pub(super) fn unfinished(status: StatusCode, detail: String) -> Problem {
    let advice = if status == StatusCode::CONFLICT { Advice::GiveUp } else { Advice::Retry };
    Problem::new(status, "restore_unfinished", "A restore has not ended", detail)
        .with_outcome(Outcome::NotDone, &advice)
}

/// Refuses a request for a part that is being restored. The handles refuse too, but a read of a CRDT or a flag
/// cannot fail, a watch or a request for jobs would wait, and an append would first create its scope.
pub(crate) fn admit(node: &Node, endpoint: &Declaration, uri: &Uri) -> Result<(), Problem> {
    let is_closed = |pending: &Selection| {
        let name = |name| {
            let in_query = || query_pairs(uri).find(|it| it.0 == name).map(|it| it.1);
            path_argument(endpoint, uri, name).ok().or_else(in_query)
        };
        let part = match service_of(endpoint.grant, &|it| name(it).unwrap_or_default()) {
            Some(Service::Kv) => {
                name("store").map_or_else(|| KEYS.to_owned(), |it| format!("shards/{it}"))
            }
            Some(Service::State) => CRDTS.to_owned(),
            Some(Service::Flags) => FLAGS.to_owned(),
            Some(Service::Tenants) => {
                let key = name("key").or_else(|| name("prefix")).unwrap_or_default();
                format!("cells/{}", key.split('/').next().unwrap_or_default())
            }
            Some(Service::Events) => format!("events/{}", name("scope").unwrap_or_default()),
            Some(Service::Jobs) => JOBS.to_owned(),
            _ => return false,
        };
        pending.has(&part)
    };
    let refusal = node.host().restoring().refusal(is_closed);
    refusal.map_or(Ok(()), |why| Err(unfinished(StatusCode::SERVICE_UNAVAILABLE, why)))
}

fn service_of(rule: GrantRule, argument: &dyn Fn(&'static str) -> String) -> Option<Service> {
    match rule {
        GrantRule::Whole(it)
        | GrantRule::Body(it)
        | GrantRule::Path(it, _)
        | GrantRule::Query(it, _) => Some(it),
        GrantRule::By(name, rule) => service_of(rule(&argument(name)), argument),
        _ => None,
    }
}
