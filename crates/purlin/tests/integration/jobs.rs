//! Tests the choice of the job store. The simulator's tests cover clusters.

use std::time::Duration;

use purlin::{DevAuthority, LocalNode, Node};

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
