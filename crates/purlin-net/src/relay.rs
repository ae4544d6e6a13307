//! Connects two peers through a third when only their direct link is broken.
//!
//! The dialler completes a handshake with the relay, in which it names the target. The relay dials
//! the target and from then on copies bytes. The dialler drops its session with the relay and runs
//! the ordinary handshake with the target on the same stream. TLS therefore ends at the two peers:
//! they check each other's certificate and policy, and the relay can neither read nor change a
//! message. If it drops or repeats bytes, the connection fails.

use std::{
    io::{self, Write as _},
    net::Shutdown,
    pin::pin,
    time::Duration,
};

use purlin_core::NodeId;
use tokio::{sync::SemaphorePermit, time::timeout};

use crate::{
    channel::ChannelId,
    error::Cause,
    network::Stream,
    peer::Peer,
    refusal::{Refusal, RefusalCode},
    state::TransportState,
};

/// The most connections that a node relays at a time. Each needs two sockets.
pub(crate) const RELAYED_MAX: usize = 256;
/// How long a relayed dial is reported.
pub(crate) const REPORTED_FOR: Duration = Duration::from_secs(60);
/// How many relays one dial tries.
const ATTEMPTS_MAX: usize = 3;

/// Returns the stream of `direct`, or of `relayed` if `direct` fails or takes longer than
/// `head_start`. A refusal is final, because it shows that the link works.
pub(crate) async fn direct_or_relayed(
    direct: impl Future<Output = Result<Stream, Cause>>,
    relayed: impl Future<Output = Option<Stream>>,
    head_start: Duration,
) -> Result<Stream, Cause> {
    let (mut direct, mut relayed) = (pin!(direct), pin!(relayed));
    let dialled = match timeout(head_start, &mut direct).await {
        Ok(dialled) => dialled,
        Err(_elapsed) => tokio::select! {
            biased;
            dialled = &mut direct => dialled,
            stream = &mut relayed => return match stream {
                Some(stream) => Ok(stream),
                None => direct.await,
            },
        },
    };
    match dialled {
        Err(Cause::Unreachable) => relayed.await.ok_or(Cause::Unreachable),
        dialled => dialled,
    }
}

impl TransportState {
    /// Picks connected peers to ask for a relay to `target`.
    pub(crate) fn relays_for(&self, target: &NodeId) -> Vec<Peer> {
        let mut relays: Vec<_> = self.peers.read().values().cloned().collect();
        relays.retain(|peer| peer.is_up() && peer.is_added() && peer.node() != target);
        self.with_rng(|rng| rng.shuffle(&mut relays));
        relays.truncate(ATTEMPTS_MAX);
        relays
    }

    /// Dials `target` for `dialler`. Both must be added peers, and the address is this node's own
    /// record, so a request cannot reach anything but a member.
    pub(crate) async fn dial_for(
        &self,
        dialler: &NodeId,
        target: &NodeId,
    ) -> Result<Tunnel<'_>, Refusal> {
        let refusal = |why: &str| Refusal::new(RefusalCode::Busy, format!("cannot relay: {why}"));
        if self.env.idle_after().is_none() {
            return Err(refusal("the overlay is off"));
        }
        let usable = |node: &NodeId| {
            let is_allowed = !self.env.trust.excludes(&node.name)
                && self.env.faults.allows_dial(&node.name, ChannelId::CONTROL);
            self.peer(node).filter(|peer| is_allowed && peer.is_added())
        };
        let (Some(_), Some(target)) = (usable(dialler), usable(target)) else {
            return Err(refusal("one of the two nodes is not a member here"));
        };
        let permit = self.relayed.try_acquire().map_err(|_none| refusal("too many connections"))?;
        let within = self.config.reconnect.connect_within / 3;
        let Ok(Ok(target)) = timeout(within, self.config.network.connect(target.address())).await
        else {
            return Err(refusal("the target is unreachable from here too"));
        };
        self.counters().relayed(1);
        Ok(Tunnel {
            target,
            silent_after: 2 * self.config.keep_alive.silent_after,
            _permit: permit,
        })
    }
}

/// A relay's stream to the target.
#[derive(Debug)]
pub(crate) struct Tunnel<'a> {
    pub(crate) target: Stream,
    silent_after: Duration,
    _permit: SemaphorePermit<'a>,
}

impl Tunnel<'_> {
    /// Copies bytes until both ends have closed, or one fails or stops sending its keepalives.
    pub(crate) async fn run(self, dialler: &Stream) {
        let mut there = pin!(copy(dialler, &self.target, self.silent_after));
        let mut back = pin!(copy(&self.target, dialler, self.silent_after));
        let (ended, other) = tokio::select! {
            biased;
            ended = &mut there => (ended, back),
            ended = &mut back => (ended, there),
        };
        if ended.is_ok() {
            drop(timeout(self.silent_after, other).await);
        }
    }
}

async fn copy(from: &Stream, to: &Stream, silent_after: Duration) -> io::Result<()> {
    let mut buffer = vec![0; 32 << 10];
    loop {
        timeout(silent_after, from.readable()).await??;
        let mut rest = match from.try_read(&mut buffer) {
            Ok(0) => return to.shutdown(Shutdown::Write),
            Ok(bytes) => &buffer[..bytes],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };
        while !rest.is_empty() {
            let written = to.writer().write(rest);
            match written {
                Ok(bytes) => rest = &rest[bytes..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => to.writable().await?,
                Err(error) => return Err(error),
            }
        }
        // Readiness does not yield, and a busy tunnel must not starve other tasks.
        tokio::task::yield_now().await;
    }
}
