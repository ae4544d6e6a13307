//! The options of jobs and queues.

use purlin_work::{JobFilter, Keys, Unique, engine::Blocker};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_node_without_the_code_applies_the_options_of_the_kind() {
    let cluster = Cluster::new();
    let ((n1, _), (n2, _)) = (cluster.node(1), cluster.node(2));
    let kind = kind().queue("mail").tag("a").unique(Unique::by(&["order"])).per("shop");
    let tries = serve(&n1, kind, echo).await;
    let job = n2.job("k", &json!({"shop": "s", "order": 1})).tag("b").metadata(&[5]);
    job.enqueue().await.unwrap().wait(HOUR).await.unwrap();
    assert!(start(&n1, json!({"shop": "t", "order": 1})).await.is_duplicate());
    let job = &tries.lock()[0];
    assert_eq!((job.queue(), job.tenant(), job.metadata()), ("mail", Some("s"), Some("[5]")));
    assert_eq!(job.tags(), ["b", "a"]);
}

#[tokio::test(start_paused = true)]
async fn replace_keeps_one_job_with_the_latest_arguments() {
    let work = TestWork::live();
    serve(&work, kind().unique(Unique::key("x").replace()), echo).await;
    let first = work.job("k", &1).after(2 * HOUR).enqueue().await.unwrap();
    assert!(start(&work, 2).await.is_replaced());
    assert_eq!(first.wait(HOUR).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_job_starts_after_its_dependency() {
    let work = TestWork::live();
    serve(&work, kind(), slow).await;
    let first = start(&work, 5).await;
    work.job("k", &0).depends_on(&first).enqueue().await.unwrap().wait(HOUR).await.unwrap();
    assert_eq!(state(&first).await, JobState::Completed);
}

#[tokio::test(start_paused = true)]
async fn a_batch_runs_the_callbacks_that_match_its_end() {
    for (second, expected) in [("fine", [true, false, true]), ("fail", [false, true, true])] {
        let work = TestWork::inline();
        let tries = serve(&work, kind(), echo).await;
        let job = |args| work.job("k", args);
        let batch = work.batch().jobs(["fine", second].map(job));
        let batch = batch.on_success(job("")).on_failure(job("")).on_end(job(""));
        let stored = batch.enqueue().await.unwrap();
        for (callback, runs) in stored.callbacks.iter().zip(expected) {
            assert_eq!(callback.wait(HOUR).await.is_ok(), runs);
        }
        assert_eq!(tries.lock()[3].dependencies(), [stored.batch.id()]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_key_stores_nothing() {
    let work = TestWork::manual();
    for key in ["a", "a", "b"] {
        work.enqueue_once(key, vec![work.job("k", &1)]).await.unwrap();
    }
    assert_eq!(work.enqueued("k").await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_enqueue_of_many_names_the_stored_jobs() {
    let work = TestWork::manual();
    let jobs = (0..1500).map(|n| work.job("k", &n).tries((n != 1200).into()));
    let Err(WorkError::Partial { enqueued, .. }) = work.enqueue_all(jobs).await else {
        panic!("job 1200 has no tries")
    };
    assert_eq!(enqueued.len(), 1000);
    assert_eq!(work.cancel_all(JobFilter::default()).await.unwrap(), 1000);
}

#[tokio::test(start_paused = true)]
async fn encrypted_arguments_outlast_a_key_rotation() {
    let cluster = Cluster::new();
    let node = |number, keys: String| {
        cluster.node_with(number, &|settings| settings.keys = Keys::parse(&keys).unwrap()).0
    };
    let (old, new) = ("a".repeat(64), "b".repeat(64));
    let (n1, n2) = (node(1, old.clone()), node(2, format!("{new}\n{old}")));
    serve(&n2, kind().encrypted(), echo).await;
    assert_eq!(start(&n1, "secret").await.wait(HOUR).await.unwrap(), "secret");
    let without_key = cluster.node(3).0.job("k", "secret").enqueue().await;
    assert!(without_key.unwrap_err().to_string().contains("work.key_file"));
}

#[tokio::test(start_paused = true)]
async fn a_node_encrypts_although_an_older_node_registered_the_kind_without_encryption() {
    let cluster = Cluster::new();
    let keys = |settings: &mut Settings| settings.keys = Keys::parse(&"a".repeat(64)).unwrap();
    let ((new, _), (old, _)) = (cluster.node_with(1, &keys), cluster.node(2));
    serve(&new, kind().encrypted(), echo).await;
    serve(&old, kind(), echo).await;
    // The HTTP API passes the stored kind, which is now that of the older node.
    let (_, job) = purlin_work::Enqueue::<()>::new(&new, &kind(), "secret").build().await.unwrap();
    assert!(job.args.starts_with(r#"{"$encrypted""#), "{:?}", job.args);
}

#[tokio::test(start_paused = true)]
async fn encrypted_arguments_appear_in_neither_keys_nor_errors() {
    let work = TestWork::inline();
    serve(&work, kind().encrypted().unique(Unique::args()), slow).await;
    let stored = format!("{:?}", start(&work, "secret").await.detail().await.unwrap());
    assert!(stored.contains("do not fit") && !stored.contains("secret"), "{stored}");
}

#[tokio::test(start_paused = true)]
async fn a_queue_that_was_paused_for_a_week_resumes() {
    let work = TestWork::live();
    serve(&work, kind(), echo).await;
    work.queue("default").pause().await.unwrap();
    let job = start(&work, 1).await;
    work.run_for(7 * 24 * HOUR).await;
    assert_eq!(job.why().await.unwrap().blocked_by, Some(Blocker::Paused));
    work.queue("default").resume().await.unwrap();
    job.wait(SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_delays_only_its_own_tenant() {
    let work = TestWork::live();
    serve(&work, kind().rate(1, 7 * SECOND).per("shop"), echo).await;
    let started = Instant::now();
    for (shop, seconds) in [(1, 0), (2, 0), (1, 7)] {
        start(&work, json!({"shop": shop})).await.wait(HOUR).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_spawned_task_can_enqueue_from_a_borrowing_iterator() {
    let (work, orders) = (TestWork::manual(), [1, 2]);
    let task =
        async move { work.enqueue_all(orders.iter().map(|order| work.job("k", order))).await };
    assert_eq!(tokio::spawn(task).await.unwrap().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn equal_hash_sets_have_the_same_unique_key() {
    let work = TestWork::manual();
    let enqueue = async || {
        let set: std::collections::HashSet<u8> = (0..20).collect();
        work.job("k", &set).unique(Unique::args()).enqueue().await.unwrap().id()
    };
    assert_eq!(enqueue().await, enqueue().await);
}

#[tokio::test(start_paused = true)]
async fn nan_is_refused_at_enqueue() {
    let work = TestWork::manual();
    assert!(matches!(work.job("k", &[f64::NAN]).enqueue().await, Err(WorkError::Invalid(_))));
}
