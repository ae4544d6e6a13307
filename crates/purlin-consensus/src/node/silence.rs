//! The node-level part of [`crate::quiet`]: sends node heartbeats, detects missing ones, and offers
//! to make idle groups quiet.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use purlin_core::NodeName;
use purlin_net::{
    ChannelId, PartitionKey,
    rpc::{CallOptions, Method, RawHandler, RawRequest, Rejection, ServeError},
};
use tokio::time::Instant;

use super::Inner;
use crate::{
    duties::is_there,
    engine::Engine,
    quiet::{Beat, Groups, Offer, Offers},
};

/// A node heartbeat, which covers all quiet groups that the sender leads.
const BEAT: Method<(), ()> = Method::new("raft.beat");
/// An offer to make groups quiet.
const SILENCE: Method<(), ()> = Method::new("raft.silence");
/// Asks a leader to wake its groups shared with the sender, as they disagree on which are quiet.
const SPEAK: Method<(), ()> = Method::new("raft.speak");

/// Number of heartbeat intervals between idle checks. A used group goes quiet after five checks, or
/// a few seconds, so that an occasional writer need not wake it each time (a guess).
const HEARTBEATS: u32 = 8;

/// Registers the handlers for node heartbeats and offers, and starts sending this node's.
pub(super) fn start(inner: &Arc<Inner>) -> Result<(), ServeError> {
    let rpc = inner.rpc.rpc();
    rpc.serve_raw(BEAT.name(), Arc::new(Beats(Arc::downgrade(inner))))?;
    rpc.serve_raw(SILENCE.name(), Arc::new(Silences(Arc::downgrade(inner))))?;
    rpc.serve_raw(SPEAK.name(), Arc::new(Disputes(Arc::downgrade(inner))))?;
    let heartbeat = inner.config.timing.heartbeat;
    // Send three node heartbeats per timeout.
    let beat = inner.config.timing.election_max / 3;
    tokio::spawn(every(beat, Arc::downgrade(inner), async |inner| inner.beat()));
    let look = heartbeat * HEARTBEATS;
    tokio::spawn(every(look, Arc::downgrade(inner), async |inner| inner.offer_silence().await));
    Ok(())
}

/// Runs `what` periodically until the node's Raft instance is dropped.
async fn every(pause: Duration, of: Weak<Inner>, what: impl AsyncFn(&Inner)) {
    loop {
        tokio::time::sleep(pause).await;
        let Some(inner) = of.upgrade() else { return };
        what(&inner).await;
    }
}

impl Inner {
    /// Filters and maps this node's engines with `pick`.
    fn engines<T>(&self, pick: impl Fn(&Engine) -> Option<T>) -> Vec<T> {
        let groups = self.groups.read();
        groups.values().filter_map(|running| pick(&running.shell.engine()?)).collect()
    }

    fn quiet_between(&self, leader: &NodeName, follower: &NodeName) -> Groups {
        let groups = self.groups.read();
        let engines = groups.values().filter_map(|running| running.shell.engine());
        engines.filter_map(|engine| engine.is_quiet_between(leader, follower)).collect()
    }

    /// Sends a node heartbeat to the followers of quiet groups, and wakes the groups whose leader
    /// has timed out.
    fn beat(&self) {
        let mut followers = BTreeMap::new();
        for running in self.groups.read().values() {
            if let Some(engine) = running.shell.engine() {
                engine.count_quiet(&mut followers);
            }
        }
        for (follower, groups) in followers {
            let Ok(peer) = self.rpc.peer(&follower) else { continue };
            let beat = Beat { start: self.start, groups };
            let options = options(self.config.timing.election_min);
            // The next heartbeat makes up for a lost one.
            drop(self.rpc.rpc().cast_raw(&peer, BEAT.id(), options, |into| into.encode(&beat)));
        }
        let missed = self.watch.lock().missed(Instant::now());
        for leader in missed {
            tracing::debug!(%leader, "the leader of quiet groups is not heard any more");
            self.end_silence(&leader, &self.me);
        }
    }

    fn end_silence(&self, leader: &NodeName, follower: &NodeName) {
        let is_meant = |engine: &Engine| {
            engine.is_quiet_between(leader, follower).is_some().then(|| engine.clone())
        };
        self.engines(is_meant).iter().for_each(Engine::speak);
    }

    /// Makes the idle groups that this node leads quiet, if all their reachable members agree.
    async fn offer_silence(&self) {
        let view = self.cluster.view();
        let falling = self.engines(|engine| {
            Some((engine.clone(), engine.fall_silent(|name| is_there(&view, name))?))
        });
        let mut offers: BTreeMap<NodeName, Vec<Offer>> = BTreeMap::new();
        for (_, (offer, followers)) in &falling {
            for follower in followers {
                offers.entry(follower.clone()).or_default().push(*offer);
            }
        }
        let asked = offers.into_iter().map(|(follower, groups)| self.refused(follower, groups));
        let refused: BTreeSet<u64> = join_all(asked).await.into_iter().flatten().collect();
        for (engine, (offer, _)) in falling {
            if refused.contains(&offer.group) {
                engine.speak();
            }
        }
    }

    /// Sends `follower` the offers to go quiet. Returns the groups for which it did not agree.
    async fn refused(&self, follower: NodeName, groups: Vec<Offer>) -> Vec<u64> {
        let all = groups.iter().map(|offer| offer.group).collect();
        let Ok(peer) = self.rpc.peer(&follower) else { return all };
        let offers = Offers { start: self.start, groups };
        let options = options(self.config.timing.election_min);
        let call = self.rpc.rpc().call_raw(&peer, SILENCE.id(), options, |into| {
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
struct Beats(Weak<Inner>);

impl RawHandler for Beats {
    fn on_request(&self, request: RawRequest<'_, '_>) {
        let Some(inner) = self.0.upgrade() else { return };
        let Ok(beat) = postcard::from_bytes::<Beat>(request.body) else { return };
        let leader = request.peer.name();
        let here = inner.quiet_between(leader, &inner.me);
        let ends = inner.watch.lock().hear(Instant::now(), leader, &beat, here);
        if ends {
            inner.end_silence(leader, &inner.me);
            let options = options(inner.config.timing.election_min);
            // If this is lost, later mismatching heartbeats trigger it again.
            drop(inner.rpc.rpc().cast_raw(request.peer, SPEAK.id(), options, |_| {}));
        }
    }
}

/// Handles a follower's report that it disagrees on which groups are quiet.
struct Disputes(Weak<Inner>);

impl RawHandler for Disputes {
    fn on_request(&self, request: RawRequest<'_, '_>) {
        let Some(inner) = self.0.upgrade() else { return };
        inner.end_silence(&inner.me, request.peer.name());
    }
}

/// Handles offers to make groups quiet.
struct Silences(Weak<Inner>);

impl RawHandler for Silences {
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
            let agrees = |offer: &Offer| {
                let engine = groups.get(&offer.group).and_then(|it| it.shell.engine());
                engine.is_some_and(|engine| engine.agrees(leader, offer))
            };
            offers.groups.iter().filter(|it| !agrees(it)).map(|offer| offer.group).collect()
        };
        // If the reply is lost, the leader wakes the groups.
        drop(responder.reply(|into| into.encode(&refused)));
    }
}
