//! Keeps a node that resumes from a long pause from completing a majority that a recovery has replaced.
//!
//! An operator cannot tell frozen voters from lost ones. If they resume after a recovery, they reach each
//! other before the survivor, and would acknowledge writes that are then lost. So after a pause, a member
//! acknowledges nothing until each other voter has reported its epoch. The wait is bounded, because the
//! group must work while a voter is down.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use purlin_core::{Instant, NodeName};
use tokio::time::{sleep, timeout};

use super::{Inner, Raft};
use crate::engine::Engine;

/// The shortest pause that counts. A recovery takes longer than this to confirm that the majority is lost.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// How long a voter has to connect again and reply.
const REPLY_WITHIN: Duration = Duration::from_secs(3);
/// A request may be sent on a connection that the other side has closed during the pause.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Pauses {
    /// When this node was last seen running.
    ran_at: Instant,
    /// When it has started, or has last resumed from a pause.
    running_since: Instant,
    /// The groups that wait for their voters' epochs, each with the end of the last pause.
    waiting: BTreeMap<u64, Instant>,
}

impl Pauses {
    pub(super) fn new(now: Instant) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { ran_at: now, running_since: now, waiting: BTreeMap::new() }))
    }
}

impl Inner {
    /// Makes all groups ask their voters if this node has not run for long. Call it at least once in each
    /// election timeout.
    pub(super) fn detect_pause(&self) {
        let mut pauses = self.pauses.lock();
        let now = self.clock.continuous();
        let pause = now.saturating_since(std::mem::replace(&mut pauses.ran_at, now));
        if pause < PAUSE_MIN + self.config.timing.election_max {
            return;
        }
        pauses.running_since = now;
        for engine in self.engines(|engine| Some(engine.clone())) {
            pauses.waiting.insert(engine.group(), now);
            let pauses = Arc::clone(&self.pauses);
            tokio::spawn(async move {
                ask_voters(&engine).await;
                let mut pauses = pauses.lock();
                if pauses.waiting.get(&engine.group()) == Some(&now) {
                    pauses.waiting.remove(&engine.group());
                }
            });
        }
    }

    /// Whether `group` must not reply to a leader or a candidate yet.
    pub(super) fn is_resuming(&self, group: u64) -> bool {
        // After a pause, a message can arrive before any timer has fired.
        self.detect_pause();
        self.pauses.lock().waiting.contains_key(&group)
    }
}

impl Raft {
    /// Returns when this node has started or has last resumed from a pause, on the continuous clock. It may have
    /// missed a recovery before then.
    #[doc(hidden)]
    #[must_use]
    pub fn running_since(&self) -> Instant {
        self.0.detect_pause();
        self.0.pauses.lock().running_since
    }
}

/// A reply with a later epoch excludes the log of `engine`.
async fn ask_voters(engine: &Engine) {
    let ask = async |voter: NodeName| {
        while !engine.has_stopped() && engine.identify(&voter, ATTEMPT_WITHIN).await.is_none() {
            sleep(RETRY_AFTER).await;
        }
    };
    let calls = Vec::from_iter(engine.status().voters.into_iter().map(ask));
    drop(timeout(REPLY_WITHIN, join_all(calls)).await);
}
