//! Tests the history of ended jobs, in tables and in PostgreSQL.

#[cfg(feature = "postgres")]
mod postgres;

use std::time::Duration;

use purlin::LocalNode;
use purlin_testkit::{TIMEOUT, TestCluster, until, until_async};
use purlin_work::{
    Job, JobError, JobFilter, JobId, JobState, Kind, Unique, Work, Worker,
    engine::{Action, Command, CronSpec, JobRef, Query, QueryResult, Reply, Selection},
    serde_json::{Value, json},
};

/// The value of `work.ended_in_memory`.
const KEEP: u64 = 10;
const JOBS: u64 = 40;

/// Logs and returns its arguments. Fails at the first try if they have the field `fail`.
async fn echo(job: Job, args: Value) -> Result<Value, JobError> {
    job.log(format!("order {}", args["order"]));
    if args["fail"] == true && job.attempt() == 1 { Err(JobError::discard("no")) } else { Ok(args) }
}

async fn all_but_the_newest_have_moved(work: &Work) {
    until_async("the older jobs have moved", async || {
        let QueryResult::Status(it) = work.query(Query::Status).await.unwrap() else { panic!() };
        it.jobs <= KEEP && it.counts.unfinished() == 0
    })
    .await;
}

async fn find(work: &Work, filter: &JobFilter, arguments: &[(&str, &str)]) -> Vec<JobId> {
    let (mut ids, mut cursor) = (Vec::new(), None);
    loop {
        let page = Box::pin(work.search(filter, arguments, cursor, 7)).await.unwrap();
        ids.extend(page.jobs.iter().map(|job| job.id));
        cursor = page.next;
        if cursor.is_none() {
            return ids;
        }
    }
}

/// Job N has order N and the key `kN`. Every second job fails.
async fn moved_jobs_behave_like_jobs_in_memory(work: &Work) {
    let job = |order: u64| {
        let args = json!({"order": order, "fail": order.is_multiple_of(2), "to": {"name": "Ada"}});
        work.job("k", &args).unique(Unique::key(format!("k{order}")))
    };
    work.register(Worker::new().job(Kind::new("k"), echo)).await.unwrap();
    work.enqueue_all((1..=JOBS).map(job)).await.unwrap();
    all_but_the_newest_have_moved(work).await;

    let (first, all) = (work.handle::<Value>(1), JobFilter::default());
    assert_eq!(first.wait(TIMEOUT).await.unwrap()["order"], 1);
    assert_eq!(first.logs().await.unwrap()[0].text.trim(), "order 1");
    assert_eq!(first.why().await.unwrap().text, "job 1 has completed");
    let by_key = Query::Job(JobRef::Key { kind: "k".into(), key: "k3".into() });
    assert!(matches!(work.query(by_key).await, Ok(QueryResult::Job(it)) if it.job.id == 3));
    work.handle::<Value>(999).wait(TIMEOUT).await.unwrap_err();

    let newest_first = Vec::from_iter((1..=JOBS).rev());
    let of_kind = JobFilter { kind: Some("k".into()), ..JobFilter::default() };
    let failed = JobFilter { states: vec![JobState::Discarded], ..JobFilter::default() };
    assert_eq!(find(work, &all, &[]).await, newest_first);
    assert_eq!(find(work, &of_kind, &[("to.name", "Ada")]).await, newest_first);
    assert_eq!(find(work, &all, &[("order", "7")]).await, [7]);
    assert_eq!(find(work, &failed, &[]).await.len(), 20);

    let duplicate = job(3).enqueue().await.unwrap();
    assert_eq!((duplicate.id(), duplicate.is_duplicate()), (3, true));
    let (name, expression) = ("daily".into(), "0 0 * * *".into());
    let cron =
        CronSpec { name, expression, job: job(5).build().await.unwrap().1, ..CronSpec::default() };
    work.execute(Command::PutCron { cron: cron.into(), next_at: None }).await.unwrap();
    assert_eq!(work.run_cron("daily").await.unwrap(), 5);
    for (dependency, state) in [(7_u64, JobState::Completed), (8, JobState::Cancelled)] {
        let dependent = work.job("k", &json!({})).depends_on(dependency);
        let dependent = dependent.enqueue().await.unwrap();
        drop(dependent.wait(TIMEOUT).await);
        assert_eq!(dependent.status().await.unwrap().state, state);
    }

    assert!(!work.handle::<Value>(9).cancel().await.unwrap());
    assert_eq!(work.retry_all(failed.clone()).await.unwrap(), 20);
    all_but_the_newest_have_moved(work).await;
    assert_eq!(find(work, &failed, &[]).await, [0; 0]);
    assert_eq!(work.handle::<Value>(2).status().await.unwrap().attempt, 2);

    let ids = Selection::Ids(vec![11, 40]);
    let deleted = Box::pin(work.act_on_page(String::new(), Action::Delete, &ids, &[])).await;
    assert_eq!(deleted.unwrap(), Reply::Changed { count: 2, next: None });
    work.handle::<Value>(11).status().await.unwrap_err();
    assert!(!job(11).enqueue().await.unwrap().is_duplicate());
    assert_eq!(work.alarms().current(), []);
}

#[tokio::test]
async fn jobs_that_have_moved_to_tables_behave_like_jobs_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let node =
        || LocalNode::builder().name("n1").data_dir(dir.path()).set("work.ended_in_memory", "10");
    let first = node().start().await.unwrap();
    Box::pin(moved_jobs_behave_like_jobs_in_memory(first.jobs())).await;
    first.shutdown(Duration::ZERO).await;

    let second = node().set("work.indexed_args", "order").start().await.unwrap();
    let tables = second.capability::<purlin::tables::TablesCapability>().unwrap().system();
    let table = tables.table("purlin.jobs").await.unwrap();
    until_async("the index is added", async || table.info().await.unwrap().indexes.len() == 5)
        .await;
    table.indexes_ready().await.unwrap();
    assert_eq!(find(second.jobs(), &JobFilter::default(), &[("order", "13")]).await, [13]);
    let duplicate = second.jobs().job("k", &()).unique(Unique::key("k13")).enqueue().await;
    assert_eq!(duplicate.unwrap().id(), 13);
    second.shutdown(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_finds_the_jobs_that_have_moved() {
    let builder = TestCluster::builder().voters(3).set("work.ended_in_memory", "10");
    let cluster = builder.set("work.indexed_args", "order").start(3).await;
    Box::pin(moved_jobs_behave_like_jobs_in_memory(cluster.nodes[&2].jobs())).await;
    for work in cluster.nodes.values().map(purlin::Node::jobs) {
        let duplicate = work.job("k", &()).unique(Unique::key("k13")).enqueue().await;
        assert_eq!(duplicate.unwrap().id(), 13);
        assert_eq!(find(work, &JobFilter::default(), &[("order", "15")]).await, [15]);
    }
}

#[tokio::test]
async fn a_job_moves_only_after_it_is_archived_and_a_failure_is_an_alarm() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    std::fs::write(&archive, "not a directory").unwrap();
    let node = LocalNode::builder().name("n1").data_dir(dir.path().join("data"));
    let node = node.set("work.archive_dir", archive.to_str().unwrap());
    let node = node.set("work.ended_in_memory", "10").start().await.unwrap();
    let work = node.jobs();
    work.register(Worker::new().job(Kind::new("k"), echo)).await.unwrap();
    work.enqueue_all((0..JOBS).map(|_| work.job("k", &json!({})))).await.unwrap();
    until("the failure is an alarm", || has_alarm(work)).await;

    std::fs::remove_file(&archive).unwrap();
    all_but_the_newest_have_moved(work).await;
    until("the alarm is cleared", || !has_alarm(work)).await;
    let lines = std::fs::read_to_string(archive.join("jobs-v1-0000000001.jsonl")).unwrap();
    assert_eq!(lines.lines().count() as u64, JOBS - KEEP);
    node.shutdown(Duration::ZERO).await;
}

fn has_alarm(work: &Work) -> bool {
    work.alarms().current().iter().any(|alarm| alarm.code == "job_history")
}
