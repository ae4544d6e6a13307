//! Cases for the guarantees of the `Store` trait.

use std::time::Duration;

use futures_util::{
    FutureExt as _,
    future::{join, join_all},
};
use purlin_work_engine::{
    Action, Command, JobDetail, JobFilter, JobState, JobView, NewJob, Query, Reply,
};
use tokio::time::Instant;

use super::client::{Client, HOUR_MS, complete, enqueue, ids, pause};
use crate::store::{BATCH_BYTES_MAX, StoreError};

pub(super) async fn a_query_sees_the_acknowledged_batches_of_another_handle(
    a: &Client,
    b: &Client,
) {
    for (writer, reader) in [(a, b), (b, a)].repeat(5) {
        let id = writer.add(a.new_job()).await;
        assert_eq!(reader.job(id).await.args, a.new_job().args);
    }
}

pub(super) async fn concurrent_batches_keep_their_order_and_do_not_interleave(
    a: &Client,
    b: &Client,
) {
    let mut writes = Vec::new();
    for client in [a, b].repeat(8) {
        writes.push(async move {
            let commands = [(); 3].map(|()| enqueue(vec![client.new_job()]));
            let ids: Vec<_> = client.batch(&commands).await.iter().flat_map(ids).collect();
            assert_eq!(ids, [ids[0], ids[0] + 1, ids[0] + 2]);
            assert_eq!(client.list(client.filter()).await.len() % 3, 0, "half a batch is visible");
        });
    }
    join_all(writes).await;
    assert_eq!(a.list(a.filter()).await.len(), 48);
}

pub(super) async fn a_refused_command_changes_nothing_and_the_batch_continues(
    a: &Client,
    b: &Client,
) {
    let invalid = NewJob { priority: Some(200), ..a.new_job() };
    let replies = a.batch(&[enqueue(vec![a.new_job(), invalid]), enqueue(vec![a.new_job()])]).await;
    assert!(matches!(replies[..], [Reply::Refused(_), Reply::Enqueued(_)]), "{replies:?}");
    assert_eq!(b.list(a.filter()).await.len(), 1);
}

pub(super) async fn an_abandoned_batch_is_applied_completely_or_not_at_all(a: &Client, b: &Client) {
    let commands = [(); 2].map(|()| enqueue(vec![a.new_job()]));
    drop(a.store.execute(&commands).now_or_never());
    a.add_many(1).await;
    assert!(matches!(b.list(a.filter()).await.len(), 1 | 3));
    // The repetition settles the outcome before the next case.
    a.batch(&commands).await;
    assert_eq!(b.list(a.filter()).await.len(), 3);
}

/// Returns a job of a sixteenth of the largest batch.
fn large_job(client: &Client) -> NewJob {
    NewJob { args: "1".repeat(BATCH_BYTES_MAX / 16).into(), ..client.new_job() }
}

pub(super) async fn a_large_batch_is_stored(a: &Client, b: &Client) {
    let ids = ids(&b.send(enqueue(vec![large_job(a); 4])).await);
    assert!(a.job(ids[3]).await.args == large_job(a).args);
    a.act(Action::Cancel).await;
    assert_eq!(a.act(Action::Delete).await, 4);
}

pub(super) async fn an_oversized_batch_is_not_done(a: &Client, b: &Client) {
    let result = a.store.execute(&[enqueue(vec![large_job(a); 17])]).await;
    assert!(matches!(result, Err(StoreError::TooLarge(_))), "{result:?}");
    assert!(b.list(a.filter()).await.is_empty());
}

pub(super) async fn a_repeated_request_gets_the_first_reply(a: &Client, b: &Client) {
    let command = enqueue(vec![a.new_job()]);
    assert_eq!(a.send(command.clone()).await, b.send(command).await);
}

pub(super) async fn a_poll_ends_when_another_handle_makes_news(a: &Client, b: &Client) {
    for (writer, reader) in [(a, b), (b, a)] {
        let job = reader.start().await;
        let write = async {
            for command in [Command::Tick, complete(&job, "1")] {
                pause().await;
                writer.send(command).await;
            }
        };
        let (answer, ()) = join(reader.poll(Query::Ended(vec![job.id]), HOUR_MS), write).await;
        assert_eq!(answer, writer.query(Query::Ended(vec![job.id])).await);
    }
}

pub(super) async fn a_poll_without_news_answers_after_its_time(a: &Client, b: &Client) {
    for client in [a, b] {
        let query = Query::Ended(client.add_many(1).await);
        let began = Instant::now();
        assert!(!client.poll(query, 30).await.is_news());
        assert!(began.elapsed() >= Duration::from_millis(30), "the poll did not wait");
    }
}

pub(super) async fn a_poll_sees_the_batches_of_its_own_handle(a: &Client, b: &Client) {
    for client in [a, b].repeat(3) {
        let id = client.add(a.new_job()).await;
        client.poll(Query::Job(id.into()), 0).await.into_result().expect("the job is visible");
    }
}

pub(super) async fn a_timer_becomes_due_without_a_command(a: &Client, b: &Client) {
    let id = a.add(NewJob { delay_ms: Some(50), ..a.new_job() }).await;
    while b.job(id).await.state == JobState::Scheduled {
        pause().await;
        if b.duties().await.tick {
            b.send(Command::Tick).await;
        }
    }
}

/// What a crash must preserve.
pub(super) struct State {
    jobs: Vec<JobDetail>,
    running: JobView,
    last_request: (Command, Reply),
    lease_end: Option<u64>,
}

pub(super) async fn before_crash(a: &Client, b: &Client) -> State {
    let running = a.start().await;
    let command = enqueue(vec![a.new_job()]);
    let last_request = (command.clone(), b.send(command).await);
    let jobs = a.list(JobFilter::default()).await;
    assert!(jobs == b.list(JobFilter::default()).await, "the handles differ");
    State { jobs, running, last_request, lease_end: a.duties().await.timers.log_ms }
}

pub(super) async fn after_crash(a: &Client, b: &Client, state: State) {
    for client in [a, b] {
        assert!(client.list(JobFilter::default()).await == state.jobs, "the jobs have changed");
        assert_eq!(client.duties().await.timers.log_ms, state.lease_end);
    }
    assert_eq!(a.send(state.last_request.0).await, state.last_request.1);
    b.send(complete(&state.running, "1")).await;
    assert_eq!(a.job(state.running.id).await.state, JobState::Completed);
    assert!(b.claim(1).await[0].token > state.running.token, "a fencing token was reused");
}

pub(super) async fn close(client: &Client) {
    let (store, query) = (&client.store, Query::Ended(client.add_many(1).await));
    let (polled, ()) =
        join(store.poll(&query, Duration::from_millis(HOUR_MS)), store.close()).await;
    assert_eq!(polled, Err(StoreError::Closed));
    assert_eq!(store.query(&query).await, Err(StoreError::Closed));
    assert_eq!(store.execute(&[Command::Tick]).await, Err(StoreError::Closed));
}
