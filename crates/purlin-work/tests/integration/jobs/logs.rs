//! The output of tries.

use super::*;

async fn texts(job: &JobHandle<Value>) -> Vec<(u32, String)> {
    job.logs().await.unwrap().into_iter().map(|log| (log.attempt, log.text)).collect()
}

#[tokio::test(start_paused = true)]
async fn each_try_keeps_its_output_after_an_error_a_timeout_and_a_success() {
    let (work, _) = Cluster::new().node(1);
    let run = async |job: Job| {
        job.log(format_args!("\x1b[31mtry\x1b[0m {}", job.attempt()));
        match job.attempt() {
            1 => Err("busy".into()),
            2 => std::future::pending().await,
            _ => Ok(Value::Null),
        }
    };
    serve(&work, kind().timeout(SECOND), run).await;
    let job = start(&work, 0).await;
    job.wait(HOUR).await.unwrap();
    assert_eq!(texts(&job).await, [1, 2, 3].map(|n| (n, format!("try {n}\n"))));
}

#[tokio::test(start_paused = true)]
async fn the_output_of_a_running_try_is_stored_before_its_node_crashes() {
    let cluster = Cluster::new();
    let ((n1, _), (n2, _)) = (cluster.node(1), cluster.node(2));
    let tries = serve(&n1, kind(), slow).await;
    let job = n2.handle(start(&n1, 60).await.id());
    sleep(SECOND).await;
    tries.lock()[0].log("halfway");
    sleep(3 * SECOND).await;
    n1.stop();
    assert_eq!(texts(&job).await, [(1, "halfway\n".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn the_output_of_an_encrypted_kind_is_readable_only_with_the_key() {
    let cluster = Cluster::new();
    let keys = purlin_work::Keys::parse(&"a".repeat(64)).unwrap();
    let (work, _) = cluster.node_with(1, &|settings| settings.keys = keys.clone());
    let run = async |job: Job| {
        job.log(job.args_json());
        Ok(Value::Null)
    };
    serve(&work, kind().encrypted(), run).await;
    let job = start(&work, "secret").await;
    job.wait(HOUR).await.unwrap();
    assert_eq!(texts(&job).await, [(1, "\"secret\"\n".to_owned())]);
    let stored = cluster.node(2).0.handle::<()>(job.id()).logs().await.unwrap();
    assert!(stored[0].encrypted && !stored[0].text.contains("secret"));
}
