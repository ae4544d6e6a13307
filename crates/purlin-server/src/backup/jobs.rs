//! Copies and restores jobs and workflows.

use std::{collections::BTreeSet, time::Duration};

use purlin::{
    Node,
    host::{BackupError, Page, cut::Source},
    work::{
        Work, WorkCapability, WorkError, WorkStore, backup,
        engine::{Command, JobFilter, Query, QueryResult, paused_cron_in_backup},
        store::StoreError,
    },
};
use purlin_cluster::view::Selector;
use purlin_net::rpc::Method;
use purlin_route::Problem;
use purlin_work_front::work_problem;
use tokio::time::timeout;

use super::{
    contents::JOBS,
    export::partial_node,
    format::{BackupSummary, Record},
};

/// Replies once the member has stored the retention of its settings.
const STORE_RETENTION: Method<(), ()> = Method::internal("purlin.backup.job-retention");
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
    source: &Source,
    groups: &mut BTreeSet<String>,
) -> Result<Vec<Record>, Problem> {
    let has_group = groups.remove(purlin_api::raft::JOB_GROUP);
    if !source.selection.has(JOBS) {
        return Ok(Vec::new());
    }
    let read = match (node.jobs_if_used().await, source.cut.as_deref()) {
        (None, _) if has_group => {
            return Err(partial_node(node, "does not use the replicated job store"));
        }
        (_, Some(cut)) if backup::is_in(cut) => {
            read_jobs(|query| async move { backup::query_at(cut, &query).await }, true).await
        }
        (Some(work), None) => read_jobs(|query| work.query(query), false).await,
        _ => Ok(Vec::new()),
    };
    read.or_else(|error| source.omit([JOBS.to_owned()], error).map(|()| Vec::new()))
        .map_err(work_problem)
}

/// Returns the value of [`BackupSummary::job_store`].
pub(super) async fn store_name(node: &Node, source: &Source) -> Option<String> {
    let kind = node.host().started::<WorkCapability>()?.parts().1;
    if kind != WorkStore::Postgres {
        return Some(kind.as_str().to_owned());
    }
    let installation = backup::installation(source.cut.as_deref()?).await?;
    Some(format!("{kind} {:016x}", purlin_core::Fnv1a::hash(&installation)))
}

/// Returns a job that the store has kept while its cluster used the store of `backup`. `own` describes the cluster's
/// present data.
pub(super) async fn find_stale(
    node: &Node,
    backup: &BackupSummary,
    own: &BackupSummary,
) -> Result<Option<u64>, Problem> {
    let is_same_cluster = super::export::history(node).iter().any(|it| backup.history.contains(it));
    let is_other = backup.job_store.is_some() && own.job_store != backup.job_store;
    let restored_at = node.host().restoring().restored_at(JOBS).unwrap_or(0);
    if !is_other || !is_same_cluster || restored_at / 1_000 > backup.taken_at_ms {
        return Ok(None);
    }
    let mut cursor = None;
    loop {
        let query = Query::List { filter: JobFilter::default(), cursor, limit: u32::MAX };
        let QueryResult::List(page) = node.jobs().query(query).await.map_err(work_problem)? else {
            return Ok(None);
        };
        let stale = page.jobs.iter().find(|it| it.created_at < backup.taken_at_ms);
        if stale.is_some() || page.next.is_none() {
            return Ok(stale.map(|it| it.id));
        }
        cursor = page.next;
    }
}

pub(super) fn is_embedded(node: &Node) -> bool {
    node.host().get::<WorkCapability>().is_ok_and(|it| it.parts().1 == WorkStore::Embedded)
}

/// Whether `node` has jobs that no other node has.
pub(super) async fn has_embedded(node: &Node) -> bool {
    let Some(work) = node.jobs_if_used().await else { return false };
    work.store().name() == WorkStore::Embedded.as_str()
        && !matches!(work.query(Query::Status).await, Ok(QueryResult::Status(it)) if it.jobs == 0)
}

/// Loads one page. Returns the jobs that are missing afterwards, each with the reason.
pub(super) async fn write(node: &Node, page: &[u8]) -> Result<Vec<(String, String)>, Problem> {
    let is_first = Command::raise_tokens_after_restore(page, 0).is_some();
    // A recorded restore keeps the nodes from writing until it ends.
    if is_first && !node.host().restoring().holds(JOBS) {
        store_retentions(node).await;
    }
    let (work, mut page) = (node.jobs(), page.to_vec());
    let has_jobs = node.host().restoring().is_merged(JOBS);
    let refused = work.refuse_jobs(&mut page, has_jobs).await.map_err(work_problem)?;
    let mut missing =
        Vec::from_iter(refused.into_iter().map(|(id, why)| (format!("job {id}"), why)));
    // The query waits until the store is open.
    work.query(Query::Status).await.map_err(work_problem)?;
    match Command::load_requests(&page) {
        // Only a store that gets requests or workflows loses its way back to release 0.1.2.
        Some(_) if Command::is_empty_page_of_requests(&page) => return Ok(missing),
        Some(command) => {
            let loaded = work.restore_requests(command).await;
            missing.extend(Box::pin(failure(node, "the keys of recent requests", loaded)).await?);
            return Ok(missing);
        }
        None => {}
    }
    let loaded = work.try_restore_kinds(&page).await;
    missing.extend(Box::pin(failure(node, "the options of job kinds", loaded)).await?);
    let announced = if work.restores_cut() { work.announce_restore(&page).await } else { Ok(()) };
    let refusal = match Box::pin(failure(node, "workflows", announced)).await? {
        Some((_, why)) => Some(why),
        None => load_jobs(work, page.clone()).await.map_err(work_problem)?,
    };
    if let Some(why) = refusal {
        missing.extend(missing_jobs(work, &page, why).await.map_err(work_problem)?);
    }
    if is_first && has_jobs {
        Box::pin(work.skip_enqueued_ticks()).await.map_err(work_problem)?;
    }
    Ok(missing)
}

/// Returns the failure of the part if the store has refused `what`, which needs an upgrade of its Raft group. A cluster
/// with a member of an earlier release can never take it, so its restore continues.
async fn failure(
    node: &Node,
    what: &str,
    loaded: Result<(), WorkError>,
) -> Result<Option<(String, String)>, Problem> {
    let why = match loaded {
        Ok(()) => return Ok(None),
        Err(WorkError::Store(StoreError::Unusable(why))) => {
            if matches!(super::cut::take(node).await, Ok(None)) {
                tracing::warn!(
                    why,
                    "a member runs an earlier release, which limits the restore of {what}"
                );
                return Ok(None);
            }
            format!("{} ({why})", backup::NEEDS_ALL_MEMBERS)
        }
        Err(error @ (WorkError::Refused(_) | WorkError::Store(StoreError::TooLarge(_)))) => {
            error.to_string()
        }
        Err(error) => return Err(work_problem(error)),
    };
    Ok(Some((JOBS.to_owned(), format!("{what} are not restored: {why}"))))
}

/// Removes the rows of the history from a page of the tables, and returns them as a page of the job store.
pub(super) fn take_history(capability: &str, page: &mut Page) -> Result<Option<Page>, BackupError> {
    let rows =
        if capability == "tables" { purlin::tables::take_job_history(page) } else { Vec::new() };
    (!rows.is_empty()).then(|| backup::page_of_rows(&rows)).transpose()
}

/// Restores the rows of the history in `page` through the job store, if that is in PostgreSQL or had jobs.
/// Returns the rest of the page.
pub(super) async fn write_history(
    node: &Node,
    capability: &str,
    mut page: Page,
) -> Result<Page, BackupError> {
    let Some(jobs) = node.host().started::<WorkCapability>() else { return Ok(page) };
    let part = node.host().backup_parts().into_iter().find(|it| it.0 == "work");
    if let Some((_, part)) = part.filter(|_| backup::takes_history_rows(jobs.parts().0))
        && let Some(history) = take_history(capability, &mut page)?
    {
        _ = jobs.start();
        part.restore(node.host(), history).await?;
    }
    Ok(page)
}

async fn read_jobs<F>(query: impl Fn(Query) -> F, is_cut: bool) -> Result<Vec<Record>, WorkError>
where
    F: Future<Output = Result<QueryResult, WorkError>>,
{
    let total = if let QueryResult::Status(it) = query(Query::Status).await? { it.jobs } else { 0 };
    let (mut records, mut cursor) = (Vec::new(), None);
    while let QueryResult::Backup { page, next } = query(Query::Backup { cursor }).await? {
        let count = if next.is_some() { 0 } else { total };
        records.push(Record::Jobs { page: Vec::from(page).into(), count });
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    cursor = is_cut.then_some(Query::REQUESTS);
    while cursor.is_some()
        && let QueryResult::Backup { page, next } = query(Query::Backup { cursor }).await?
    {
        records.push(Record::Jobs { page: Vec::from(page).into(), count: 0 });
        cursor = next;
    }
    Ok(records)
}

/// Loads one page of jobs. Returns a refusal as text, so that the rest of the backup is restored.
async fn load_jobs(work: &Work, mut page: Vec<u8>) -> Result<Option<String>, WorkError> {
    if let QueryResult::Status(status) = work.query(Query::Status).await? {
        page = Command::page_keeping_limits(page, &status);
    }
    let (paused, mut page) = (paused_cron_in_backup(&page), Command::page_to_restore(page));
    let cron = Command::take_cron(&mut page);
    let now_ms = work.clock().wall().as_millis();
    let raise = Command::raise_tokens_after_restore(&page, now_ms);
    let commands =
        Vec::from_iter([Command::LoadBackup { page: page.into() }].into_iter().chain(raise));
    let mut refusal = None;
    for batch in [commands].into_iter().chain(cron.into_iter().map(|it| vec![it])) {
        // The store takes larger commands than `Work::execute`.
        refusal = refusal.or(match work.load_backup(batch).await {
            Ok(replies) => replies.into_iter().find_map(|it| Some(it.into_result().err()?.message)),
            Err(error @ StoreError::TooLarge(_)) => Some(error.to_string()),
            Err(error) => return Err(error.into()),
        });
    }
    // A load keeps the entries that the cluster has, such as those of its work file.
    if !paused.is_empty() {
        Box::pin(work.restore_pauses(&paused)).await?;
    }
    Ok(refusal)
}

/// Names each job of a refused page that the store does not have, with the reason.
async fn missing_jobs(
    work: &Work,
    page: &[u8],
    why: String,
) -> Result<Vec<(String, String)>, WorkError> {
    let named = |id| (format!("job {id}"), format!("its page of the backup was refused: {why}"));
    Ok(match Box::pin(work.missing_jobs(page)).await? {
        Some(ids) => {
            work.note_refused(&ids);
            ids.into_iter().map(named).collect()
        }
        None => vec![("jobs".to_owned(), why)],
    })
}

#[cfg(test)]
mod tests {
    use purlin::work::{
        engine::{Action, Capacity, Retention, Selection},
        testing::TestWork,
    };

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
    async fn a_job_is_refused_if_a_different_job_has_the_id_of_its_dependency() {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        old.job("charge", &()).enqueue().await.unwrap();
        old.job("ship", &()).depends_on(1_u64).enqueue().await.unwrap();
        new.job("probe", &()).enqueue().await.unwrap();
        let answer = old.query(Query::Backup { cursor: Some(2) }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        new.note_refused(&[1]);
        let refused = new.refuse_jobs(&mut page.to_vec(), true).await.unwrap();
        assert!(refused[&2].contains("waits for job 1"), "{refused:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_is_refused_if_a_different_job_has_the_id_of_one_that_it_awaits_on_a_later_page()
    {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        old.batch().job(old.job("resize", &())).enqueue().await.unwrap();
        new.enqueue_all(["gone", "probe"].map(|kind| new.job(kind, &()))).await.unwrap();
        for action in [Action::Cancel, Action::Delete] {
            let (request, jobs) = (String::new(), Selection::Ids(vec![1]));
            new.execute(Command::Act { request, action, jobs }).await.unwrap();
        }
        let answer = old.query(Query::Backup { cursor: Some(0) }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        let refused = new.refuse_jobs(&mut Command::page_without(page.to_vec(), &[2]), true).await;
        assert!(refused.unwrap()[&1].contains("waits for job 2"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cron_entry_that_the_cluster_has_gets_the_pause_of_the_backup() {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        for work in [&old, &new] {
            work.put_cron(purlin::work::Cron::new("t", "* * * * *", "a")).await.unwrap();
        }
        old.pause_cron("t").await.unwrap();
        let answer = old.query(Query::Backup { cursor: None }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        assert_eq!(load_jobs(&new, page.to_vec()).await.unwrap(), None);
        assert_eq!(new.cron_entries().await.unwrap()[0].next_at, None);
    }

    #[tokio::test(start_paused = true)]
    async fn cron_entries_that_exceed_one_batch_are_restored() {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        for number in 0..20 {
            let entry = purlin::work::Cron::new(format!("t{number}"), "0 0 1 1 *", "a");
            old.put_cron(entry.args(&"x".repeat(250_000))).await.unwrap();
        }
        let answer = old.query(Query::Backup { cursor: None }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        assert_eq!(load_jobs(&new, page.to_vec()).await.unwrap(), None);
        assert_eq!(new.cron_entries().await.unwrap().len(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_removed_cron_entry_returns_without_the_ticks_that_have_a_job() {
        let work = TestWork::manual();
        work.put_cron(purlin::work::Cron::new("t", "* * * * *", "a")).await.unwrap();
        let answer = work.query(Query::Backup { cursor: None }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        let entry = work.cron_entries().await.unwrap().remove(0);
        let (name, revision, tick) = (entry.name, entry.revision, entry.next_at.unwrap());
        let fire =
            Command::FireCron { name, revision, ticks: vec![tick], next_at: Some(tick + 60_000) };
        work.execute(fire).await.unwrap();
        work.remove_cron("t").await.unwrap();
        assert_eq!(load_jobs(&work, page.to_vec()).await.unwrap(), None);
        work.skip_enqueued_ticks().await.unwrap();
        assert_eq!(work.cron_entries().await.unwrap()[0].next_at, Some(tick + 60_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_does_not_hide_the_history_of_the_store_or_lower_its_limits() {
        let (old, new) = (TestWork::manual(), TestWork::manual());
        // The first command makes the node write its own retention. The clock advances only after that.
        new.execute(Command::Configure { capacity: None, retention: None }).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let retention = Retention {
            ended_max: Retention::WITH_HISTORY,
            completed_ms: 1 << 40,
            ..Retention::default()
        };
        let capacity = Capacity { jobs_max: 1 << 30, ..Capacity::default() };
        new.execute(Command::Configure { capacity: Some(capacity), retention: Some(retention) })
            .await
            .unwrap();
        let answer = old.query(Query::Backup { cursor: None }).await.unwrap();
        let QueryResult::Backup { page, .. } = answer else { panic!() };
        assert_eq!(load_jobs(&new, page.to_vec()).await.unwrap(), None);
        let QueryResult::Status(status) = new.query(Query::Status).await.unwrap() else { panic!() };
        assert_eq!((status.capacity, status.retention), (capacity, retention));
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_page_of_jobs_reaches_the_store_and_never_aborts_the_restore() {
        for (bytes, cause) in [(63 << 16, "format 0"), (4 << 20, "exceeds limit")] {
            let refusal = load_jobs(&TestWork::live(), vec![0; bytes]).await.unwrap().unwrap();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}
