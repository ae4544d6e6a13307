//! The results of handlers, including handlers that misbehave.

use purlin_work::Backoff;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_failing_job_is_retried_after_its_backoff_until_the_last_try() {
    let work = TestWork::live();
    let kind = kind().tries(3).backoff(Backoff::default().without_jitter());
    let tries = serve(&work, kind, async |_| Err("no route".into())).await;
    let started = Instant::now();
    assert_eq!(failure(&start(&work, 1).await).await, "the job failed: no route");
    assert_eq!(started.elapsed().as_secs(), 1 + 2);
    let [first, _, last] = &tries.lock()[..] else { panic!("not three tries") };
    assert!(first.key() == last.key() && first.token() < last.token());
}

#[tokio::test(start_paused = true)]
async fn a_snooze_costs_no_try() {
    let work = TestWork::manual();
    let tries = serve(&work, kind().tries(1), async |_| Err(JobError::snooze(HOUR))).await;
    start(&work, 1).await;
    work.run_for(2 * HOUR + SECOND).await;
    assert_eq!(tries.lock().iter().map(Job::attempt).collect::<Vec<_>>(), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_chooses_its_retry_delay_and_can_cancel_its_job() {
    let work = TestWork::live();
    serve(&work, kind(), async |job: Job| match job.attempt() {
        1 => Err(JobError::retry_after(40 * SECOND, "busy")),
        _ => Err(JobError::cancel("obsolete")),
    })
    .await;
    let started = Instant::now();
    assert_eq!(
        start(&work, 1).await.wait(HOUR).await,
        Err(WaitError::Cancelled("obsolete".into()))
    );
    assert_eq!(started.elapsed().as_secs(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_panic_fails_one_try() {
    let work = TestWork::live();
    serve(
        &work,
        kind(),
        async |job: Job| if job.attempt() == 1 { panic!("boom") } else { Ok(json!(7)) },
    )
    .await;
    let job = start(&work, 1).await;
    assert_eq!(job.wait(HOUR).await.unwrap(), 7);
    assert_eq!(job.detail().await.unwrap().errors[0].error, "the handler panicked: boom");
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_ignores_its_timeout_is_dropped_after_the_grace_period() {
    let work = TestWork::live();
    serve(&work, kind().tries(1).timeout(30 * SECOND), async |job: Job| {
        job.cancelled().await;
        std::future::pending().await
    })
    .await;
    let started = Instant::now();
    assert_eq!(failure(&start(&work, 1).await).await, "the job failed: timed out after 30s");
    assert_eq!(started.elapsed().as_secs(), 31);
}

#[tokio::test(start_paused = true)]
async fn an_oversized_result_or_error_ends_only_its_own_job() {
    let work = TestWork::live();
    let huge = |job: Job| -> purlin_work::Running {
        let text = "€".repeat(2 << 20);
        Box::pin(async move { if job.args()? { Ok(text) } else { Err(text.into()) } })
    };
    work.register(Worker::new().handler(kind().tries(1), Arc::new(huge))).await.unwrap();
    assert!(failure(&start(&work, true).await).await.contains("exceeds limit 262144"));
    assert!(failure(&start(&work, false).await).await.ends_with('€'));
}

#[tokio::test(start_paused = true)]
async fn arguments_that_do_not_decode_run_after_a_deploy_that_fits() {
    let work = TestWork::inline();
    serve(&work, kind(), slow).await;
    let job = start(&work, "old").await;
    assert!(job.status().await.unwrap().error.unwrap().contains("do not fit this node's handler"));
    serve(&work, kind(), echo).await;
    assert_eq!(job.wait(HOUR).await.unwrap(), "old");
}

#[tokio::test(start_paused = true)]
async fn progress_is_stored_only_while_the_try_runs() {
    let work = TestWork::live();
    let tries = serve(&work, kind(), slow).await;
    let job = start(&work, 5).await;
    assert_eq!(job.wait(SECOND).await, Err(WaitError::TimedOut(job.id())));
    let context = tries.lock()[0].clone();
    context.progress(40, "page 2").await.unwrap();
    assert_eq!(job.status().await.unwrap().progress.unwrap().percent, 40);
    job.wait(HOUR).await.unwrap();
    assert!(matches!(context.progress(50, "late").await, Err(WorkError::Refused(_))));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_kind_does_not_block_other_kinds() {
    let work = TestWork::live();
    let invalid = Worker::new().job(Kind::new("bad").tries(0), |job, ()| echo(job));
    assert!(work.register(invalid).await.unwrap_err().to_string().contains("tries"));
    serve(&work, kind(), echo).await;
    assert_eq!(start(&work, 1).await.wait(HOUR).await.unwrap(), 1);
}
