//! Broadcasts this node's interest through relays, and applies that of other members.
//!
//! The tree carries the frames of the direct exchange: to the announcer it is one more peer, under
//! this node's own id. Each snapshot is a checkpoint, so every node keeps the last snapshot of each
//! member and the changes since then. A new or healed node gets these from its neighbours.

use std::{sync::atomic::Ordering, time::Duration};

use purlin_core::postcard;
use purlin_core::{Incarnation, Instant, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    hub::{Hub, unsent::CARRIER},
    interest::{Announcer, InterestFrame, PeerInterest},
    plumtree::{Body, Entry},
    wire::Tree,
};

/// A new snapshot is due when the changes exceed the last one by this much.
const CHANGES_BYTES_MIN: usize = 8 << 10;

/// When a probe without all confirmations is repeated. Each repeat waits twice as long.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(16);

/// How far this node's interest has spread.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The size of the last snapshot. `None` before the first.
    snapshot_bytes: Option<usize>,
    probe: Option<Probe>,
}

#[derive(Debug)]
struct Probe {
    /// The version that the probe follows.
    version: u64,
    sent_at: Instant,
    timeout: Duration,
}

/// Follows each frame, where releases before 0.1.3 ignore it.
#[derive(Debug, Serialize, Deserialize)]
struct Trailer {
    /// The wall time. An entry's age would omit the time in a stalled connection.
    sent_ms: u64,
    /// In a checkpoint, the result of [`Hub::predecessor`].
    predecessor: Option<(u64, u64)>,
}

impl Hub {
    /// Makes the next flush produce a snapshot for the tree, if one is due.
    pub(super) fn plan_checkpoint(&self, announcer: &mut Announcer) {
        let is_due = match self.relay.progress.lock().snapshot_bytes {
            None => self.relay.is_active(),
            Some(bytes) => {
                self.relay.tree(Tree::Interest).lock().own_bytes() > 2 * bytes + CHANGES_BYTES_MIN
            }
        };
        if is_due {
            announcer.peer_up(self.node.clone());
            announcer.resend(&self.node, true);
        }
    }

    /// Broadcasts a frame that the announcer addressed to the tree.
    pub(super) fn broadcast_interest(&self, frame: &InterestFrame) {
        let is_checkpoint = matches!(frame, InterestFrame::Snapshot { part: 0, .. });
        let trailer = Trailer {
            sent_ms: self.clock.wall().as_millis(),
            predecessor: is_checkpoint.then(|| self.predecessor()).flatten(),
        };
        let payload = postcard::to_extend(&trailer, frame.encode());
        let payload = payload.expect("integers always encode").into();
        let body = if is_checkpoint {
            Body::Checkpoint(payload)
        } else {
            Body::Message { label: "".into(), payload }
        };
        let bytes = self.step(Tree::Interest, |core, now, out| {
            core.broadcast(now, body, out);
            core.own_bytes()
        });
        if matches!(frame, InterestFrame::Snapshot { .. }) {
            self.relay.progress.lock().snapshot_bytes = Some(bytes);
        }
    }

    /// Applies the next entry of the interest of `origin`.
    pub(super) fn on_relayed_interest(&self, now: Instant, origin: &NodeId, entry: &Entry) {
        // A loss is followed by the checkpoint that caused it.
        let (Body::Checkpoint(payload) | Body::Message { payload, .. }) = &entry.body else {
            return;
        };
        let Some((frame, rest)) = InterestFrame::split(payload) else {
            self.totals.malformed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        if frame == CARRIER {
            return self.on_relayed_summary(rest);
        }
        let trailer = postcard::from_bytes::<Trailer>(rest).ok();
        if let Some((incarnation, age_ms)) = trailer.as_ref().and_then(|it| it.predecessor) {
            let age = Duration::from_millis(age_ms).saturating_add(entry.age);
            self.on_predecessor(origin, Incarnation(incarnation), age);
        }
        let mut tables = self.tables.write();
        if trailer.is_none() {
            tables.note_earlier_release(origin);
        }
        self.note_unsent_relayed(&mut tables, origin, &frame, trailer.map(|it| it.sent_ms));
        let was_relayed = tables.uses_relayed(origin);
        let empty = || PeerInterest::new(self.interest_limits());
        let update = tables.relayed.entry(origin.clone()).or_insert_with(empty).apply(now, frame);
        let is_relayed = tables.uses_relayed(origin);
        self.apply_update(&update, was_relayed != is_relayed);
        if let Some(peer) =
            tables.peers.get_mut(origin).filter(|_| is_relayed && self.relay.is_on())
        {
            // The copy from the direct exchange is no longer updated.
            peer.interest = empty();
        }
    }

    /// Whether every reachable member has confirmed `version` of this node's interest. If not, and
    /// no probe is under way, sends one.
    pub(super) fn is_relayed_to_all(&self, announcer: &Announcer, version: u64) -> bool {
        let mut progress = self.relay.progress.lock();
        if progress.snapshot_bytes.is_none() {
            return false;
        }
        self.step(Tree::Interest, |core, now, out| {
            let timeout = match &progress.probe {
                Some(probe) if core.is_confirmed() && probe.version >= version => return true,
                Some(probe) if !core.is_confirmed() => {
                    if now - probe.sent_at < probe.timeout {
                        return false;
                    }
                    let is_repeat = now - probe.sent_at < probe.timeout + PROBE_TIMEOUT_MIN;
                    let doubled = (probe.timeout * 2).min(PROBE_TIMEOUT_MAX);
                    if is_repeat { doubled } else { PROBE_TIMEOUT_MIN }
                }
                Some(_) | None => PROBE_TIMEOUT_MIN,
            };
            core.broadcast(now, Body::Probe, out);
            progress.probe = Some(Probe { version: announcer.version(), sent_at: now, timeout });
            core.is_confirmed()
        })
    }
}
