//! Connects two peers through a third when only their direct link is broken.
//!
//! The dialler completes a handshake with the relay, in which it names the target. The relay dials
//! the target and from then on copies bytes. The dialler drops its session with the relay and runs
//! the ordinary handshake with the target on the same stream. TLS therefore ends at the two peers:
//! they check each other's certificate and policy, and the relay can neither read nor change a
//! message. If it drops or repeats bytes, the connection fails.
//!
//! The dialler keeps trying the direct link, and retires the relayed connection once that works.

use std::{
    io::{self, Write as _},
    net::Shutdown,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{TryFutureExt as _, future::select_ok};
use purlin_core::NodeId;
use tokio::{
    sync::SemaphorePermit,
    time::{sleep, timeout},
};

use crate::{
    channel::ChannelId,
    connection::Connection,
    dial,
    error::Cause,
    idle::{self, exchange::Input},
    network::Stream,
    peer::Peer,
    refusal::{Refusal, RefusalCode},
    state::TransportState,
};

/// The most connections that a node relays at a time. Each needs two sockets.
pub(crate) const RELAYED_MAX: usize = 256;
/// How many relays one dial asks, on the overlay and in a mesh. Between regions, most peers share the failed link.
const ASKED_ON_OVERLAY: usize = 3;
const ASKED_IN_MESH: usize = 12;
/// How many direct handshakes in a row show that a link is repaired.
const CONTACTS_MIN: usize = 2;

/// Opens a stream to `peer`, and returns whether it is relayed.
pub(crate) async fn connect_to_peer(
    transport: &TransportState,
    peer: &Peer,
) -> Result<(Stream, bool), Cause> {
    let mut direct = pin!(dial::connect(transport, peer.address()).map_ok(|it| (it, false)));
    if !transport.uses_relays() {
        return direct.await;
    }
    let mut relayed = Box::pin(async { Some((transport.ask_relays(peer.node()).await?, true)) });
    let dialled = match timeout(transport.head_start(), &mut direct).await {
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
    // A first refusal must report a crash at once. Later ones may come from a firewall.
    let may_be_filtered = transport.config.relays_in_mesh && (peer.is_down() || peer.is_relayed());
    match dialled {
        Err(Cause::Unreachable) => relayed.await.ok_or(Cause::Unreachable),
        Err(Cause::Refused) if may_be_filtered => relayed.await.ok_or(Cause::Refused),
        dialled => dialled,
    }
}

/// Retires a relayed connection when the direct link works again, which loses no message.
pub(crate) async fn retire_when_repaired(
    owner: Weak<TransportState>,
    peer: Peer,
    relayed: Weak<Connection>,
) {
    let is_current = |it: &Arc<Connection>| {
        peer.link(it.channel, it.index).is_some_and(|slot| slot.contains(it))
    };
    let (current, mut contacts) = (|| relayed.upgrade().filter(is_current), 0);
    while let Some(pause) = owner.upgrade().map(|it| it.config.reconnect.max) {
        sleep(pause).await;
        let Some(transport) = owner.upgrade().filter(|_| current().is_some()) else { return };
        // A contact has three round trips.
        let contact = dial::contact_unchecked(&transport, peer.address());
        let works = matches!(timeout(3 * transport.head_start(), contact).await, Ok(Ok(_)));
        contacts = if works { contacts + 1 } else { 0 };
        if let Some(connection) = current().filter(|_| contacts >= CONTACTS_MIN) {
            return idle::check(
                &peer,
                &connection,
                &transport.services.load(),
                Some(Input::Retire),
            );
        }
    }
}

impl TransportState {
    fn uses_relays(&self) -> bool {
        self.config.relays_in_mesh || self.env.idle_after().is_some()
    }

    /// How long a dial tries only the direct link.
    fn head_start(&self) -> Duration {
        self.config.reconnect.connect_within / 6
    }

    /// Asks some connected peers, each shortly after the previous one, and returns the first stream to `target`.
    async fn ask_relays(&self, target: &NodeId) -> Option<Stream> {
        let mut relays: Vec<_> = self.peers.read().values().cloned().collect();
        relays.retain(|it| it.is_up() && it.is_added() && !it.is_relayed() && it.node() != target);
        self.with_rng(|rng| rng.shuffle(&mut relays));
        relays.truncate(if self.config.relays_in_mesh { ASKED_IN_MESH } else { ASKED_ON_OVERLAY });
        let step = self.head_start().checked_div(u32::try_from(relays.len()).ok()?)?;
        // A nearer relay adds less delay.
        relays.sort_by_cached_key(Peer::rtt);
        let mut attempts = Vec::new();
        for (relay, turn) in relays.iter().zip(0_u32..) {
            attempts.push(Box::pin(async move {
                sleep(step * turn).await;
                dial::connect_through(self, relay, target).await.map(|stream| (stream, relay))
            }));
        }
        let ((stream, relay), _slower) = select_ok(attempts).await.ok()?;
        tracing::debug!(peer = %target, relay = %relay.node(), "dial is relayed");
        self.counters().dials_relayed(1);
        Some(stream)
    }

    /// Dials `target` for `dialler`. Both must be added peers, and the address is this node's own
    /// record, so a request cannot reach anything but a member.
    pub(crate) async fn dial_for(
        &self,
        dialler: &NodeId,
        target: &NodeId,
    ) -> Result<Tunnel<'_>, Refusal> {
        let refusal = |why: &str| Refusal::new(RefusalCode::Busy, format!("cannot relay: {why}"));
        if !self.uses_relays() {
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
