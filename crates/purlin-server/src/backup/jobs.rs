//! Copies and restores jobs and workflows.

use std::{collections::BTreeSet, time::Duration};

use purlin::{
    Node,
    work::{
        Work, WorkCapability, WorkError, WorkStore,
        engine::{Command, Query, QueryResult},
        store::StoreError,
    },
};
use purlin_cluster::view::Selector;
use purlin_net::rpc::Method;
use purlin_route::Problem;
use purlin_work_front::work_problem;
use tokio::time::timeout;

use super::{export::partial_node, format::Record};

/// Replies once the member has stored the retention of its settings.
const STORE_RETENTION: Method<(), ()> = Method::new("purlin.backup.job-retention");
const STORE_RETENTION_WITHIN: Duration = Duration::from_secs(15);

/// Registers the RPC handler for the restore of another node.
pub(super) fn register_rpc(node: &Node) {
    // The node owns the handler, so capturing the node would create a reference cycle.
    let host = node.host().downgrade();
    let served = node.rpc().serve(STORE_RETENTION, move |_, ()| {
        let host = host.upgrade();
        async move {
            if let Some(Ok(jobs)) = host.as_ref().map(|it| it.get::<WorkCapability>()) {
                timeout(STORE_RETENTION_WITHIN, jobs.retention_stored()).await.ok();
            }
            Ok(())
        }
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the RPC of a restore of jobs is already registered");
    }
}

/// Lets the nodes of the store write their retention now. They do that at the first use of the store, and would
/// otherwise overwrite the backup's record of the job history.
async fn store_retentions(node: &Node) {
    let Ok(jobs) = node.host().get::<WorkCapability>() else { return };
    timeout(STORE_RETENTION_WITHIN, jobs.retention_stored()).await.ok();
    if jobs.parts().1 == WorkStore::Replicated {
        node.rpc().multi_call(&Selector::all(), STORE_RETENTION, &(), STORE_RETENTION_WITHIN).await;
    }
}

/// Copies the jobs, and removes the job store's group from the `groups` that a backup omits.
pub(super) async fn read(
    node: &Node,
    groups: &mut BTreeSet<String>,
) -> Result<Vec<Record>, Problem> {
    let has_group = groups.remove(purlin_api::raft::JOB_GROUP);
    match node.jobs_if_used().await {
        Some(work) => read_jobs(work).await.map_err(work_problem),
        None if has_group => Err(partial_node(node, "does not use the replicated job store")),
        None => Ok(Vec::new()),
    }
}

/// Loads one page. Returns the jobs that are missing afterwards, each with the reason.
pub(super) async fn write(node: &Node, page: &[u8]) -> Result<Vec<(String, String)>, Problem> {
    let is_first = Command::raise_tokens_after_restore(page, 0).is_some();
    if is_first {
        store_retentions(node).await;
    }
    match load_jobs(node.jobs(), page.to_vec()).await.map_err(work_problem)? {
        Some(why) => missing_jobs(node.jobs(), page, why).await.map_err(work_problem),
        None => Ok(Vec::new()),
    }
}

async fn read_jobs(work: &Work) -> Result<Vec<Record>, WorkError> {
    let total =
        if let QueryResult::Status(it) = work.query(Query::Status).await? { it.jobs } else { 0 };
    let (mut records, mut cursor) = (Vec::new(), None);
    while let QueryResult::Backup { page, next } = work.query(Query::Backup { cursor }).await? {
        let count = if next.is_some() { 0 } else { total };
        records.push(Record::Jobs { page: Vec::from(page).into(), count });
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    Ok(records)
}

/// Loads one page of jobs. Returns a refusal as text, so that the rest of the backup is restored.
async fn load_jobs(work: &Work, page: Vec<u8>) -> Result<Option<String>, WorkError> {
    // The query waits until the store is open. The store takes larger commands than `Work::execute`.
    work.query(Query::Status).await?;
    Box::pin(work.restore_kinds(&page)).await?;
    let page = Command::page_to_restore(page);
    let raise = Command::raise_tokens_after_restore(&page, work.clock().wall().as_millis());
    let commands =
        Vec::from_iter([Command::LoadBackup { page: page.into() }].into_iter().chain(raise));
    match work.store().execute(&commands).await {
        Ok(replies) => Ok(replies.into_iter().find_map(|it| Some(it.into_result().err()?.message))),
        Err(error @ StoreError::TooLarge(_)) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Names each job of a refused page that the store does not have, with the reason.
async fn missing_jobs(
    work: &Work,
    page: &[u8],
    why: String,
) -> Result<Vec<(String, String)>, WorkError> {
    let named = |id| (format!("job {id}"), format!("its page of the backup was refused: {why}"));
    Ok(match Box::pin(work.missing_jobs(page)).await? {
        Some(ids) => ids.into_iter().map(named).collect(),
        None => vec![("jobs".to_owned(), why)],
    })
}

#[cfg(test)]
mod tests {
    use purlin::work::testing::TestWork;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refused_page_reports_each_job_that_is_missing() {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        for (work, kinds) in [(&old, &["a", "a", "a"][..]), (&new, &["a", "b"][..])] {
            work.enqueue_all(kinds.iter().map(|kind| work.job(kind, &()))).await.unwrap();
        }
        let answer = old.query(Query::Backup { cursor: Some(0) }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        let why = load_jobs(&new, page.to_vec()).await.unwrap().unwrap();
        let missing = missing_jobs(&new, &page, why).await.unwrap();
        assert_eq!(Vec::from_iter(missing.iter().map(|it| &it.0)), ["job 2", "job 3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_page_of_jobs_reaches_the_store_and_never_aborts_the_restore() {
        for (bytes, cause) in [(5 << 19, "format 0"), (4 << 20, "exceeds limit")] {
            let refusal = load_jobs(&TestWork::live(), vec![0; bytes]).await.unwrap().unwrap();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}
