//! The dialling side of a handshake, and the task that keeps the `control` channel connected.

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::NodeId;
use tokio::time::timeout;

use crate::{
    certificate_fault::{self, CertificateFault},
    channel::{ChannelId, ChannelSpec},
    error::Cause,
    event::PeerEvent,
    handshake::{
        Capabilities, Confirm, Hello, HelloReply, Origin, Purpose, Refusal, RefusalCode, Welcome,
        Window,
    },
    handshake_io::{HandshakeFailure, HandshakeIo},
    link::{ConnectionNumber, LinkAction},
    network::Stream,
    peer::{LinkSlot, Peer, TieBreak},
    relay,
    state::TransportState,
};

/// Retry delays after a reset during the handshake. Right after a lost connection, such a reset
/// indicates an exiting process whose listener is about to close. The retries cover the
/// microseconds until its port refuses connections.
const QUICK_RETRIES: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(1),
    Duration::from_millis(2),
    Duration::from_millis(4),
    Duration::from_millis(8),
];

/// How a dial ended, when it did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DialResult {
    /// The dialled connection is in use.
    Used,
    /// The peer's simultaneous dial won the tie-break.
    Lost,
}

/// The node that listens at an address, as returned by
/// [`Transport::contact`](crate::Transport::contact).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contact {
    /// The node's identity.
    pub node: NodeId,
    /// The node's advertised address.
    pub advertise: SocketAddr,
    /// The negotiated protocol version.
    pub version: u16,
    /// The node's capabilities.
    pub capabilities: Capabilities,
}

/// Dials the control channel whenever it is needed, until the peer is removed.
pub(crate) async fn maintain(owner: Weak<TransportState>, peer: Peer) {
    let mut removal = peer.removal();
    tokio::select! {
        biased;
        _removed = removal.wait_for(|removed| *removed) => {}
        () = keep_connected(&owner, &peer) => {}
    }
}

async fn keep_connected(owner: &Weak<TransportState>, peer: &Peer) {
    let Some(slot) = peer.link(ChannelId::CONTROL, 0) else { return };
    let mut established = slot.established.subscribe();
    let mut quick = QUICK_RETRIES.iter();
    peer.wait_until_dialable().await;
    loop {
        if *established.borrow_and_update() {
            quick = QUICK_RETRIES.iter();
            if established.changed().await.is_err() {
                return;
            }
            continue;
        }
        // The other channels of a released peer may still deliver replies.
        if peer.is_released() && !peer.has_only_other_channels() {
            if let Some(transport) = owner.upgrade() {
                transport.forget(peer);
            }
            return;
        }
        if peer.is_released() || !peer.needs_control(slot) {
            tokio::select! {
                biased;
                _up = established.wait_for(|up| *up) => {}
                () = peer.wait_for_demand() => {}
            }
            continue;
        }
        let Some(now) = owner.upgrade().map(|transport| transport.now()) else { return };
        let postpone = slot.postponed_for(now);
        if !postpone.is_zero() {
            // An incoming connection ends the wait.
            drop(timeout(postpone, established.wait_for(|up| *up)).await);
            continue;
        }
        slot.set_dialling(true);
        let dialled = dial(owner, peer, slot).await;
        slot.set_dialling(false);
        if slot.is_established() {
            continue;
        }
        let pause = match dialled {
            Ok(DialResult::Used) => continue,
            // The peer's confirmation is on its way.
            Ok(DialResult::Lost) => Duration::from_millis(500),
            Err(Cause::Reset) if let Some(pause) = quick.next() => *pause,
            Err(cause) => {
                let Some(transport) = owner.upgrade() else { return };
                slot.on_dial_failed(&*transport, &cause);
                peer.on_control_failed(&cause);
                continue;
            }
        };
        drop(timeout(pause, established.wait_for(|up| *up)).await);
    }
}

/// Opens a channel's connection at the first send. Retries after a lost tie-break, but stops at the
/// first failed dial.
pub(crate) async fn open_lazily(
    owner: Weak<TransportState>,
    peer: Peer,
    channel: ChannelId,
    index: u8,
) {
    let Some(slot) = peer.link(channel, index) else { return };
    let mut established = slot.established.subscribe();
    for _attempt in 0..5 {
        match dial(&owner, &peer, slot).await {
            Ok(DialResult::Used) => return peer.end_dial(slot),
            Ok(DialResult::Lost) => {
                let wait = Duration::from_millis(200);
                if timeout(wait, established.wait_for(|up| *up)).await.is_ok() {
                    return peer.end_dial(slot);
                }
            }
            Err(_) if slot.is_established() => return peer.end_dial(slot),
            Err(cause) => {
                slot.set_dialling(false);
                if let Some(transport) = owner.upgrade() {
                    slot.on_dial_failed(&*transport, &cause);
                    let peer = peer.node().clone();
                    transport.emit(PeerEvent::ChannelDown { peer, channel, cause });
                }
                return;
            }
        }
    }
    if slot.is_established() {
        return peer.end_dial(slot);
    }
    slot.set_dialling(false);
    if let Some(transport) = owner.upgrade() {
        slot.on_dial_failed(&*transport, &Cause::Unreachable);
    }
}

async fn dial(
    owner: &Weak<TransportState>,
    peer: &Peer,
    slot: &LinkSlot,
) -> Result<DialResult, Cause> {
    let Some(transport) = owner.upgrade() else { return Err(Cause::Closed) };
    let _permit = if peer.is_held() { None } else { transport.dials.acquire().await.ok() };
    if peer.is_removed() {
        return Err(Cause::Closed);
    }
    transport.counters().dials(1);
    let number = transport.with_rng(|rng| rng.next_u64().max(1));
    let within = transport.config.reconnect.connect_within;
    let attempt = dial_as(peer, slot, &transport, number);
    let dialled = match timeout(within, attempt).await {
        Ok(dialled) => dialled,
        Err(_elapsed) => Err(Cause::Unreachable),
    };
    if !matches!(dialled, Ok(DialResult::Used)) {
        slot.on_ended(number);
    }
    if dialled.is_err() {
        transport.counters().dials_failed(1);
    }
    dialled
}

async fn dial_as(
    peer: &Peer,
    slot: &LinkSlot,
    transport: &Arc<TransportState>,
    number: ConnectionNumber,
) -> Result<DialResult, Cause> {
    let addr = peer.address();
    if !transport.env.faults.allows_dial(peer.name(), slot.channel) {
        transport.counters().faults_lost(1);
        // A fault rule black-holes this dial; the caller's timeout ends it.
        return std::future::pending().await;
    }
    // The peer's dial may have been confirmed since it was decided to dial.
    let Some(last) = slot.last() else { return Ok(DialResult::Lost) };
    let spec = &transport.config.channels[slot.channel.index()];
    let ours = window(transport, spec);
    let purpose = Purpose::Channel {
        name: spec.name.clone(),
        index: slot.index,
        connection: number,
        last,
        window: ours,
    };
    let expects = Some(peer.node().clone());
    let (stream, is_relayed) = relay::connect_to_peer(transport, peer).await?;
    let mut handshake = start_tls(transport, stream, spec)?;
    let mut hello = hello(transport, purpose, expects.clone());
    if is_relayed {
        handshake.is_relayed = true;
        hello.capabilities.0 |= Capabilities::RELAY;
    }
    let welcome = match exchange_hello(transport, &mut handshake, addr, hello, expects).await? {
        Ok(welcome) => welcome,
        Err(Refusal { code: RefusalCode::Duplicate, .. }) => return Ok(DialResult::Lost),
        Err(refusal) => return Err(Cause::Handshake(refusal)),
    };
    peer.set_capabilities(welcome.capabilities);
    let theirs = Window {
        frame_bytes_max: ours.frame_bytes_max.min(welcome.window.frame_bytes_max),
        ..welcome.window
    };
    let (action, decision) = peer.decide(slot, number, |link, out| link.on_welcome(number, out));
    let confirmed = match (action, decision) {
        (Some(LinkAction::Confirm(_)), _) => true,
        (Some(LinkAction::Hold(_)), Some(decision)) => {
            tokio::select! {
                // Check the local verdict first: it may be the reason that the peer disconnects.
                biased;
                decided = decision => decided == Ok(TieBreak::Confirm),
                // The peer chose its own dial; its confirmation is in flight.
                () = wait_for_disconnect(&mut handshake) => return Ok(DialResult::Lost),
            }
        }
        _ => false,
    };
    let versions = transport.config.versions;
    if !confirmed {
        let refusal = Refusal::new(RefusalCode::Duplicate, "another connection is kept");
        handshake.send_last(&Confirm::Refused(refusal).encode(versions)).await;
        return Ok(DialResult::Lost);
    }
    // Do not await between the decision and its effect. The first write sends the confirmation.
    handshake.session.push(&Confirm::Go.encode(versions));
    peer.establish(slot, number, handshake, theirs);
    if let Some(connection) = slot.relayed_connection() {
        // The task ends with its connection, so it needs no cancellation.
        tokio::spawn(relay::retire_when_repaired(
            Arc::downgrade(transport),
            peer.clone(),
            Arc::downgrade(&connection),
        ));
    }
    Ok(DialResult::Used)
}

/// Waits until the peer disconnects. No data is expected, so receiving any counts as a disconnect.
async fn wait_for_disconnect(handshake: &mut HandshakeIo) {
    while handshake.fill().await.is_ok() && handshake.plain.is_empty() {}
}

pub(crate) fn window(transport: &TransportState, spec: &ChannelSpec) -> Window {
    Window {
        frame_bytes_max: transport.config.limits.frame_bytes_max,
        payload_bytes_max: u32::try_from(spec.payload_bytes_max).unwrap_or(u32::MAX),
        credit_bytes: spec.credit_bytes,
    }
}

pub(crate) async fn connect(transport: &TransportState, addr: SocketAddr) -> Result<Stream, Cause> {
    transport.config.network.connect(addr).await.map_err(|error| Cause::of_io(&error))
}

pub(crate) async fn connect_through(
    transport: &TransportState,
    relay: &Peer,
    target: &NodeId,
) -> Result<Stream, Cause> {
    let (addr, spec) = (relay.address(), &transport.config.channels[ChannelId::CONTROL.index()]);
    let mut handshake = start_tls(transport, connect(transport, addr).await?, spec)?;
    let mut hello = hello(transport, Purpose::Contact, Some(target.clone()));
    hello.capabilities.0 |= Capabilities::RELAY;
    let expects = Some(relay.node().clone());
    let reply = exchange_hello(transport, &mut handshake, addr, hello, expects).await?;
    reply.map(|_welcome| handshake.stream).map_err(Cause::Handshake)
}

fn start_tls(
    transport: &TransportState,
    stream: Stream,
    spec: &ChannelSpec,
) -> Result<HandshakeIo, Cause> {
    set_socket_options(&stream, spec);
    let session = transport.config.tls.dial().map_err(|error| Cause::Tls(error.to_string()))?;
    Ok(HandshakeIo::new(stream, session))
}

pub(crate) fn set_socket_options(stream: &Stream, spec: &ChannelSpec) {
    // Socket options apply only to the operating system's TCP sockets.
    let Stream::Tcp(stream) = stream else { return };
    let socket = socket2::SockRef::from(stream);
    // Ignore errors: these options are optimisations, and the connection works without them.
    drop(stream.set_nodelay(true));
    #[cfg(target_os = "linux")]
    {
        let (priority, tos) = spec.priority.marks();
        // An IPv6 socket that reached an IPv4 address sends by IPv4, so it needs both; an IPv4
        // socket refuses the second.
        drop(socket.set_tos_v4(tos));
        drop(socket.set_tclass_v6(tos));
        drop(socket.set_priority(priority));
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, spec);
}

fn hello(transport: &TransportState, purpose: Purpose, expects: Option<NodeId>) -> Hello {
    let config = &transport.config;
    Hello {
        versions: config.versions,
        cluster: config.cluster.clone(),
        node: config.node.clone(),
        expects,
        advertise: transport.advertise,
        capabilities: transport.capabilities(),
        purpose,
    }
}

pub(crate) fn asks_for_relay(hello: &Hello) -> bool {
    hello.purpose == Purpose::Contact && hello.capabilities.0 & Capabilities::RELAY != 0
}

/// Runs the TLS handshake and sends the hello. The outer error is a failed handshake, and the inner
/// error is a refusal by either side.
async fn exchange_hello(
    transport: &TransportState,
    handshake: &mut HandshakeIo,
    addr: SocketAddr,
    hello: Hello,
    expects: Option<NodeId>,
) -> Result<Result<Welcome, Refusal>, Cause> {
    let config = &transport.config;
    let report = |refusal: &Refusal, peer, by_us| {
        // Every dial of a failed node asks relays in vain, which needs no warning.
        let is_no_relay = asks_for_relay(&hello) && refusal.code == RefusalCode::Busy;
        if refusal.code != RefusalCode::Duplicate && !is_no_relay {
            transport.on_refusal(addr, peer, by_us, refusal);
        }
    };
    let failure = |failure| match failure {
        HandshakeFailure::Lost(cause) => cause,
        HandshakeFailure::Tls(error) => {
            let refusal = tls_refusal(transport, &error);
            transport.on_refusal(addr, expects.clone(), true, &refusal);
            Cause::Tls(refusal.detail)
        }
        HandshakeFailure::Message(error) => {
            transport.on_refusal(addr, expects.clone(), true, &error.refusal());
            Cause::Handshake(error.refusal())
        }
    };
    handshake.secure().await.map_err(failure)?;
    if let Err(refusal) = transport.check_dialled(handshake.session.peer_chain()) {
        report(&refusal, expects.clone(), true);
        return Ok(Err(refusal));
    }
    handshake.send(&hello.encode_from(origin(transport).as_ref())).await.map_err(failure)?;
    let (prologue, body) = handshake.receive().await.map_err(failure)?;
    let (answer, theirs) = HelloReply::decode_with_origin(&body)
        .map_err(HandshakeFailure::Message)
        .map_err(failure)?;
    let welcome = match answer {
        HelloReply::Welcome(welcome) => welcome,
        HelloReply::Refused(refusal) => {
            if let Some(Origin { node, history }) =
                theirs.filter(|it| handshake.is_for(&it.node.name))
            {
                // Records the node. Its own refusal already gives the reason.
                drop(transport.check_history(&node, Some(&history)));
            }
            report(&refusal, expects.clone(), false);
            return Ok(Err(refusal));
        }
    };
    let history = theirs.map(|origin| origin.history);
    let refusal = if !handshake.is_for(&welcome.node.name) {
        let detail = format!("certificate is not for node `{}`", welcome.node.name);
        transport.counters().certificate_refused(CertificateFault::WrongName);
        Refusal::new(RefusalCode::Certificate, detail)
    } else if let Err(refusal) = transport.check_listed(&welcome.node.name) {
        refusal
    } else if expects.as_ref().is_some_and(|expected| *expected != welcome.node) {
        let detail = format!("expected {expects:?}, found {}", welcome.node);
        Refusal::new(RefusalCode::WrongNode, detail)
    } else if let Err(error) = prologue.agree(config.versions) {
        error.refusal()
    } else if let Err(refusal) = transport.accept_history(&welcome.node, history.as_ref()) {
        refusal
    } else {
        transport.on_handshake(addr);
        return Ok(Ok(welcome));
    };
    report(&refusal, Some(welcome.node), true);
    handshake.send_last(&Confirm::Refused(refusal.clone()).encode(config.versions)).await;
    Ok(Err(refusal))
}

pub(crate) fn origin(transport: &TransportState) -> Option<Origin> {
    let established = *transport.env.trust.histories.established.lock();
    let history = transport.history()?.with_established(established);
    Some(Origin { node: transport.config.node.clone(), history })
}

/// Counts and explains a failed TLS handshake.
pub(crate) fn tls_refusal(transport: &TransportState, error: &rustls::Error) -> Refusal {
    transport.counters().tls_failed(1);
    if let Some(fault) = CertificateFault::of(error) {
        transport.counters().certificate_refused(fault);
    }
    Refusal::new(RefusalCode::Certificate, certificate_fault::explain(error))
}

/// Identifies the node that listens at `addr`.
pub(crate) async fn contact(
    transport: &TransportState,
    addr: SocketAddr,
) -> Result<Contact, Cause> {
    let (mut handshake, welcome) = begin_contact(transport, addr, transport.capabilities()).await?;
    let Welcome { node, advertise, version, capabilities, .. } = welcome;
    let versions = transport.config.versions;
    if let Err(refusal) = transport.check_name_is_free(&node, advertise, capabilities).await {
        transport.on_refusal(addr, Some(node), true, &refusal);
        handshake.send_last(&Confirm::Refused(refusal.clone()).encode(versions)).await;
        return Err(Cause::Handshake(refusal));
    }
    handshake.send_last(&Confirm::Go.encode(versions)).await;
    Ok(Contact { node, advertise, version, capabilities })
}

/// As [`contact`], but neither side checks the other's name, because that check calls this function.
pub(crate) async fn contact_unchecked(
    transport: &TransportState,
    addr: SocketAddr,
) -> Result<Welcome, Cause> {
    let exempt = Capabilities(Capabilities::OURS.0 | Capabilities::KEEPS_NAME);
    let (mut handshake, welcome) = begin_contact(transport, addr, exempt).await?;
    handshake.send_last(&Confirm::Go.encode(transport.config.versions)).await;
    Ok(welcome)
}

async fn begin_contact(
    transport: &TransportState,
    addr: SocketAddr,
    capabilities: Capabilities,
) -> Result<(HandshakeIo, Welcome), Cause> {
    let spec = &transport.config.channels[ChannelId::CONTROL.index()];
    let mut handshake = start_tls(transport, connect(transport, addr).await?, spec)?;
    let hello = Hello { capabilities, ..hello(transport, Purpose::Contact, None) };
    let welcome = exchange_hello(transport, &mut handshake, addr, hello, None).await?;
    Ok((handshake, welcome.map_err(Cause::Handshake)?))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn streams_carry_their_channel_priority_in_both_address_families() {
        let control = &ChannelSpec::built_in()[ChannelId::CONTROL.index()];
        let (_, tos) = control.priority.marks();
        assert_ne!(tos, 0);
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(address).await else {
                assert_eq!(address, "[::1]:0", "only IPv6 may be missing");
                continue;
            };
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let stream = Stream::Tcp(stream);
            set_socket_options(&stream, control);
            let Stream::Tcp(stream) = &stream else { unreachable!() };
            let socket = socket2::SockRef::from(stream);
            let marked = match listener.local_addr().unwrap().is_ipv6() {
                true => socket.tclass_v6(),
                false => socket.tos_v4(),
            };
            assert_eq!(marked.unwrap(), tos, "{address}");
        }
    }
}
