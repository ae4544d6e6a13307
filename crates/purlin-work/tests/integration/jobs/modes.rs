//! The testing modes.

use purlin_work::Cron;

use super::*;

#[tokio::test(start_paused = true)]
async fn manual_mode_runs_jobs_only_during_a_drain() {
    let work = TestWork::manual();
    let tries = serve(&work, kind().encrypted(), slow).await;
    for round in 0..2 {
        let job = start(&work, 3).await;
        sleep(60 * SECOND).await;
        assert_eq!(work.enqueued("k").await[0].args.as_str(), "3");
        assert_eq!(tries.lock().len(), round);
        work.drain().await;
        assert_eq!(state(&job).await, JobState::Completed);
    }
}

#[tokio::test(start_paused = true)]
async fn inline_mode_also_runs_the_jobs_that_a_handler_enqueues() {
    let work = TestWork::inline();
    let own = work.work();
    let count_down = move |_, n: u32| {
        let next = (n > 0).then(|| own.job("k", &(n - 1)));
        let own = own.clone();
        async move {
            sleep(SECOND).await;
            own.enqueue_all(next).await.map(drop)
        }
    };
    work.register(Worker::new().at_once("default", 1).job(kind(), count_down)).await.unwrap();
    start(&work, 3).await;
    assert_eq!(work.queue("default").status().await.unwrap().counts.completed, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_week_of_cron_ticks_runs_without_a_paused_clock() {
    let work = TestWork::manual();
    serve(&work, kind(), echo).await;
    work.put_cron(Cron::new("c", "0 7 * * Mon-Fri", "k").zone("Europe/Berlin")).await.unwrap();
    work.run_for(7 * 24 * HOUR).await;
    assert_eq!(work.queue("default").status().await.unwrap().counts.completed, 5);
}
