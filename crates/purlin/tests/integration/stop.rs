//! Tests stop requests, and the order in which a server and its node stop.

use std::{future::pending, io, process::Command};

use purlin::{Node, Stop};
use purlin_testkit::{in_own_process, in_time, node_builder};

/// Runs `body` in a separate process, because signal handlers are process-wide.
fn with_node(test: &str, drain_deadline: &str, body: impl AsyncFnOnce(Node)) {
    in_own_process(&format!("stop::{test}"), || {
        tokio::runtime::Runtime::new().unwrap().block_on(in_time(async {
            let builder = node_builder("n1").set("node.drain_deadline", drain_deadline);
            body(builder.start().await.unwrap()).await;
        }));
    });
}

#[test]
fn after_sigterm_the_server_finishes_before_the_drain() {
    with_node("after_sigterm_the_server_finishes_before_the_drain", "1h", async |node| {
        let server = async {
            Command::new("kill").arg(std::process::id().to_string()).status()?;
            node.stop_requested().await;
            // Stands for an open request.
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            assert!(!node.cluster().is_draining());
            node.crdt().put("last", "request", None).map(drop).map_err(io::Error::other)
        };
        assert_eq!(node.serve_until_signal(server).await.unwrap(), Stop::Drained);
        assert!(node.cluster().has_left() && node.crdt().get(b"last").is_some());
    });
}

#[test]
fn a_server_that_hangs_does_not_prevent_the_drain() {
    with_node("a_server_that_hangs_does_not_prevent_the_drain", "200ms", async |node| {
        node.request_stop();
        assert_eq!(node.serve_until_signal(pending()).await.unwrap(), Stop::Drained);
    });
}

#[test]
fn a_server_error_is_returned_after_the_drain() {
    with_node("a_server_error_is_returned_after_the_drain", "1h", async |node| {
        let stop = node.serve_until_signal(async { Err(io::Error::other("broken")) }).await;
        assert_eq!(stop.unwrap_err().to_string(), "broken");
        assert!(node.cluster().has_left());
    });
}

#[test]
fn until_signal_returns_after_another_caller_drains() {
    with_node("until_signal_returns_after_another_caller_drains", "1h", async |node| {
        let running = node.clone();
        let running = tokio::spawn(async move { running.until_signal().await });
        node.drain(None).await;
        assert_eq!(running.await.unwrap().unwrap(), Stop::Drained);
    });
}

#[tokio::test]
async fn a_shutdown_counts_as_a_stop_request() {
    let node = node_builder("n1").start().await.unwrap();
    let requested = tokio::spawn(node.stop_requested());
    tokio::task::yield_now().await;
    assert!(!requested.is_finished());
    node.shutdown().await;
    in_time(requested).await.unwrap();
}
