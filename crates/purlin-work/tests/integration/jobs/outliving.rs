//! Jobs that continue without their lease.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_job_that_outlives_its_lease_keeps_its_result_after_an_outage() {
    // The job ends during or after the outage, and the store's lease has expired or has not.
    for (job_s, outage_s) in [(30, 60), (200, 60), (30, 8), (61, 60)] {
        let (work, link) = Cluster::new().node(1);
        let tries = serve(&work, kind().tries(1).outlive_lease(), slow).await;
        let others = serve(&work, Kind::new("other"), slow).await;
        let job = start(&work, job_s).await;
        let other = work.job("other", &100).enqueue().await.unwrap();
        link.partitioned.store(true, Relaxed);
        sleep(outage_s * SECOND).await;
        assert!(others.lock()[0].is_cancelled());
        link.partitioned.store(false, Relaxed);
        job.wait(HOUR).await.unwrap();
        other.wait(HOUR).await.unwrap();
        assert_eq!((tries.lock().len(), others.lock().len()), (1, 2), "{job_s} {outage_s}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_gone_to_another_node_stores_only_the_result_of_that_node() {
    for job_s in [55, 600] {
        let cluster = Cluster::new();
        let ((n1, link), (n2, _)) = (cluster.node(1), cluster.node(2));
        let first = serve(&n1, kind().outlive_lease(), slow).await;
        let job = n2.handle::<u64>(start(&n1, job_s).await.id());
        let second = serve(&n2, kind().outlive_lease(), slow).await;
        link.partitioned.store(true, Relaxed);
        sleep(50 * SECOND).await;
        assert!(!first.lock()[0].is_cancelled());
        link.partitioned.store(false, Relaxed);
        sleep(14 * SECOND).await;
        assert!(first.lock()[0].is_cancelled());
        let token = second.lock()[0].token();
        assert_eq!(job.wait(HOUR).await.unwrap(), token);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_was_claimed_again_can_be_cancelled() {
    let (work, link) = Cluster::new().node(1);
    let tries = serve(&work, kind().outlive_lease(), slow).await;
    let job = start(&work, 600).await;
    link.partitioned.store(true, Relaxed);
    sleep(60 * SECOND).await;
    link.partitioned.store(false, Relaxed);
    sleep(60 * SECOND).await;
    let running = tries.lock()[0].clone();
    running.progress(50, "").await.unwrap();
    job.cancel().await.unwrap();
    assert!(matches!(job.wait(SECOND).await, Err(WaitError::Cancelled(_))));
}

#[tokio::test(start_paused = true)]
async fn a_drain_stops_a_job_that_runs_without_its_lease() {
    let (work, link) = Cluster::new().node(1);
    let tries = serve(&work, kind().outlive_lease(), slow).await;
    start(&work, 600).await;
    link.partitioned.store(true, Relaxed);
    sleep(60 * SECOND).await;
    work.drain(SECOND).await;
    assert!(tries.lock()[0].is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn a_workflow_cannot_outlive_its_lease() {
    let worker = Worker::new().job(kind().workflow().outlive_lease(), |job, (): ()| echo(job));
    assert!(matches!(TestWork::live().register(worker).await, Err(WorkError::Invalid(_))));
}
