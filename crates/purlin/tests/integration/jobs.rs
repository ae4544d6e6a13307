//! Tests the choice of the job store. The simulator's tests cover clusters.

use std::time::Duration;

use purlin::{DevAuthority, LocalNode, Node};
use purlin_testkit::{TIMEOUT, TestCluster, until_async};
use purlin_work::{Job, JobError, Kind, Worker};

#[tokio::test]
async fn a_node_refuses_a_store_that_would_hide_its_jobs() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let local = LocalNode::builder().name("n1").data_dir(dir.path()).start().await.unwrap();
    let id = local.jobs().job("mail", &()).enqueue().await.unwrap().id();
    local.shutdown(Duration::ZERO).await;

    let voter =
        || Node::builder().name("n1").dev(&authority).data_dir(dir.path()).raft_voters(["n1"]);
    let error = voter().start().await.unwrap_err().to_string();
    assert!(error.contains("jobs are in the embedded store"), "{error}");

    let node = voter().set("work.store", "embedded").start().await.unwrap();
    let work = node.jobs_if_started().expect("stored jobs start the service");
    assert_eq!(work.handle::<()>(id).status().await.unwrap().kind, "mail");
    node.shutdown().await;
}

#[tokio::test]
async fn the_tokens_of_jobs_exceed_the_lost_ones_after_a_recovery() {
    async fn token(job: Job, (): ()) -> Result<u64, JobError> {
        Ok(job.token())
    }
    let mut cluster = TestCluster::builder().durable().voters(2).start(2).await;
    let work = cluster.nodes[&1].jobs().clone();
    work.register(Worker::new().job(Kind::new("k"), token)).await.unwrap();
    let next_token = async || {
        let id = work.job("k", &()).enqueue().await.unwrap().id();
        work.handle::<u64>(id).wait(TIMEOUT).await.unwrap()
    };
    let before = next_token().await;
    cluster.kill(2).await;
    let raft = cluster.nodes[&1].raft().unwrap();
    until_async("the job store is recovered", async || {
        raft.recover("purlin.work", true).await.is_ok()
    })
    .await;
    // The lost voter may have issued any number of tokens.
    assert!((before + 1_000_000_000..1 << 53).contains(&next_token().await));
    cluster.stop().await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn an_outbox_is_refused_without_one_durable_store() {
    let dir = tempfile::tempdir().unwrap();
    let in_memory = || LocalNode::builder().name("n1").set("work.outbox_url_file", "url");
    for node in [in_memory(), in_memory().data_dir(dir.path()).set("cluster.seed_file", "seeds")] {
        let error = node.start().await.unwrap_err().to_string();
        assert!(error.contains("one durable store"), "{error}");
    }
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_url_in_code_selects_postgres_and_is_not_shown() {
    use purlin_testkit::TestPostgres;

    let node = |url: &str| LocalNode::builder().name("n1").postgres_url(url);
    let error = node("postgres://db/app?sslmode=verify-ca").start().await.unwrap_err().to_string();
    assert!(error.contains("sslmode=verify-full"), "{error}");
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    assert!(!format!("{:?}", node(&server.url())).contains(TestPostgres::PASSWORD));
    let node = node(&server.url()).start().await.unwrap();
    node.jobs().register(Worker::default()).await.unwrap();
    assert_eq!(node.jobs().store().name(), "postgres");
    node.shutdown(Duration::ZERO).await;
    // Unlike a drop, this lets the aborted tasks close a connection that they were opening.
    server.crash().await;
}

#[cfg(all(feature = "postgres", feature = "review"))]
#[tokio::test]
async fn the_review_reports_an_outbox_that_no_node_reads() {
    use purlin::review::Outcome;
    use purlin_testkit::{TestPostgres, until_async};
    use purlin_work::{
        outbox::Outbox,
        sqlx::{Connection as _, PgConnection},
    };

    if !TestPostgres::is_available() {
        return;
    }
    let (server, authority) = (TestPostgres::start().await, DevAuthority::new().unwrap());
    let mut connection = Box::pin(PgConnection::connect(&server.url())).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let node =
        Node::builder().name("n1").dev(&authority).data_dir(dir.path()).start().await.unwrap();
    let read =
        async || Box::pin(Outbox::start(&server.url(), node.jobs().store().clone())).await.unwrap();
    let reach = async |expected: Outcome| {
        until_async("the review has the outcome", async || {
            node.review().report().await.finding("JOBS-001").unwrap().outcome == expected
        })
        .await;
    };
    // Creates the table.
    drop(read().await);
    node.jobs().job("mail", &()).enqueue_in(&mut connection).await.unwrap();
    reach(Outcome::Fail).await;
    assert_eq!(node.host().alarms().await[0].code, "outbox");
    let _outbox = read().await;
    reach(Outcome::Pass).await;
    node.shutdown().await;
}
