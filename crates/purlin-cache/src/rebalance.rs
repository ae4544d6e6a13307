//! Rebalances all partitioned caches after a membership change and before a drain.

use std::{sync::Weak, time::Duration};

use purlin_core::Deadline;

use crate::{
    backend::partitioned::{
        Partitioned, RETRY_EVERY,
        transfer::{Pace, Stop},
    },
    registry::Registry,
};

/// How long a former owner keeps an entry. Readers that have not seen the membership change still
/// ask it.
const STRAYS_STAY_FOR: Duration = Duration::from_secs(3);

/// Rebalances this node's entries after every membership change.
pub(crate) async fn keep_in_place(inner: Weak<Registry>) {
    let mut done = 0;
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let turn = strong.node.placement().turn();
        if turn == done {
            drop(
                tokio::time::timeout(Duration::from_secs(1), strong.node.rehoused.notified()).await,
            );
            continue;
        }
        match move_all(&strong, turn).await {
            Ok(()) => done = turn,
            Err(Stop::Replan) => {}
            Err(Stop::Failed(why)) => {
                tracing::debug!(why, "entries not moved yet");
                drop(tokio::time::timeout(RETRY_EVERY * 10, strong.node.rehoused.notified()).await);
            }
        }
    }
}

/// Copies entries to their owners, waits for the membership change to propagate, and then drops the
/// entries that this node no longer owns.
async fn move_all(inner: &Registry, turn: u64) -> Result<(), Stop> {
    for may_end in [false, true] {
        for cache in inner.all::<Partitioned>() {
            cache.send_transfers(Pace::Limited, turn, may_end).await?;
        }
        if !may_end {
            inner.node.settle(turn);
            let until = tokio::time::Instant::now() + STRAYS_STAY_FOR;
            while tokio::time::Instant::now() < until {
                if inner.node.placement().turn() != turn {
                    return Err(Stop::Replan);
                }
                let left = until - tokio::time::Instant::now();
                drop(tokio::time::timeout(left, inner.node.rehoused.notified()).await);
            }
        }
    }
    Ok(())
}

/// Hands off all of this node's entries to their new owners before it leaves.
pub(crate) async fn hand_over(inner: &Registry, deadline: Deadline) -> Result<(), String> {
    loop {
        let turn = inner.node.placement().turn();
        let mut end = Ok(());
        for cache in inner.all::<Partitioned>() {
            end = end.and(cache.send_transfers(Pace::Full, turn, false).await);
        }
        let problem = match end {
            Ok(()) => return Ok(()),
            Err(Stop::Replan) => "the members kept changing".to_owned(),
            Err(Stop::Failed(why)) => why,
        };
        if deadline.is_past(inner.node.now()) {
            return Err(problem);
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}
