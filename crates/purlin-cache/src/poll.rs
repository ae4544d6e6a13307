//! The background task that polls other writers for missed invalidations.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::StreamExt as _;
use purlin_cluster::{MemberCallError, MembersRpc};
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
            // Wait about a second, so that the task exits soon after the last handle is dropped.
            let node = Arc::clone(&registry.node);
            drop(registry);
            let opened = node.invalidator.opened.notified();
            let pause = node.clock.now().until_tick(Duration::from_secs(1));
            drop(tokio::time::timeout(pause, opened).await);
            continue;
        };
        let next = tokio::time::Instant::now() + lease / POLLS_PER_LEASE;
        let positions = registry.node.invalidator.positions();
        if !positions.is_empty() {
            poll_each(&registry, positions, lease).await;
        }
        drop(registry);
        tokio::time::sleep_until(next).await;
    }
}

async fn poll_each(registry: &Registry, writers: Vec<(NodeId, Option<Position>)>, lease: Duration) {
    let node = &registry.node;
    let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
    let poll = move |(writer, at): (NodeId, Option<Position>), within: Duration| async move {
        let (polled_at, request) = (node.now(), PollRequest { at, lease_ms });
        let catchup = node.rpc().call(&writer.name, POLL, &request, within).await?;
        node.invalidator.catch_up(&writer, polled_at, catchup, |write| registry.invalidate(write));
        Ok::<_, MemberCallError>(())
    };
    let (at_once, within) = (MembersRpc::CALLS_IN_FLIGHT_MAX, lease / POLLS_PER_LEASE);
    let mut polls = node.rpc().fan_out(writers, at_once, within, poll);
    while let Some(((writer, _), outcome)) = polls.next().await {
        if let Err(error) = outcome {
            tracing::debug!(%writer, %error, "invalidation poll failed");
        }
    }
}
