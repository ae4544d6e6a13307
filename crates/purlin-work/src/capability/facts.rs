//! Measures the job store.

use std::time::Duration;

use purlin_host::{
    Facts, Host,
    measure::{ITEMS_MAX, NodeFacts, Usage, WorkFacts, keep_worst, shortened},
};

use super::{JobService, WorkStore};
use crate::engine::{KindView, Query, QueryResult, limits::BATCH_KIND};

/// How long a member waits for its store. The collecting node waits two seconds for the member.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the collecting node waits for its store. It covers an election.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(4);

/// Only the collecting node reads a shared store, because the invariants cover every job.
pub(super) async fn measure(service: &JobService, host: &Host, facts: &mut Facts) {
    let Some(work) = service.if_started() else { return };
    let (is_collector, store, settings) =
        (facts.is_collector(), service.store.kind, host.settings());
    let facts = &mut *facts.node;
    facts.used.get_or_insert_default().push("work".to_owned());
    let has_file = settings.is_set("work.file");
    facts.unused.get_or_insert_default().retain(|key| key != "exec.enabled" || !has_file);
    let mut found = WorkFacts::default();
    found.is_local = store == WorkStore::Embedded;
    #[cfg(feature = "postgres")]
    {
        found.outbox = outbox_problem(service).as_deref().map(shortened);
    }
    if is_collector || found.is_local {
        let read = async {
            for query in [Query::Status, Query::Kinds, Query::Queues, Query::Violations] {
                match work.query(query).await {
                    Ok(answer) => add(host, store, answer, &mut found, facts),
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

/// Describes why the outbox is not drained completely.
#[cfg(feature = "postgres")]
fn outbox_problem(service: &JobService) -> Option<String> {
    let mut alarms = service.work.alarms().current().into_iter();
    super::startup::outbox_problem(&service.outbox)
        .or_else(|| alarms.find(|alarm| alarm.code == "outbox").map(|alarm| alarm.text))
}

fn add(
    host: &Host,
    store: WorkStore,
    answer: QueryResult,
    found: &mut WorkFacts,
    facts: &mut NodeFacts,
) {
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
                if !has_runner(host, store, &kind) {
                    let item = (kind.name.clone(), kind.counts.unfinished());
                    keep_worst(&mut found.unknown_kinds, item, |item| item.1);
                }
                keep_worst(&mut found.parked, (kind.name, kind.counts.parked), |item| item.1);
            }
        }
        QueryResult::Queues(queues) => {
            let now_ms = host.clock().wall().as_millis();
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
fn has_runner(host: &Host, store: WorkStore, kind: &KindView) -> bool {
    let Ok(view) = host.cluster().map(purlin_cluster::Cluster::view) else { return true };
    // Nodes can share a database without forming a cluster.
    let has_outsiders = store == WorkStore::Postgres;
    kind.nodes.iter().any(|name| {
        let member = view.members.iter().find(|member| member.name().as_str() == name);
        member.map_or(has_outsiders, |member| member.is_reachable())
    })
}
