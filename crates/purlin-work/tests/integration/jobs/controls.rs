//! Cron controls, declared limits, debouncing, and jobs that precede their worker.

use purlin_work::{Cron, Missed, Unique, engine::QueueChange};

use super::*;

async fn completed(work: &Work) -> u64 {
    work.queue("default").status().await.unwrap().counts.completed
}

#[tokio::test(start_paused = true)]
async fn a_paused_cron_entry_stays_paused_across_a_deploy_and_runs_on_request() {
    let work = TestWork::manual();
    serve(&work, kind(), echo).await;
    work.put_cron(Cron::new("c", "@daily", "k")).await.unwrap();
    work.pause_cron("c").await.unwrap();
    work.put_cron(Cron::new("c", "@hourly", "k")).await.unwrap();
    assert_eq!([work.run_cron("c").await.unwrap(), work.run_cron("c").await.unwrap()], [1, 2]);
    work.run_for(5 * HOUR).await;
    assert_eq!(completed(&work).await, 2);
    work.resume_cron("c").await.unwrap();
    work.run_for(HOUR).await;
    assert_eq!(completed(&work).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_run_on_request_enqueues_one_job_although_replies_are_lost() {
    let (work, link) = Cluster::new().node(1);
    work.put_cron(Cron::new("c", "@yearly", "k")).await.unwrap();
    let next_at = work.cron_entry("c").await.unwrap().next_at;
    link.loses_every_second_reply.store(true, Relaxed);
    for id in 1..=3 {
        assert_eq!(work.run_cron("c").await.unwrap(), id);
    }
    assert_eq!(work.cron_entry("c").await.unwrap().next_at, next_at);
}

#[tokio::test(start_paused = true)]
async fn a_tick_is_skipped_while_the_last_run_is_unfinished() {
    let work = TestWork::manual();
    serve(&work, kind(), echo).await;
    work.put_cron(Cron::new("c", "@hourly", "k").skip_unfinished()).await.unwrap();
    work.queue("default").pause().await.unwrap();
    work.run_for(3 * HOUR).await;
    work.queue("default").resume().await.unwrap();
    work.run_for(HOUR).await;
    assert_eq!(completed(&work).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_overtakes_a_tick_does_not_lose_it() {
    let cluster = Cluster::new();
    let (work, _) = cluster.node(1);
    let tries = serve(&work, kind(), echo).await;
    work.put_cron(Cron::new("c", "* * * * * *", "k").missed(Missed::All)).await.unwrap();
    let first = work.cron_entry("c").await.unwrap().next_at.unwrap();
    // The drain is stored while the command for the first tick waits for its flush.
    sleep(Duration::from_millis(first - work.clock().wall().as_millis()) + FLUSH / 2).await;
    let drain = Command::ChangeQueue { queue: "default".into(), changes: vec![QueueChange::Drain] };
    cluster.store.execute(&[drain]).await.unwrap();
    sleep(3 * SECOND).await;
    assert!(tries.lock().is_empty());
    work.queue("default").resume().await.unwrap();
    sleep(SECOND / 2).await;
    let ticks: Vec<_> = tries.lock().iter().map(|it| it.cron_tick().unwrap().as_millis()).collect();
    assert_eq!(ticks, [0, 1_000, 2_000, 3_000].map(|ms| first + ms));
}

#[tokio::test(start_paused = true)]
async fn a_run_time_limit_stays_until_the_declared_value_changes() {
    let work = TestWork::manual();
    let queue = work.queue("mail");
    for (declared, expected) in [(100, 100), (100, 1), (50, 50), (100, 100)] {
        queue.declare(&[QueueChange::GlobalLimit(Some(declared))]).await.unwrap();
        let settings = queue.status().await.unwrap().settings;
        assert_eq!((settings.global_limit, settings.weights), (Some(expected), vec![]));
        queue.limit(1).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_debounced_job_runs_again_after_it_has_completed() {
    let work = TestWork::manual();
    let tries = serve(&work, kind().unique(Unique::key("x").replace()), echo).await;
    for round in 1..=2 {
        start(&work, "old").await;
        start(&work, "new").await;
        work.drain().await;
        assert_eq!(tries.lock().len(), round);
    }
}

#[tokio::test(start_paused = true)]
async fn early_jobs_get_the_queue_uniqueness_and_encryption_of_their_kind() {
    let work = TestWork::manual();
    let jobs = (0..1_200).map(|n| work.job("k", &json!({ "order": n % 600 })));
    let jobs = work.enqueue_all(jobs.collect::<Vec<_>>()).await.unwrap();
    let keyless = start(&work, "no order").await;
    serve(&work, kind().queue("mail").unique(Unique::by(&["order"])).encrypted(), echo).await;
    let counts = work.queue("mail").status().await.unwrap().counts;
    assert_eq!((counts.available, counts.cancelled), (601, 600));
    assert_eq!(state(&jobs[600]).await, JobState::Cancelled);
    let QueryResult::Job(stored) = work.query(Query::Job(1.into())).await.unwrap() else {
        panic!("wrong answer")
    };
    assert!(stored.job.args.contains("$encrypted"));
    work.drain().await;
    assert_eq!(jobs[7].wait(HOUR).await.unwrap(), json!({ "order": 7 }));
    assert_eq!(keyless.wait(HOUR).await.unwrap(), "no order");
}

#[tokio::test(start_paused = true)]
async fn cancelled_large_and_late_jobs_are_encrypted_too() {
    let work = TestWork::manual();
    let (cancelled, large) = (start(&work, 1).await, start(&work, "x".repeat(250_000)).await);
    cancelled.cancel().await.unwrap();
    let (_, late) = work.job("k", &3).build().await.unwrap();
    serve(&work, kind().encrypted(), echo).await;
    let is_encrypted = async |id| {
        work.handle::<()>(id).status().await.unwrap().args.starts_with(r#"{"$encrypted""#)
    };
    assert!(is_encrypted(cancelled.id()).await && is_encrypted(large.id()).await);
    work.execute(Command::Enqueue { request: String::new(), jobs: vec![late] }).await.unwrap();
    sleep(60 * SECOND).await;
    assert!(is_encrypted(3).await);
}

#[tokio::test(start_paused = true)]
async fn early_jobs_are_adopted_although_the_store_was_unreachable_at_the_registration() {
    let (work, link) = Cluster::new().node(1);
    let job = start(&work, 1).await;
    link.partitioned.store(true, Relaxed);
    let worker = Worker::new().job(kind().queue("mail"), |job, _: Value| echo(job));
    work.register(worker).await.unwrap_err();
    link.partitioned.store(false, Relaxed);
    job.wait(HOUR).await.unwrap();
    assert_eq!(job.status().await.unwrap().queue, "mail");
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_raises_an_alarm_until_it_accepts_a_request() {
    let (work, link) = Cluster::new().node(1);
    link.partitioned.store(true, Relaxed);
    work.job("k", &()).enqueue().await.unwrap_err();
    let alarms = work.alarms().current();
    assert!(alarms[0].code == "job_store" && alarms[0].text.contains("partitioned"), "{alarms:?}");
    link.partitioned.store(false, Relaxed);
    work.job("k", &()).enqueue().await.unwrap();
    assert_eq!(work.alarms().current(), []);
}

#[tokio::test(start_paused = true)]
async fn a_successful_query_clears_the_alarm_of_failed_queries_but_not_of_failed_writes() {
    let (work, link) = Cluster::new().node(1);
    for (command, alarms_left) in [(None, 0), (Some(Command::Tick), 1)] {
        link.partitioned.store(true, Relaxed);
        match command {
            Some(command) => drop(work.execute(command).await.unwrap_err()),
            None => drop(work.query(Query::Status).await.unwrap_err()),
        }
        assert_eq!(work.alarms().current().len(), 1);
        link.partitioned.store(false, Relaxed);
        work.query(Query::Status).await.unwrap();
        assert_eq!(work.alarms().current().len(), alarms_left);
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_registration_after_a_restore_changes_only_early_jobs() {
    let (old, new) = (TestWork::manual(), TestWork::manual());
    let kinds = [kind(), Kind::new("late")].map(|kind| kind.queue("mail").priority(5));
    serve(&old, kinds[0].clone(), echo).await;
    old.job("k", &()).queue("default").priority(0).after(HOUR).enqueue().await.unwrap();
    old.job("late", &()).enqueue().await.unwrap();
    let mut cursor = None;
    while let QueryResult::Backup { page, next } =
        old.query(Query::Backup { cursor }).await.unwrap()
    {
        new.restore_kinds(&page).await.unwrap();
        new.execute(Command::LoadBackup { page }).await.unwrap();
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    for (kind, (id, queue, priority)) in kinds.into_iter().zip([(1, "default", 0), (2, "mail", 5)])
    {
        serve(&new, kind, echo).await;
        let job = new.handle::<()>(id).status().await.unwrap();
        assert_eq!((&*job.queue, job.priority), (queue, priority));
    }
}
