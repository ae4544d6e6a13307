//! The background task: reviews the cluster every hour, and copies the records to new members.
//!
//! It wakes only when the membership changes or a review is due.

use std::time::Duration;

use purlin_cluster::view::{View, Watch};
use purlin_core::NodeId;
use purlin_host::Host;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{EARLY_COPIES, REVIEW_FLUSH_TIMEOUT, Review, capability::WeakReviewer, members};

/// The time without a review after which a member starts one.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3600);
/// Each member waits this much longer than the one before it. The first review postpones all
/// others, so the cluster runs one per interval without an election.
const STAGGER: Duration = Duration::from_secs(10);
/// The delay after a membership change, in which a new member connects and starts its services.
const SETTLE_TIME: Duration = Duration::from_secs(1);

pub(super) fn spawn(host: &Host, weak: WeakReviewer, views: Watch) {
    let stop_requested = host.stop_requested();
    let task = run(weak, views);
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = stop_requested => {}
            () = task => {}
        }
    });
}

async fn run(weak: WeakReviewer, mut views: Watch) {
    let mut have_copy = Vec::new();
    while let Some((host, reviewer)) = weak.upgrade() {
        let (review, view) = (reviewer.on(&host), views.view());
        Box::pin(copy_to_successors(review, &view, &mut have_copy)).await;
        if review_due(review, &view) <= Instant::now() {
            review.shared_collection().await;
        }
        let due = review_due(review, &view);
        drop((host, reviewer, view));
        if timeout_at(due, views.changed()).await.is_ok() {
            sleep(SETTLE_TIME).await;
        }
    }
}

fn review_due(review: Review<'_>, view: &View) -> Instant {
    let before = view.alive().take_while(|member| member.id.name < view.me.name);
    let stagger: Duration = before.map(|_| STAGGER).sum();
    *review.state.reviewed_at.lock() + REVIEW_INTERVAL + stagger
}

/// Sends the records to new successors, so that they outlast a replacement of all nodes in turn.
async fn copy_to_successors(review: Review<'_>, view: &View, have_copy: &mut Vec<NodeId>) {
    let store = &review.state.store;
    if store.is_empty() {
        return;
    }
    let mut targets = members::successors(view);
    targets.truncate(EARLY_COPIES);
    have_copy.retain(|member| targets.contains(member));
    targets.retain(|member| !have_copy.contains(member));
    if !targets.is_empty() {
        have_copy.extend(members::exchange(review, targets).await);
        // The store logs a failure, and the next review flushes again.
        store.flush(REVIEW_FLUSH_TIMEOUT).await.ok();
    }
}
