//! The background task that polls other writers for missed invalidations.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::NodeId;

use crate::{
    invalidation::Position,
    registry::Registry,
    wire::{MISSED, Question},
};

/// How many times per lease each other writer is polled.
const QUESTIONS_PER_LEASE: u32 = 4;

/// Polls every other writer for missed invalidations, at the rate that the shortest lease requires.
pub(crate) async fn keep_asking(inner: Weak<Registry>) {
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let Some(lease) = strong.node.neighbours.shortest_lease() else {
            // Wait at most a second, so that the task exits soon after the last handle is dropped.
            let node = Arc::clone(&strong.node);
            drop(strong);
            let opened = node.neighbours.opened.notified();
            drop(tokio::time::timeout(Duration::from_secs(1), opened).await);
            continue;
        };
        let next = tokio::time::Instant::now() + lease / QUESTIONS_PER_LEASE;
        let questions = strong.node.neighbours.positions();
        let asked = questions.into_iter().map(|(node, at)| poll(&strong, node, at, lease));
        futures_util::future::join_all(asked).await;
        drop(strong);
        tokio::time::sleep_until(next).await;
    }
}

async fn poll(registry: &Registry, writer: NodeId, at: Option<Position>, lease: Duration) {
    let node = &registry.node;
    let asked_at = node.now();
    let request = Question { at, lease_ms: u64::try_from(lease.as_millis()).unwrap_or(u64::MAX) };
    match node.rpc().call(&writer.name, MISSED, &request, lease / QUESTIONS_PER_LEASE).await {
        Ok(catchup) => {
            node.neighbours.catch_up(&writer, asked_at, catchup, |write| registry.invalidate(write))
        }
        Err(error) => tracing::debug!(%writer, %error, "invalidation poll failed"),
    }
}
