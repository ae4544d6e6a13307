//! The faults. Each ends after some seconds, and none destroys a disk.

use std::time::Duration;

use futures_util::future::join_all;
use purlin::core::Rng;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    drill::Drill,
    record::Loss,
    schedule::Action,
    site::{Change, Name},
};

/// Longer than the failure detection, and than the leases of locks and jobs.
const LASTS_MAX: Duration = Duration::from_secs(8);
/// The offsets of the scenario `clock-jump` of `purlin chaos`, in milliseconds.
const CLOCK_JUMPS: [i64; 2] = [3_000, -300_000];
/// The time in which a write to replicated data reaches the other nodes, without and after a fault.
const SHARED_WITHIN: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));
/// More streams than a node allows.
const GREEDY_STREAMS: usize = 260;
const GREEDY_WRITERS: usize = 8;
const GREEDY_BYTES: usize = 8 << 10;

impl Drill {
    pub(crate) async fn inject(&self, action: Action, rng: &mut Rng) -> Result<(), String> {
        let (mut targets, lasts) = (self.running(), rng.jitter(LASTS_MAX));
        rng.shuffle(&mut targets);
        targets.truncate(if action == Action::PowerCut { usize::MAX } else { 1 });
        self.note(&format!("  {action} of {} for {lasts:.1?}", targets.join(" ")));
        self.last_hit.set(targets.first().copied());
        self.faults_began.set(self.unshared_since());
        self.healed_at.set(self.now() + lasts);
        let change = match action {
            Action::Crash => Change::Kill,
            Action::PowerCut => Change::PowerOff,
            Action::Pause => Change::Pause,
            Action::Partition => Change::Isolate,
            Action::OneWay => Change::Deafen,
            Action::PacketLoss => Change::LosePackets,
            Action::FullDisk => Change::FillDisk,
            Action::SlowDisk => Change::SlowDisk,
            Action::FailedFlush => Change::FailFlush,
            Action::ClockJump => Change::JumpClock(CLOCK_JUMPS[rng.below(CLOCK_JUMPS.len())]),
            Action::GreedyClient => {
                join_all(targets.into_iter().map(|name| self.be_greedy(name, lasts))).await;
                return Ok(());
            }
            other => unreachable!("{other} is not a fault"),
        };
        self.disturb(&targets, &change).await?;
        sleep(lasts).await;
        // docs/operations/disk.md: check the device, then restart the node.
        if change == Change::FailFlush {
            self.disturb(&targets, &Change::Kill).await?;
        }
        for name in targets {
            self.site.apply(name, Change::Heal).await?;
            // A service manager starts the node again, unless the operator has stopped it.
            if self.running().contains(&name) {
                // The operator repeats a start that fails.
                drop(self.site.apply(name, Change::Start(self.plan(name))).await);
            }
        }
        Ok(())
    }

    /// Applies `change` to all `machines` at one moment, and records which writes that may lose.
    pub(crate) async fn disturb(&self, machines: &[Name], change: &Change) -> Result<(), String> {
        if *change == Change::PowerOff {
            // On processes, each cut takes a while.
            for name in machines {
                self.site.apply(name, Change::Pause).await?;
            }
        }
        for node in machines {
            let since = self.unshared_since();
            self.site.apply(node, change.clone()).await?;
            if matches!(change, Change::Kill | Change::PowerOff | Change::Wipe) {
                // A reply may still be on its way.
                let period = since..self.now() + SHARED_WITHIN.0;
                let loss = Loss { node, period, includes_disk: *change == Change::Wipe };
                self.record.borrow_mut().losses.push(loss);
            }
        }
        Ok(())
    }

    /// Returns the time from which writes to replicated data may be on only one node.
    pub(crate) fn unshared_since(&self) -> Duration {
        let healed_at = self.healed_at.get();
        match !healed_at.is_zero() && self.now() < healed_at + SHARED_WITHIN.1 {
            true => self.faults_began.get(),
            false => self.now().saturating_sub(SHARED_WITHIN.0),
        }
    }

    async fn be_greedy(&self, name: Name, lasts: Duration) {
        let client = self.at(name);
        let hold = async |_| {
            let _unread = client.subscribe("greedy").await;
            std::future::pending::<()>().await;
        };
        let write = async |_| {
            loop {
                if self.call::<()>(name, "visit", &json!([["greedy"], GREEDY_BYTES])).await.is_err()
                {
                    sleep(Duration::from_millis(50)).await;
                }
            }
        };
        let streams = timeout(lasts, join_all((0..GREEDY_STREAMS).map(hold)));
        // The writes are slow to simulate.
        let writes = timeout(lasts / 3, join_all((0..GREEDY_WRITERS).map(write)));
        let _ended: (_, Result<Vec<()>, _>) = tokio::join!(biased; streams, writes);
        drop(self.call::<()>(name, "tidy", &json!(["greedy", 1])).await);
    }
}
