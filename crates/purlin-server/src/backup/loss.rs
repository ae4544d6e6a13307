//! Decides when a store in PostgreSQL may begin empty, after its database was lost.

use std::time::Duration;

use axum::http::StatusCode;
use purlin::{
    Node,
    host::{
        restoring::{Mark, Record, exempt},
        selection::Selection,
    },
};
use purlin_cluster::view::Selector;
use purlin_net::rpc::Method;
use purlin_route::Problem;
use tokio::time::{sleep, timeout};

use super::{format::BackupSummary, state};

/// Returns the member's stores in PostgreSQL that it has not found lost.
const KEPT: Method<(), Vec<String>> = Method::internal("purlin.backup.kept-stores");
const PROBE_WITHIN: Duration = Duration::from_secs(5);
/// The time for the requests that began before a restore to fail. They must not reach the new tables.
const REQUESTS_END_WITHIN: Duration = Duration::from_secs(2);

/// Registers the RPC handler for the restore of another node.
pub(super) fn register_rpc(node: &Node) {
    // The node owns the handler, so capturing the node would create a reference cycle.
    let host = node.host().downgrade();
    let served = node.rpc().serve(KEPT, move |_, ()| {
        let host = host.upgrade();
        async move {
            let Some(host) = host else { return Ok(Vec::new()) };
            let stores = Box::pin(probe(&host)).await.into_iter();
            Ok(stores
                .filter(|it| !host.restoring().lost().contains(it))
                .map(str::to_owned)
                .collect())
        }
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the RPC about lost stores is already registered");
    }
}

/// Connects to each store in PostgreSQL, which notices a loss or its end. Returns their names.
async fn probe(host: &purlin::host::Host) -> Vec<&'static str> {
    let stores = [("events", "events"), ("work", "jobs")].into_iter();
    let stores = Vec::from_iter(
        stores.filter(|it| host.settings().is_set(&format!("{}.postgres_url_file", it.0))),
    );
    let connect = async {
        for (name, part) in host.backup_parts() {
            if stores.iter().any(|it| it.0 == name) {
                drop(part.pin().await);
            }
        }
        // A store that has not opened connects twice a second.
        #[cfg(feature = "work")]
        if let Some(jobs) = host.started::<purlin::work::WorkCapability>()
            && stores.iter().any(|it| it.0 == "work")
            && !host.restoring().lost().contains(&"jobs")
        {
            drop(jobs.pin().await);
        }
    };
    timeout(PROBE_WITHIN, exempt(Box::pin(connect))).await.ok();
    stores.into_iter().map(|it| it.1).collect()
}

/// Lists the stores that this node finds lost now.
pub(super) async fn lost(node: &Node) -> Vec<&'static str> {
    Box::pin(probe(node.host())).await;
    node.host().restoring().lost()
}

/// Returns those of the `lost` stores that a restore of `selection` fills. Refuses to fill a part of one, because the
/// rest would then take writes too.
pub(super) async fn filled(
    node: &Node,
    mut lost: Vec<&'static str>,
    summary: &BackupSummary,
    selection: &Selection,
) -> Result<Vec<&'static str>, Problem> {
    lost.retain(|part| selection.may_have(part) && !summary.missing.contains_key(*part));
    // The file does not have the scopes that its backup has skipped.
    let skips_scope =
        selection.skip.iter().any(|it| it.starts_with("events/") && !summary.skip.contains(it));
    if let Some(part) =
        lost.iter().find(|it| !selection.has(it) || (**it == "events" && skips_scope))
    {
        return Err(refusal(format!(
            "the database has lost all {part}: restore all of them with --only {part}, or first accept the loss with `purlin restore --abandon`"
        )));
    }
    check_members(node, &lost).await.map(|()| lost)
}

/// Refuses if another member still has one of the stores `lost`. The cluster would then use two databases.
pub(super) async fn check_members(node: &Node, lost: &[&str]) -> Result<(), Problem> {
    if lost.is_empty() {
        return Ok(());
    }
    for (member, kept) in node.rpc().multi_call(&Selector::all(), KEPT, &(), PROBE_WITHIN * 2).await
    {
        if let Some(part) = kept.unwrap_or_default().iter().find(|it| lost.contains(&it.as_str())) {
            let (own, other) = (&node.id().name, &member.name);
            return Err(refusal(format!(
                "the database of {own} lacks the {part}, but {other} finds no empty database: give all members the same URL"
            )));
        }
    }
    Ok(())
}

/// Stores `record`, and lets the stores `lost` begin empty.
pub(super) async fn accept(node: &Node, mut record: Record, lost: &[&str]) -> Result<(), Problem> {
    if lost.is_empty() {
        return Ok(());
    } else if !record.id.is_empty() {
        sleep(REQUESTS_END_WITHIN).await;
    }
    for part in lost {
        let earlier = node.host().restoring().mark(part, Mark::Lost).unwrap_or(0);
        record.raise(part, Mark::Lost, (node.clock().wall().as_millis() * 1_000).max(earlier + 1));
    }
    state::record(node, record).await.map(drop)
}

fn refusal(detail: String) -> Problem {
    Problem::new(StatusCode::CONFLICT, "store_lost", "The database has lost a store", detail)
}
