//! Ends a group permanently.
//!
//! The group commits a final entry and ignores all later commands. A member that applies it deletes
//! its data and notifies the others, which may not yet know of the commit. An offline member cannot
//! learn of the commit through Raft, because no majority remains. Every member therefore keeps a
//! tombstone and reports it to any node that contacts the group, such as a returning member or a
//! founder that would recreate it. Client nodes are also notified and drop their handles.
//!
//! The tombstone lists the group's log numbers, because a new group may reuse the name on nodes
//! that have no tombstone.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::WallTime;
use purlin_net::{
    Peer,
    rpc::{CallOptions, RawRequest, Rejection},
};
use purlin_store::{SharedLog, shared::GroupId};
use tokio::time::Instant;

use super::{Inner, ManageError, Raft, group_id, orders::not_managed};
use crate::{
    engine::{Engine, identity, wire},
    group::Shell,
    hosted::Request,
};

/// Maximum number of tombstones of ended groups on a node. Beyond it the oldest is dropped.
pub const ENDED_MAX: usize = 10_000;

/// Initial and maximum backoff between attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// The tombstone of an ended group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Epitaph {
    /// When the group ended, on this node's wall clock.
    at: WallTime,
    /// The log numbers of its members.
    logs: Vec<u64>,
}

impl Epitaph {
    fn encode(&self) -> Bytes {
        let words = std::iter::once(self.at.as_millis()).chain(self.logs.iter().copied());
        words.flat_map(u64::to_le_bytes).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let mut words = words.iter().copied().map(u64::from_le_bytes);
        Some(Self { at: WallTime::from_millis(words.next()?), logs: words.collect() })
    }
}

/// Loads the tombstones stored in `log`.
pub(super) fn remembered(log: &SharedLog) -> BTreeMap<u64, Epitaph> {
    let of = |id: GroupId| {
        let kept = identity::ended(&log.group(id))?;
        Some((id.0, Epitaph::decode(&kept)?))
    };
    log.groups().into_iter().filter_map(of).collect()
}

/// Removes the oldest tombstone if there are more than `most`.
fn forget_one(ended: &mut BTreeMap<u64, Epitaph>, most: usize) -> Option<u64> {
    let first = ended.iter().min_by_key(|(_, epitaph)| epitaph.at).map(|(id, _)| *id);
    let first = first.filter(|_| ended.len() > most)?;
    ended.remove(&first);
    Some(first)
}

/// Deletes `group` after its final entry is applied, and notifies the other nodes.
pub(super) async fn end(of: Weak<Inner>, group: u64, engine: Engine) {
    let logs = engine.logs();
    let mut pause = PAUSE.0;
    loop {
        // If the node is shutting down, its log still has the final entry for the next start.
        let Some(raft) = of.upgrade().map(Raft) else { return };
        match raft.bury(group, logs.clone()).await {
            Ok(()) => {
                // Notify all nodes, because non-members may have handles too.
                for node in &raft.0.cluster.view().members {
                    if let Ok(peer) = raft.0.rpc.peer(node.name()) {
                        raft.tell_end(group, &peer);
                    }
                }
                return;
            }
            Err(error) => tracing::warn!(group, %error, "the group has ended, and cannot go yet"),
        }
        drop(raft);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

/// Handles a notification that `group` has ended. The body lists its members' log numbers.
pub(super) fn hear(raft: Raft, group: u64, mut request: RawRequest<'_, '_>, body: &[u8]) {
    let Some(responder) = request.responder.take() else { return };
    let logs: Vec<u64> = match postcard::from_bytes(body) {
        Ok(logs) => logs,
        Err(error) => return responder.reject(&Rejection::new(error.to_string())),
    };
    let shell = raft.0.groups.read().get(&group).map(|running| Arc::clone(&running.shell));
    let is_meant = |shell: Arc<Shell>| match shell.engine() {
        Some(engine) => engine.is_blank() || logs.contains(&engine.id()),
        // A client has no log to compare, so it trusts only the nodes that it contacts for the
        // group. Others may have the tombstone of an earlier group with the same name.
        None => shell.asks(request.peer.name()),
    };
    if shell.is_some_and(is_meant) {
        tokio::spawn(async move {
            if let Err(error) = raft.bury(group, logs).await {
                // This node's next request to the group triggers another notification.
                tracing::warn!(group, %error, "the group has ended, and cannot go yet");
            }
        });
    }
    // The sender does not wait for this reply.
    drop(responder.reply(|_| {}));
}

impl Raft {
    /// Ends group `name` permanently. Every member deletes its log, snapshots and state. Works on
    /// any node that has a handle to the group.
    ///
    /// # Units and limits
    /// Each member keeps tombstones for up to [`ENDED_MAX`] ended groups. While a member has one,
    /// the name cannot be reused: [`GroupError::Ended`](super::GroupError::Ended).
    ///
    /// # Errors
    /// [`ManageError`]; refused for [`RaftConfig::lasting`](super::RaftConfig::lasting).
    ///
    /// # Guarantees
    /// The group has ended once a majority commits the request. An offline member deletes the group
    /// when it returns and contacts a node with the tombstone. In-flight commands have an unknown
    /// outcome. Later commands and reads are refused.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown. Call again.
    pub async fn end(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        if self.0.config.lasting.iter().any(|lasting| lasting == name) {
            let why = format!("group {name} cannot be ended: others stand on it");
            return Err(ManageError::Refused(why));
        }
        let id = group_id(name);
        if self.has_ended(id) {
            return Ok(());
        }
        let shell = self.shell(name)?;
        let deadline = Instant::now() + within;
        let last = Request::End.encode();
        let agreed = tokio::select! {
            biased;
            () = shell.over() => Ok(()),
            agreed = shell.submit(&last, deadline, true) => agreed.map(drop),
        };
        agreed.map_err(|error| not_managed(name, error))?;
        if shell.engine().is_some() {
            // The end is committed even if the local cleanup misses the deadline.
            tokio::time::timeout_at(deadline, shell.over()).await.ok();
        } else {
            self.0.groups.write().remove(&id);
            shell.end();
        }
        Ok(())
    }

    /// Whether this node has a tombstone for the group with the number `id`.
    pub(super) fn has_ended(&self, id: u64) -> bool {
        self.0.ended.lock().contains_key(&id)
    }

    /// Notifies `peer` that `group` has ended, if this node has its tombstone.
    pub(super) fn tell_end(&self, group: u64, peer: &Peer) {
        let Some(epitaph) = self.0.ended.lock().get(&group).cloned() else { return };
        let options = CallOptions::default();
        // If this is lost, the peer's next request triggers it again.
        drop(self.0.rpc.rpc().call_raw(peer, wire::ENDED.id(), options, |into| {
            into.encode(&wire::Head { group });
            into.encode(&epitaph.logs);
        }));
    }

    /// Deletes this node's data of an ended group, and stores a tombstone that lists `logs`.
    async fn bury(&self, id: u64, logs: Vec<u64>) -> io::Result<()> {
        let _alone = self.0.opening.lock().await;
        let Some(running) = self.0.groups.read().get(&id).cloned() else { return Ok(()) };
        let Some(log) = self.0.log.lock().clone() else { return Ok(()) };
        let Some(engine) = running.shell.engine() else {
            // This node is only a client and stores nothing.
            self.0.groups.write().remove(&id);
            running.shell.end();
            return Ok(());
        };
        let epitaph = Epitaph { at: self.0.clock.wall(), logs };
        // Write the tombstone first, so that the next start can finish an interrupted cleanup.
        identity::mark_ended(&log.group(GroupId(id)), epitaph.encode()).await?;
        let forgotten = {
            let mut ended = self.0.ended.lock();
            ended.insert(id, epitaph);
            forget_one(&mut ended, ENDED_MAX)
        };
        if let Some(forgotten) = forgotten {
            // If the removal fails, the next start loads the tombstone again.
            log.remove(GroupId(forgotten), drop);
        }
        self.0.groups.write().remove(&id);
        running.shell.end();
        engine.stop().await;
        tracing::info!(group = running.shell.name, "the group has ended");
        self.clear(&log, id).await;
        Ok(())
    }

    /// Finishes the cleanup of ended groups that a crash interrupted.
    pub(super) async fn clear_ended(&self) {
        let Some(log) = self.0.log.lock().clone() else { return };
        let ended: Vec<u64> = self.0.ended.lock().keys().copied().collect();
        for id in ended {
            if !log.group(GroupId(id)).bounds().is_empty() {
                self.clear(&log, id).await;
            }
        }
    }

    /// Drops the snapshots and the entries of a group that has ended.
    async fn clear(&self, log: &SharedLog, id: u64) {
        let cleared = async {
            self.snapshots(id).forget().await?;
            identity::drop_entries(&log.group(GroupId(id))).await
        };
        if let Err(error) = cleared.await {
            tracing::warn!(group = id, %error, "what is left of an ended group goes at the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_ended_groups_the_first_is_forgotten() {
        let epitaph =
            |ms, logs: &[u64]| Epitaph { at: WallTime::from_millis(ms), logs: logs.to_vec() };
        let of_two = epitaph(7, &[1, u64::MAX]);
        assert_eq!(Epitaph::decode(&of_two.encode()), Some(of_two.clone()));
        assert_eq!(Epitaph::decode(&of_two.encode()[1..]), None);
        let mut ended = BTreeMap::from([(1, of_two), (2, epitaph(5, &[])), (3, epitaph(6, &[]))]);
        assert_eq!(forget_one(&mut ended, 3), None);
        assert_eq!(forget_one(&mut ended, 2), Some(2));
        assert_eq!(ended.keys().collect::<Vec<_>>(), [&1, &3]);
    }
}
