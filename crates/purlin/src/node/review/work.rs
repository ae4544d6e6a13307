//! Measures the job store.

use std::time::Duration;

use purlin_review::{NodeFacts, Usage, WorkFacts};
use purlin_work::engine::{KindView, Query, QueryResult, limits::BATCH_KIND};

use super::measure::{ITEMS_MAX, keep_worst, shortened};
use crate::{Node, config::WorkStore};

/// How long a member waits for its store. The collecting node waits two seconds for the member.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the collecting node waits for its store. It covers an election.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(4);

/// Only the collecting node reads a shared store, because the invariants cover every job.
pub(super) async fn measure(node: &Node, facts: &mut NodeFacts, is_collector: bool) {
    let Some(work) = node.jobs_if_started() else { return };
    facts.used.get_or_insert_default().push("work".to_owned());
    let file = &node.config().work.file;
    facts.unused.get_or_insert_default().retain(|key| key != "exec.enabled" || file.is_none());
    let mut found = WorkFacts::default();
    found.is_local = node.config().work.store == WorkStore::Embedded;
    #[cfg(feature = "postgres")]
    {
        found.outbox = node.job_service().outbox_problem().as_deref().map(shortened);
    }
    if is_collector || found.is_local {
        let read = async {
            for query in [Query::Status, Query::Kinds, Query::Queues, Query::Violations] {
                match work.query(query).await {
                    Ok(answer) => add(node, answer, &mut found, facts),
                    Err(error) => return Some(shortened(&error.to_string())),
                }
            }
            None
        };
        let within = if is_collector { COLLECTOR_TIMEOUT } else { MEMBER_TIMEOUT };
        let error = tokio::time::timeout(within, read).await;
        found.error = error.unwrap_or_else(|_| Some(format!("no answer within {within:?}")));
    }
    facts.work = Some(found);
}

fn add(node: &Node, answer: QueryResult, found: &mut WorkFacts, facts: &mut NodeFacts) {
    match answer {
        QueryResult::Status(status) => {
            let usage = |name: &str, used, of| Usage { name: name.to_owned(), used, of };
            facts.limits.get_or_insert_default().extend([
                usage("work.jobs_max", status.jobs, status.capacity.jobs_max),
                usage("work.bytes_max", status.bytes, status.capacity.bytes_max),
            ]);
            found.long_journals = status.long_journals.iter().copied().take(ITEMS_MAX).collect();
        }
        QueryResult::Kinds(kinds) => {
            for kind in kinds.into_iter().filter(|kind| kind.name != BATCH_KIND) {
                if !has_runner(node, &kind) {
                    let item = (kind.name.clone(), kind.counts.unfinished());
                    keep_worst(&mut found.unknown_kinds, item, |item| item.1);
                }
                keep_worst(&mut found.parked, (kind.name, kind.counts.parked), |item| item.1);
            }
        }
        QueryResult::Queues(queues) => {
            let now_ms = node.clock().wall().as_millis();
            for queue in queues {
                let paused_ms = queue.settings.paused_at.map_or(0, |at| now_ms.saturating_sub(at));
                keep_worst(&mut found.paused_ms, (queue.name, paused_ms), |item| item.1);
            }
        }
        QueryResult::Violations(all) => {
            found.violations = all.iter().take(ITEMS_MAX).map(|text| shortened(text)).collect();
        }
        _ => {}
    }
}

/// The store still lists a node that crashed while idle, so this checks the membership too.
fn has_runner(node: &Node, kind: &KindView) -> bool {
    let view = node.cluster().view();
    // Nodes can share a database without forming a cluster.
    let has_outsiders = node.config().work.store == WorkStore::Postgres;
    kind.nodes.iter().any(|name| {
        let member = view.members.iter().find(|member| member.name().as_str() == name);
        member.map_or(has_outsiders, |member| member.is_reachable())
    })
}
