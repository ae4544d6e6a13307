//! Rebalances all partitioned caches after a membership change and before a drain.

use std::{sync::Weak, time::Duration};

use purlin_core::Deadline;

use crate::{
    backend::partitioned::{
        Partitioned, RETRY_EVERY,
        transfer::{Pace, TransferError},
    },
    registry::Registry,
};

/// How long a former owner keeps an entry. Readers that have not seen the membership change still
/// read from it.
const KEEP_STRAYS_FOR: Duration = Duration::from_secs(3);

/// Rebalances this node's entries after every membership change.
pub(crate) async fn rebalance_on_change(inner: Weak<Registry>) {
    let mut done = 0;
    loop {
        let Some(registry) = inner.upgrade() else { return };
        let epoch = registry.node.placement().epoch();
        if epoch == done {
            drop(
                tokio::time::timeout(
                    registry.node.clock.now().until_tick(Duration::from_secs(1)),
                    registry.node.hosts_changed.notified(),
                )
                .await,
            );
            continue;
        }
        match rebalance_all(&registry, epoch).await {
            Ok(()) => done = epoch,
            Err(TransferError::Replan) => {}
            Err(TransferError::Failed(why)) => {
                tracing::debug!(why, "rebalancing failed: retrying");
                drop(
                    tokio::time::timeout(RETRY_EVERY * 10, registry.node.hosts_changed.notified())
                        .await,
                );
            }
        }
    }
}

/// Copies entries to their owners, waits for the membership change to propagate, and then drops the
/// entries that this node no longer owns.
async fn rebalance_all(inner: &Registry, epoch: u64) -> Result<(), TransferError> {
    for drops_strays in [false, true] {
        for cache in inner.all::<Partitioned>() {
            cache.send_transfers(Pace::Limited, epoch, drops_strays).await?;
        }
        if !drops_strays {
            inner.node.mark_rebalanced(epoch);
            let until = tokio::time::Instant::now() + KEEP_STRAYS_FOR;
            while tokio::time::Instant::now() < until {
                if inner.node.placement().epoch() != epoch {
                    return Err(TransferError::Replan);
                }
                let left = until - tokio::time::Instant::now();
                drop(tokio::time::timeout(left, inner.node.hosts_changed.notified()).await);
            }
        }
    }
    Ok(())
}

/// Hands off all of this node's entries to their new owners before it leaves.
pub(crate) async fn hand_off(inner: &Registry, deadline: Deadline) -> Result<(), String> {
    loop {
        let epoch = inner.node.placement().epoch();
        let mut outcome = Ok(());
        for cache in inner.all::<Partitioned>() {
            outcome = outcome.and(cache.send_transfers(Pace::Full, epoch, false).await);
        }
        let problem = match outcome {
            Ok(()) => return Ok(()),
            Err(TransferError::Replan) => "the members kept changing".to_owned(),
            Err(TransferError::Failed(why)) => why,
        };
        if deadline.is_past(inner.node.now()) {
            return Err(problem);
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}
