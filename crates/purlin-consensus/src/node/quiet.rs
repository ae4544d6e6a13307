//! The node-level part of [`crate::quiet`]: sends node heartbeats, detects missing ones, and offers
//! to make idle groups quiet.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use purlin_core::NodeName;
use purlin_core::postcard;
use purlin_net::{
    ChannelId, PartitionKey,
    rpc::{CallOptions, Method, RawHandler, RawRequest, Rejection, ServeError},
};
use tokio::time::Instant;

use super::Inner;
use crate::{
    engine::Engine,
    leader_tasks::is_reachable,
    quiet::{GroupsDigest, NodeHeartbeat, Offer, Offers},
};

/// A node heartbeat, which covers all quiet groups that the sender leads.
const NODE_HEARTBEAT: Method<(), ()> = Method::internal("raft.beat");
/// An offer to make groups quiet.
const OFFER_QUIET: Method<(), ()> = Method::internal("raft.silence");
/// Asks a leader to wake its groups shared with the sender, as they disagree on which are quiet.
const WAKE: Method<(), ()> = Method::internal("raft.speak");

/// Number of heartbeat intervals between idle checks. A used group goes quiet after five checks, or
/// a few seconds, so that an occasional writer need not wake it each time (a guess).
const HEARTBEATS: u32 = 8;

/// Registers the handlers for node heartbeats and offers, and starts sending this node's.
pub(super) fn start(inner: &Arc<Inner>) -> Result<(), ServeError> {
    let rpc = inner.rpc.rpc();
    rpc.serve_raw(NODE_HEARTBEAT.name(), Arc::new(HeartbeatHandler(Arc::downgrade(inner))))?;
    rpc.serve_raw(OFFER_QUIET.name(), Arc::new(OfferHandler(Arc::downgrade(inner))))?;
    rpc.serve_raw(WAKE.name(), Arc::new(WakeHandler(Arc::downgrade(inner))))?;
    let heartbeat = inner.config.timing.heartbeat;
    // Three node heartbeats fit into a timeout. The default interval is 125 ms, so that
    // the node's other periodic tasks share the wake-up.
    let beat = inner.config.timing.election_max * 5 / 16;
    tokio::spawn(every(beat, Arc::downgrade(inner), async |inner| {
        inner.detect_pause();
        inner.send_heartbeats();
    }));
    // Rounded up to whole node heartbeats, so that the check needs no wake-up of its own.
    let idle_check = beat.mul_f64((heartbeat * HEARTBEATS).div_duration_f64(beat).ceil());
    tokio::spawn(every(idle_check, Arc::downgrade(inner), async |inner| inner.offer_quiet().await));
    Ok(())
}

/// Runs `what` periodically until the node's Raft instance is dropped.
async fn every(pause: Duration, owner: Weak<Inner>, what: impl AsyncFn(&Inner)) {
    while let Some(now) = owner.upgrade().map(|inner| inner.clock.now()) {
        tokio::time::sleep(now.until_tick(pause)).await;
        let Some(inner) = owner.upgrade() else { return };
        what(&inner).await;
    }
}

impl Inner {
    /// Filters and maps this node's engines with `pick`.
    pub(super) fn engines<T>(&self, pick: impl Fn(&Engine) -> Option<T>) -> Vec<T> {
        let groups = self.groups.read();
        groups.values().filter_map(|running| pick(&running.group_state.engine()?)).collect()
    }

    fn quiet_between(&self, leader: &NodeName, follower: &NodeName) -> GroupsDigest {
        let groups = self.groups.read();
        let engines = groups.values().filter_map(|running| running.group_state.engine());
        engines.filter_map(|engine| engine.is_quiet_between(leader, follower)).collect()
    }

    /// Sends a node heartbeat to the followers of quiet groups, and wakes the groups whose leader
    /// has timed out.
    fn send_heartbeats(&self) {
        let mut followers = BTreeMap::new();
        for running in self.groups.read().values() {
            if let Some(engine) = running.group_state.engine() {
                engine.count_quiet(&mut followers);
            }
        }
        for (follower, groups) in followers {
            let Ok(peer) = self.rpc.peer(&follower) else { continue };
            let beat = NodeHeartbeat { start: self.start, groups };
            let options = options(self.config.timing.election_min);
            // The next heartbeat makes up for a lost one.
            drop(
                self.rpc
                    .rpc()
                    .cast_raw(&peer, NODE_HEARTBEAT.id(), options, |into| into.encode(&beat)),
            );
        }
        let missed = self.watch.lock().missed(Instant::now());
        for leader in missed {
            tracing::debug!(%leader, "the leader of quiet groups timed out");
            self.wake_between(&leader, &self.me);
        }
    }

    fn wake_between(&self, leader: &NodeName, follower: &NodeName) {
        let is_affected = |engine: &Engine| {
            engine.is_quiet_between(leader, follower).is_some().then(|| engine.clone())
        };
        self.engines(is_affected).iter().for_each(Engine::wake);
    }

    /// Makes the idle groups that this node leads quiet, if all their reachable members agree.
    async fn offer_quiet(&self) {
        let view = self.cluster.view();
        let going_quiet = self.engines(|engine| {
            Some((engine.clone(), engine.try_go_quiet(|name| is_reachable(&view, name))?))
        });
        let mut offers: BTreeMap<NodeName, Vec<Offer>> = BTreeMap::new();
        for (_, (offer, followers)) in &going_quiet {
            for follower in followers {
                offers.entry(follower.clone()).or_default().push(*offer);
            }
        }
        let calls = offers.into_iter().map(|(follower, groups)| self.send_offers(follower, groups));
        let refused: BTreeSet<u64> = join_all(calls).await.into_iter().flatten().collect();
        for (engine, (offer, _)) in going_quiet {
            if refused.contains(&offer.group) {
                engine.wake();
            }
        }
    }

    /// Sends `follower` the offers to go quiet. Returns the groups for which it did not agree.
    async fn send_offers(&self, follower: NodeName, groups: Vec<Offer>) -> Vec<u64> {
        let all = groups.iter().map(|offer| offer.group).collect();
        let Ok(peer) = self.rpc.peer(&follower) else { return all };
        let offers = Offers { start: self.start, groups };
        let options = options(self.config.timing.election_min);
        let call = self.rpc.rpc().call_raw(&peer, OFFER_QUIET.id(), options, |into| {
            into.encode(&offers);
        });
        let Ok(call) = call else { return all };
        match call.await {
            Ok(reply) => postcard::from_bytes(&reply).unwrap_or(all),
            Err(_) => all,
        }
    }
}

fn options(within: Duration) -> CallOptions {
    CallOptions { within, trace: None, key: PartitionKey(0), channel: ChannelId::CONTROL }
}

/// Handles node heartbeats.
struct HeartbeatHandler(Weak<Inner>);

impl RawHandler for HeartbeatHandler {
    fn on_request(&self, request: RawRequest<'_, '_>) {
        let Some(inner) = self.0.upgrade() else { return };
        let Ok(beat) = postcard::from_bytes::<NodeHeartbeat>(request.body) else { return };
        let leader = request.peer.name();
        let here = inner.quiet_between(leader, &inner.me);
        let ends = inner.watch.lock().on_heartbeat(Instant::now(), leader, &beat, here);
        if ends {
            inner.wake_between(leader, &inner.me);
            let options = options(inner.config.timing.election_min);
            // If this is lost, later mismatching heartbeats trigger it again.
            drop(inner.rpc.rpc().cast_raw(request.peer, WAKE.id(), options, |_| {}));
        }
    }
}

/// Handles a follower's report that it disagrees on which groups are quiet.
struct WakeHandler(Weak<Inner>);

impl RawHandler for WakeHandler {
    fn on_request(&self, request: RawRequest<'_, '_>) {
        let Some(inner) = self.0.upgrade() else { return };
        inner.wake_between(&inner.me, request.peer.name());
    }
}

/// Handles offers to make groups quiet.
struct OfferHandler(Weak<Inner>);

impl RawHandler for OfferHandler {
    fn on_request(&self, request: RawRequest<'_, '_>) {
        let Some(responder) = request.responder else { return };
        let Some(inner) = self.0.upgrade() else { return };
        let offers: Offers = match postcard::from_bytes(request.body) {
            Ok(offers) => offers,
            Err(error) => return responder.reject(&Rejection::new(error.to_string())),
        };
        let leader = request.peer.name();
        inner.watch.lock().begin(Instant::now(), leader, offers.start);
        let refused: Vec<u64> = {
            let groups = inner.groups.read();
            let accept_offer = |offer: &Offer| {
                let engine = groups.get(&offer.group).and_then(|it| it.group_state.engine());
                engine.is_some_and(|engine| engine.accept_offer(leader, offer))
            };
            offers.groups.iter().filter(|it| !accept_offer(it)).map(|offer| offer.group).collect()
        };
        // If the reply is lost, the leader wakes the groups.
        drop(responder.reply(|into| into.encode(&refused)));
    }
}
