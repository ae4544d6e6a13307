//! Ends a group permanently.
//!
//! The group commits a final entry and ignores all later commands. A member that applies it deletes
//! its data and notifies the others, which may not yet know of the commit. An offline member cannot
//! learn of the commit through Raft, because no majority remains. Every member therefore keeps a
//! tombstone and reports it to any node that contacts the group, such as a returning member or a
//! founder that would recreate it. Client nodes are also notified and drop their handles.
//!
//! The tombstone lists the group's log numbers, because a new group may reuse the name on nodes
//! that have no tombstone. It also has their epoch, because a recovery can lose the end.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::postcard;
use purlin_core::{NodeName, WallTime, backoff::Backoff};
use purlin_net::{
    Peer,
    rpc::{CallOptions, RawRequest, Rejection},
};
use purlin_store::{SharedLog, shared::GroupId};
use tokio::time::Instant;

use super::{Inner, ManageError, Raft, group_id, management::manage_error};
use crate::{
    engine::{Engine, identity, recovery::Epoch, wire},
    group::GroupState,
    hosted::Request,
};

/// Maximum number of tombstones of ended groups on a node. Beyond it the oldest is dropped.
pub const ENDED_MAX: usize = 10_000;

/// Initial and maximum backoff between attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// The tombstone of an ended group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tombstone {
    /// When the group ended, on this node's wall clock.
    at: WallTime,
    /// The log numbers of its members.
    logs: Vec<u64>,
    /// The epoch of those logs. It is stored as that of any log, not with the other fields.
    epoch: Epoch,
}

impl Tombstone {
    fn encode(&self) -> Bytes {
        let words = std::iter::once(self.at.as_millis()).chain(self.logs.iter().copied());
        words.flat_map(u64::to_le_bytes).collect()
    }

    fn decode(bytes: &[u8], epoch: Epoch) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let mut words = words.iter().copied().map(u64::from_le_bytes);
        Some(Self { at: WallTime::from_millis(words.next()?), logs: words.collect(), epoch })
    }
}

/// Loads the tombstones stored in `log`.
pub(super) fn load_tombstones(log: &SharedLog) -> BTreeMap<u64, Tombstone> {
    let of = |id: GroupId| {
        let log = log.group(id);
        Some((id.0, Tombstone::decode(&identity::ended(&log)?, Epoch::of(&log))?))
    };
    log.groups().into_iter().filter_map(of).collect()
}

/// Removes the oldest tombstone if there are more than `most`.
fn evict_oldest(ended: &mut BTreeMap<u64, Tombstone>, most: usize) -> Option<u64> {
    let first = ended.iter().min_by_key(|(_, tombstone)| tombstone.at).map(|(id, _)| *id);
    let first = first.filter(|_| ended.len() > most)?;
    ended.remove(&first);
    Some(first)
}

/// Deletes `group` after its final entry is applied, and notifies the other nodes.
pub(super) async fn end(of: Weak<Inner>, group: u64, engine: Engine) {
    let (logs, epoch) = (engine.logs(), engine.epoch());
    let (members, mut backoff) = (engine.status(), BACKOFF);
    let is_member =
        |name: &NodeName| members.voters.contains(name) || members.learners.contains(name);
    loop {
        // If the node is shutting down, its log still has the final entry for the next start.
        let Some(raft) = of.upgrade().map(Raft) else { return };
        let is_placed = raft.is_placed(group);
        match raft.delete_ended(group, logs.clone(), epoch).await {
            Ok(()) => {
                // Notify all nodes, because non-members may have handles too.
                for node in &raft.0.cluster.view().members {
                    if (!is_placed || is_member(node.name()))
                        && let Ok(peer) = raft.0.rpc.peer(node.name())
                    {
                        raft.notify_ended(group, &peer);
                    }
                }
                return;
            }
            Err(error) => tracing::warn!(group, %error, "could not delete an ended group yet"),
        }
        drop(raft);
        tokio::time::sleep(backoff.advance()).await;
    }
}

/// Handles a notification that `group` has ended. The body has its members' log numbers, and
/// their epoch unless the sender runs 0.1.2.
pub(super) fn on_ended(raft: Raft, group: u64, mut request: RawRequest<'_, '_>, body: &[u8]) {
    let Some(responder) = request.responder.take() else { return };
    let (logs, epoch): (Vec<u64>, Epoch) = match postcard::take_from_bytes(body) {
        Ok((logs, rest)) => (logs, postcard::from_bytes(rest).unwrap_or_default()),
        Err(error) => return responder.reject(&Rejection::new(error.to_string())),
    };
    let group_state =
        raft.0.groups.read().get(&group).map(|running| Arc::clone(&running.group_state));
    let is_affected = |group_state: Arc<GroupState>| match group_state.engine() {
        _ if group_state.has_outlived(epoch) => false,
        // A member that was removed just before the end is not in `logs`, but its members are.
        Some(engine) => {
            let mut known = engine.logs().into_iter().chain([engine.id()]);
            engine.is_blank() || known.any(|log| logs.contains(&log))
        }
        // A client has no log to compare, so it trusts only the nodes that it contacts for the
        // group. Others may have the tombstone of an earlier group with the same name.
        None => group_state.is_contact(request.peer.name()),
    };
    if group_state.is_some_and(is_affected) {
        tokio::spawn(async move {
            if let Err(error) = raft.delete_ended(group, logs, epoch).await {
                // This node's next request to the group triggers another notification.
                tracing::warn!(group, %error, "could not delete an ended group yet");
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
        let covers =
            |entry: &String| entry == name || (entry.ends_with('.') && name.starts_with(entry));
        if self.0.config.lasting.iter().any(covers) {
            let why = format!("group {name} cannot be ended: other services depend on it");
            return Err(ManageError::Refused(why));
        }
        self.end_lasting(name, within).await
    }

    /// As [`Raft::end`], also for a lasting group. For the capability that owns the group.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn end_lasting(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        let id = group_id(name);
        if self.is_ended(name) {
            return Ok(());
        }
        let group_state = self.group_state(name)?;
        let deadline = Instant::now() + within;
        let last = Request::End.encode();
        let agreed = tokio::select! {
            biased;
            () = group_state.ended() => Ok(()),
            agreed = group_state.submit(&last, deadline, true) => agreed.map(drop),
        };
        agreed.map_err(|error| manage_error(name, error))?;
        if group_state.engine().is_some() {
            // The end is committed even if the local cleanup misses the deadline.
            tokio::time::timeout_at(deadline, group_state.ended()).await.ok();
        } else {
            self.0.groups.write().remove(&id);
            group_state.end();
        }
        Ok(())
    }

    /// Whether this node has a tombstone for the group with the number `id`.
    pub(super) fn has_tombstone(&self, id: u64) -> bool {
        self.0.ended.lock().contains_key(&id)
    }

    /// Whether this node knows that the group `name` has ended, and that no recovery has lost the end.
    #[doc(hidden)]
    #[must_use]
    pub fn is_ended(&self, name: &str) -> bool {
        let ended_in = self.0.ended.lock().get(&group_id(name)).map(|it| it.epoch.number);
        let recorded = || self.0.registrar.get().map_or(0, |it| it.recorded_epoch(name));
        ended_in.is_some_and(|epoch| epoch >= recorded())
    }

    /// Deletes the tombstone of a group whose end a recovery has lost. The caller holds `opening`.
    pub(super) async fn forget_end(&self, log: &SharedLog, id: u64) -> io::Result<()> {
        self.discard_log(log, id).await?;
        self.0.ended.lock().remove(&id);
        Ok(())
    }

    /// Notifies `peer` that `group` has ended, if this node has its tombstone.
    pub(super) fn notify_ended(&self, group: u64, peer: &Peer) {
        let Some(tombstone) = self.0.ended.lock().get(&group).cloned() else { return };
        let options = CallOptions::default();
        // If this is lost, the peer's next request triggers it again.
        drop(self.0.rpc.rpc().call_raw(peer, wire::ENDED.id(), options, |into| {
            into.encode(&wire::Header { group });
            into.encode(&(&tombstone.logs, tombstone.epoch));
        }));
    }

    /// Deletes this node's data of an ended group, and stores a tombstone that lists `logs`.
    async fn delete_ended(&self, id: u64, logs: Vec<u64>, epoch: Epoch) -> io::Result<()> {
        let _guard = self.0.opening.lock().await;
        let Some(running) = self.0.groups.read().get(&id).cloned() else { return Ok(()) };
        let Some(log) = self.0.log.lock().clone() else { return Ok(()) };
        let Some(engine) = running.group_state.engine() else {
            // This node is only a client and stores nothing.
            self.0.groups.write().remove(&id);
            running.group_state.end();
            return Ok(());
        };
        let tombstone = Tombstone { at: self.0.clock.wall(), logs, epoch };
        // Write the tombstone first, so that the next start can finish an interrupted cleanup.
        identity::mark_ended(&log.group(GroupId(id)), tombstone.encode()).await?;
        if epoch != engine.epoch() {
            epoch.store(&log.group(GroupId(id))).await?;
        }
        let forgotten = {
            let mut ended = self.0.ended.lock();
            ended.insert(id, tombstone);
            evict_oldest(&mut ended, ENDED_MAX)
        };
        if let Some(forgotten) = forgotten {
            // If the removal fails, the next start loads the tombstone again.
            log.remove(GroupId(forgotten), drop);
        }
        self.0.groups.write().remove(&id);
        running.group_state.end();
        engine.stop().await;
        tracing::info!(group = running.group_state.name, "the group has ended");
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
            tracing::warn!(group = id, %error, "cleanup of an ended group is left to the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_tombstone_is_evicted_first() {
        let epoch = Epoch::default();
        let tombstone = |ms, logs: &[u64]| Tombstone {
            at: WallTime::from_millis(ms),
            logs: logs.to_vec(),
            epoch,
        };
        let of_two = tombstone(7, &[1, u64::MAX]);
        assert_eq!(Tombstone::decode(&of_two.encode(), epoch), Some(of_two.clone()));
        assert_eq!(Tombstone::decode(&of_two.encode()[1..], epoch), None);
        let mut ended =
            BTreeMap::from([(1, of_two), (2, tombstone(5, &[])), (3, tombstone(6, &[]))]);
        assert_eq!(evict_oldest(&mut ended, 3), None);
        assert_eq!(evict_oldest(&mut ended, 2), Some(2));
        assert_eq!(ended.keys().collect::<Vec<_>>(), [&1, &3]);
    }
}
