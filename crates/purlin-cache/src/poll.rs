//! The background task that polls other writers for missed invalidations.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::NodeId;

use crate::{
    invalidation::Position,
    registry::Registry,
    wire::{POLL, PollRequest},
};

/// How many times per lease each other writer is polled.
const POLLS_PER_LEASE: u32 = 4;

/// Polls every other writer for missed invalidations, at the rate that the shortest lease requires.
pub(crate) async fn poll_writers(inner: Weak<Registry>) {
    loop {
        let Some(registry) = inner.upgrade() else { return };
        let Some(lease) = registry.node.invalidator.shortest_lease() else {
            // Wait at most a second, so that the task exits soon after the last handle is dropped.
            let node = Arc::clone(&registry.node);
            drop(registry);
            let opened = node.invalidator.opened.notified();
            drop(tokio::time::timeout(Duration::from_secs(1), opened).await);
            continue;
        };
        let next = tokio::time::Instant::now() + lease / POLLS_PER_LEASE;
        let positions = registry.node.invalidator.positions();
        let polls = positions.into_iter().map(|(node, at)| poll(&registry, node, at, lease));
        futures_util::future::join_all(polls).await;
        drop(registry);
        tokio::time::sleep_until(next).await;
    }
}

async fn poll(registry: &Registry, writer: NodeId, at: Option<Position>, lease: Duration) {
    let node = &registry.node;
    let polled_at = node.now();
    let request =
        PollRequest { at, lease_ms: u64::try_from(lease.as_millis()).unwrap_or(u64::MAX) };
    match node.rpc().call(&writer.name, POLL, &request, lease / POLLS_PER_LEASE).await {
        Ok(catchup) => node
            .invalidator
            .catch_up(&writer, polled_at, catchup, |write| registry.invalidate(write)),
        Err(error) => tracing::debug!(%writer, %error, "invalidation poll failed"),
    }
}
