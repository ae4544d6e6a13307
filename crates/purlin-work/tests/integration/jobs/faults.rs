//! Several nodes, lost replies, partitions, drains, and the cost in flushes.

use std::path::Path;

use futures_util::future::join_all;
use purlin_core::Outcome;
use purlin_store::FaultyDisk;
use purlin_work::{Archive, Cron, Missed};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_job_starts_after_one_flush_and_ends_after_two() {
    let (work, _) = Cluster::new().node(1);
    serve(&work, kind(), echo).await;
    sleep(SECOND).await;
    let started = Instant::now();
    start(&work, 1).await.wait(HOUR).await.unwrap();
    assert_eq!(started.elapsed(), 2 * FLUSH);
}

#[tokio::test(start_paused = true)]
async fn each_flush_refills_all_slots() {
    let (work, link) = Cluster::new().node(1);
    serve(&work, kind(), echo).await;
    work.queue("default").scale(100).await.unwrap();
    link.batches.store(0, Relaxed);
    let jobs = work.enqueue_all((0..500).map(|n| work.job("k", &n))).await.unwrap();
    assert_eq!(jobs[499].wait(HOUR).await.unwrap(), 499);
    assert_eq!(link.batches.load(Relaxed), 1 + 5);
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_writes_nothing() {
    let (work, link) = Cluster::new().node(1);
    serve(&work, kind(), echo).await;
    start(&work, 1).await.wait(HOUR).await.unwrap();
    link.batches.store(0, Relaxed);
    sleep(HOUR).await;
    assert_eq!(link.batches.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn lost_replies_neither_repeat_nor_lose_a_job() {
    let (work, link) = Cluster::new().node(1);
    link.loses_every_second_reply.store(true, Relaxed);
    let tries = serve(&work, kind().tries(1), echo).await;
    let run = async |n| assert_eq!(start(&work, n).await.wait(HOUR).await.unwrap(), n);
    join_all((0..30).map(run)).await;
    sleep(60 * SECOND).await;
    assert_eq!(tries.lock().len(), 30);
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_node_stops_its_job_before_another_node_starts_it() {
    let cluster = Cluster::new();
    let ((n1, link), (n2, _)) = (cluster.node(1), cluster.node(2));
    let first = serve(&n1, kind().tries(1), slow).await;
    let job = n2.handle::<u64>(start(&n1, 60).await.id());
    let second = serve(&n2, kind().tries(1), slow).await;
    link.partitioned.store(true, Relaxed);
    sleep(8 * SECOND).await;
    assert!(first.lock()[0].is_cancelled() && second.lock().is_empty());
    sleep(3 * SECOND).await;
    let token = second.lock()[0].token();
    link.partitioned.store(false, Relaxed);
    assert_eq!(job.wait(HOUR).await.unwrap(), token);
}

#[tokio::test(start_paused = true)]
async fn a_node_resumes_its_jobs_after_a_long_outage_of_the_store() {
    let (work, link) = Cluster::new().node(1);
    let tries = serve(&work, kind().tries(1), slow).await;
    let job = start(&work, 30).await;
    link.partitioned.store(true, Relaxed);
    assert_eq!(work.job("k", &1).enqueue().await.unwrap_err().outcome(), Outcome::NotDone);
    sleep(60 * SECOND).await;
    link.partitioned.store(false, Relaxed);
    job.wait(HOUR).await.unwrap();
    assert_eq!(tries.lock().iter().map(Job::id).collect::<Vec<_>>(), [job.id(); 2]);
}

#[tokio::test(start_paused = true)]
async fn any_node_cancels_a_running_job() {
    let cluster = Cluster::new();
    let ((n1, _), (n2, _)) = (cluster.node(1), cluster.node(2));
    let tries = serve(&n1, kind(), slow).await;
    let job = start(&n2, 60).await;
    sleep(SECOND).await;
    assert!(job.cancel().await.unwrap());
    assert!(matches!(job.wait(5 * FLUSH).await, Err(WaitError::Cancelled(_))));
    assert!(tries.lock()[0].cancel_requested());
}

#[tokio::test(start_paused = true)]
async fn a_drain_claims_nothing_and_costs_no_try() {
    let (work, _) = Cluster::new().node(1);
    let tries = serve(&work, kind().tries(1), slow).await;
    let (short, long) = (start(&work, 1).await, start(&work, 60).await);
    let ((), new) = tokio::join!(biased; work.drain(5 * SECOND), start(&work, 0));
    assert_eq!(state(&short).await, JobState::Completed);
    for job in [long, new] {
        let job = job.status().await.unwrap();
        assert_eq!((job.state, job.attempt), (JobState::Available, 0));
    }
    assert_eq!(tries.lock().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_returns_although_the_store_is_unreachable() {
    let (work, link) = Cluster::new().node(1);
    serve(&work, kind(), slow).await;
    start(&work, 60).await;
    link.partitioned.store(true, Relaxed);
    tokio::time::timeout(5 * SECOND, work.drain(Duration::ZERO)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dropping_the_last_handle_ends_all_tasks() {
    let (work, link) = Cluster::new().node(1);
    serve(&work, kind(), slow).await;
    start(&work, 60).await;
    sleep(SECOND).await;
    drop(work);
    sleep(SECOND).await;
    assert_eq!(Arc::strong_count(&link), 1);
}

#[tokio::test(start_paused = true)]
async fn two_nodes_enqueue_each_cron_tick_once_across_a_clock_jump() {
    let cluster = Cluster::new();
    let nodes = [cluster.node(1).0, cluster.node(2).0];
    let mut tries = Vec::new();
    for node in &nodes {
        tries.push(serve(node, kind(), echo).await);
        node.put_cron(Cron::new("c", "* * * * *", "k").missed(Missed::All)).await.unwrap();
    }
    sleep(130 * SECOND).await;
    cluster.clock.advance(180 * SECOND);
    sleep(10 * SECOND).await;
    let minute = |job: Job| job.cron_tick().unwrap().as_millis() / 60_000 % 60;
    let mut minutes: Vec<_> =
        tries.iter().flat_map(|tries| tries.lock().clone()).map(minute).collect();
    minutes.sort_unstable();
    assert_eq!(minutes, [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn an_expired_job_is_deleted_only_after_it_is_archived() {
    let disk = FaultyDisk::new(1);
    disk.limit(0);
    let (work, _) = Cluster::new().node_with(1, &|settings| {
        settings.retention = Some(5 * SECOND);
        settings.archive = Some(Archive::new(disk.mount(), "/archive", 1 << 20));
    });
    serve(&work, kind(), echo).await;
    let job = start(&work, 7).await;
    sleep(20 * SECOND).await;
    assert_eq!(state(&job).await, JobState::Completed);
    disk.limit(u64::MAX);
    sleep(5 * SECOND).await;
    assert!(failure(&job).await.contains("retention may have removed it"));
    let file =
        purlin_store::disk::read(&*disk.mount(), Path::new("/archive/jobs-v1-0000000001.jsonl"));
    let line: Value = serde_json::from_slice(&file.unwrap().unwrap()).unwrap();
    let fields = ["id", "kind", "state", "args", "result"].map(|field| &line["job"][field]);
    assert_eq!(json!(fields), json!([1, "k", "completed", 7, 7]));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_decode_a_job_leaves_it_to_one_that_can() {
    // The engine remembers 8 nodes that have declined a job.
    for old_nodes in [1, 12] {
        let cluster = Cluster::new();
        let nodes: Vec<_> = (0..=old_nodes).map(|number| cluster.node(number).0).collect();
        for old in &nodes[1..] {
            serve(old, kind().tries(1), slow).await;
        }
        let job = start(&nodes[1], "text").await;
        sleep(60 * SECOND).await;
        assert!(old_nodes > 1 || state(&job).await == JobState::Parked);
        let violations = nodes[0].query(Query::Violations).await.unwrap();
        assert_eq!(violations, QueryResult::Violations(Vec::new()));
        serve(&nodes[0], kind().tries(1), echo).await;
        for old in nodes.iter().skip(5) {
            old.drain(SECOND).await;
        }
        assert_eq!(job.wait(HOUR).await.unwrap(), "text");
        assert_eq!(job.status().await.unwrap().attempt, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_keep_their_results_during_an_outage_of_the_embedded_store() {
    for is_full in [true, false] {
        let (disk, clock) = (FaultyDisk::new(1), Arc::new(TestClock::new()));
        let config = purlin_work::store::EmbeddedConfig::new("/work");
        let store = EmbeddedStore::open(config, disk.mount(), clock.clone()).await.unwrap();
        let node = NodeId::new("n1".parse().unwrap(), Incarnation(1));
        let work = Work::start(Arc::new(store), Settings::new(node, clock, Rng::from_seed(1)));
        let tries = serve(&work, kind(), slow).await;
        let jobs = [start(&work, 30).await, start(&work, 200).await];
        if is_full {
            disk.limit(0)
        } else {
            disk.slow_down(60 * SECOND)
        }
        assert!(work.job("other", &0).enqueue().await.is_err() || !is_full);
        sleep(50 * SECOND).await;
        disk.limit(u64::MAX);
        disk.slow_down(Duration::ZERO);
        for job in jobs {
            job.wait(HOUR).await.unwrap();
        }
        assert_eq!(tries.lock().len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_first_registration_waits_for_the_store_to_form() {
    let cluster = Cluster::new();
    let (work, link) = cluster.node_with(1, &|settings| settings.formation_timeout = HOUR);
    link.partitioned.store(true, Relaxed);
    let form = async {
        sleep(60 * SECOND).await;
        link.partitioned.store(false, Relaxed);
    };
    tokio::join!(work.register(Worker::default()), form).0.unwrap();
    link.partitioned.store(true, Relaxed);
    let later = tokio::time::timeout(60 * SECOND, work.register(Worker::default())).await;
    later.unwrap().unwrap_err();
}
