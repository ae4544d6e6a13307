//! Cases for claims, leases and the life of a job.

use futures_util::future::{join, join_all};
use purlin_work_engine::{
    Action, Command, Ending, JobFilter, JobState, JobView, KindSpec, NewJob, Query, QueryResult,
    RefusalKind, Reply, RunnerSpec, UniqueKey,
};

use super::client::{Client, HOUR_MS, complete, finish, pause};

pub(super) async fn jobs_are_claimed_in_order_with_rising_tokens(a: &Client, b: &Client) {
    let ids = a.add_many(4).await;
    let jobs = [b.claim(2).await, a.claim(9).await].concat();
    assert_eq!(jobs.iter().map(|job| job.id).collect::<Vec<_>>(), ids);
    assert!(jobs.is_sorted_by(|first, second| first.token < second.token));
}

pub(super) async fn concurrent_runners_claim_each_job_once(a: &Client, b: &Client) {
    let ids = a.add_many(20).await;
    let mut claimed = Vec::new();
    for _ in 0..4 {
        let (first, second) = join(a.claim(3), b.claim(3)).await;
        claimed.extend(first.iter().chain(&second).map(|job| job.id));
    }
    claimed.sort_unstable();
    assert_eq!(claimed, ids);
}

pub(super) async fn a_runner_claims_only_its_kinds(a: &Client, b: &Client) {
    let other = a.add(NewJob { kind: "other".to_owned(), ..a.new_job() }).await;
    let own = a.start().await;
    assert_eq!(own.kind, a.case);
    a.send(finish(&own, Ending::Release)).await;
    assert_eq!(b.claim_as(RunnerSpec { kinds: Vec::new(), ..b.spec() }, 9).await, []);
    let mut both = b.spec();
    both.kinds.push(KindSpec { name: "other".to_owned(), ..KindSpec::default() });
    assert_eq!(b.claim_as(both, 9).await.len(), 2);
    assert_eq!(a.job(other).await.attempt, 1);
}

pub(super) async fn a_wrong_token_changes_nothing(a: &Client, b: &Client) {
    let job = a.start().await;
    let mut wrong = job.clone();
    wrong.token += 1;
    assert_eq!(b.refusal(complete(&wrong, "1")).await, RefusalKind::Fenced);
    let renewed = Reply::Renewed { cancel: Vec::new(), lost: vec![wrong.token] };
    assert_eq!(a.send(a.heartbeat(&wrong)).await, renewed);
    assert_eq!(b.job(job.id).await, job);
}

pub(super) async fn the_first_of_two_endings_stands(a: &Client, b: &Client) {
    let job = a.start().await;
    let end = |client, result| end_and_read(client, &job, result);
    let (first, second) = join(end(a, "1"), end(b, "2")).await;
    assert_eq!((first.state, &first), (JobState::Completed, &second));
    assert_eq!(end(a, "3").await, first);
    let renewed = Reply::Renewed { cancel: Vec::new(), lost: vec![job.token] };
    assert_eq!(a.send(a.heartbeat(&job)).await, renewed);
}

async fn end_and_read(client: &Client, job: &JobView, result: &str) -> JobView {
    client.send(complete(job, result)).await;
    client.job(job.id).await
}

pub(super) async fn an_expired_lease_fences_its_runner(a: &Client, b: &Client) {
    a.add_many(1).await;
    let began = tokio::time::Instant::now();
    let old = a.claim_as(RunnerSpec { lease_ms: 100, ..a.spec() }, 1).await.remove(0).job;
    while b.claim(1).await.is_empty() {
        pause().await;
    }
    assert!(began.elapsed().as_millis() >= 90, "the log time runs faster than real time");
    assert_eq!(a.refusal(complete(&old, "1")).await, RefusalKind::Fenced);
    assert_eq!(a.refusal(a.heartbeat(&old)).await, RefusalKind::UnknownRunner);
    assert!(a.job(old.id).await.token > old.token);
}

pub(super) async fn a_heartbeat_extends_the_lease(a: &Client, b: &Client) {
    let job = a.start().await;
    let lease_end = b.duties().await.timers.log_ms;
    while b.duties().await.timers.log_ms <= lease_end {
        pause().await;
        let renewed = Reply::Renewed { cancel: Vec::new(), lost: Vec::new() };
        assert_eq!(a.send(a.heartbeat(&job)).await, renewed);
    }
}

pub(super) async fn a_delayed_job_is_not_claimed_early(a: &Client, b: &Client) {
    let delayed = a.add(NewJob { delay_ms: Some(HOUR_MS), ..a.new_job() }).await;
    let job = a.start().await;
    assert_ne!(job.id, delayed);
    a.send(finish(&job, Ending::Snooze { delay_ms: HOUR_MS })).await;
    assert_eq!(b.claim(9).await, []);
}

pub(super) async fn only_errors_cost_a_try(a: &Client, b: &Client) {
    let id = a.add(NewJob { tries: Some(2), ..a.new_job() }).await;
    let error = || Ending::Error { error: "no".to_owned(), retry_in_ms: 0 };
    let turns =
        [(a, 1, Ending::Release), (b, 1, Ending::Release), (a, 1, error()), (b, 2, error())];
    for (client, attempt, ending) in turns {
        let job = client.claim(1).await.remove(0);
        assert_eq!(job.attempt, attempt);
        client.send(finish(&job, ending)).await;
    }
    assert_eq!(a.job(id).await.state, JobState::Discarded);
    assert_eq!(a.start().await.attempt, 1);
}

pub(super) async fn a_cancellation_reaches_waiting_and_running_jobs(a: &Client, b: &Client) {
    assert_eq!(b.act(Action::Cancel).await, 0);
    let running = a.start().await;
    a.add_many(2).await;
    assert_eq!(b.act(Action::Cancel).await, 3);
    let renewed = Reply::Renewed { cancel: vec![running.token], lost: Vec::new() };
    assert_eq!(a.send(a.heartbeat(&running)).await, renewed);
    assert_eq!(a.claim(9).await, []);
}

pub(super) async fn only_ended_jobs_are_deleted(a: &Client, b: &Client) {
    let (running, ended) = (a.start().await, a.start().await);
    a.send(complete(&ended, "1")).await;
    assert_eq!([b.act(Action::Delete).await, b.act(Action::Delete).await], [1, 0]);
    assert!(a.add(a.new_job()).await > ended.id, "an id was reused");
    a.refusal(complete(&ended, "2")).await;
    a.query(Query::Job(ended.id.into())).await.into_result().expect_err("the job is deleted");
    assert_eq!(a.job(running.id).await, running);
}

pub(super) async fn concurrent_unique_jobs_become_one(a: &Client, b: &Client) {
    let unique = Some(UniqueKey { key: "order 7".to_owned(), ..UniqueKey::default() });
    let job = NewJob { unique, ..a.new_job() };
    let ids = join_all([a, b, a, b].map(|client| client.add(job.clone()))).await;
    assert_eq!(ids, [ids[0]; 4]);
}

pub(super) async fn progress_and_counts_are_visible_on_another_handle(a: &Client, b: &Client) {
    let job = a.start().await;
    assert_eq!(job.progress, None);
    a.add_many(2).await;
    let (id, token, note) = (job.id, job.token, "copying".to_owned());
    a.batch(&[Command::Progress { id, token, percent: 40, note }, a.heartbeat(&job)]).await;
    let running = b.list(JobFilter { states: vec![JobState::Running], ..a.filter() }).await;
    assert_eq!(running[0].job.progress.as_ref().map(|progress| progress.percent), Some(40));
    let QueryResult::Queues(queues) = b.query(Query::Queues).await else {
        panic!("expected queues")
    };
    let queue = queues.iter().find(|queue| queue.name == a.case).expect("the queue is listed");
    assert_eq!((queue.counts.available, queue.counts.running, queue.totals.enqueued), (2, 1, 3));
}
