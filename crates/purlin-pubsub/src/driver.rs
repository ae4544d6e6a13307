//! Background tasks that announce interest, repair trees, measure rates and end stalled subscriptions.
//!
//! Messages do not pass through these tasks. They go directly from a connection to its subscribers.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use crate::{hub::Hub, metrics};

/// How often rates are measured, unacknowledged announcements are resent and stalled subscriptions
/// are ended. Rates are reported per second, so a shorter tick would not help.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// Sends interest changes and allowances as they become due. Exits when the hub is shut down or
/// dropped.
pub(crate) async fn announce(hub: Weak<Hub>) {
    let Some(due) = hub.upgrade().map(|hub| Arc::clone(&hub.announce)) else { return };
    loop {
        due.notified().await;
        let Some(hub) = hub.upgrade().filter(|hub| !hub.is_shut_down()) else { return };
        hub.flush_interest();
        hub.flush_allowances();
    }
}

/// Runs the timers of the trees. Exits when the hub is shut down or dropped.
pub(crate) async fn relay(hub: Weak<Hub>) {
    let Some(wake) = hub.upgrade().map(|hub| Arc::clone(&hub.relay.wake)) else { return };
    loop {
        let Some(hub) = hub.upgrade().filter(|hub| !hub.is_shut_down()) else { return };
        let delay = hub.run_relay_timers();
        drop(hub);
        match delay {
            Some(delay) => drop(tokio::time::timeout(delay, wake.notified()).await),
            None => wake.notified().await,
        }
    }
}

/// Runs periodic maintenance. Exits when the hub is shut down or dropped.
pub(crate) async fn maintain(hub: Weak<Hub>) {
    let mut quiet = false;
    let mut seen = 0;
    let Some(mut sampled_at) = hub.upgrade().map(|hub| hub.clock().now()) else { return };
    loop {
        tokio::time::sleep(sampled_at.until_tick(TICK)).await;
        let Some(hub) = hub.upgrade().filter(|hub| !hub.is_shut_down()) else { return };
        hub.flush_interest();
        hub.renew_allowances();
        hub.maintain_order();
        hub.end_stalled();
        let total = hub.activity();
        let now = hub.clock().now();
        if !quiet || total != seen {
            quiet = !hub.sample_rates(now - sampled_at);
            seen = total;
        }
        metrics::report(&hub.stats());
        sampled_at = now;
    }
}
