//! The accepting side of a handshake.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use purlin_core::NodeId;
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use crate::{
    certificate_fault::CertificateFault,
    channel::{ChannelId, ChannelSpec},
    dial::{asks_for_relay, origin, set_socket_options, tls_refusal, window},
    handshake::{
        Acceptor, Capabilities, Confirm, HandshakeError, Hello, HelloReply, Origin, Purpose,
        Refusal, RefusalCode, Welcome, Window,
    },
    handshake_io::{HandshakeFailure, HandshakeIo},
    history::History,
    link::{ConnectionNumber, LinkAction},
    network::Stream,
    peer::LinkSlot,
    relay::Tunnel,
    state::TransportState,
};

/// Runs the handshake on an accepted socket, and establishes or refuses the connection.
pub(crate) async fn accept(
    transport: Arc<TransportState>,
    stream: Stream,
    addr: SocketAddr,
    permit: OwnedSemaphorePermit,
) {
    let within = transport.config.reconnect.connect_within;
    let Ok(session) = transport.config.tls.accept() else { return };
    let mut handshake = HandshakeIo::new(stream, session);
    let (hello, theirs) = match timeout(within, receive_hello(&mut handshake)).await {
        Ok(Ok(hello)) => hello,
        Ok(Err(failure)) => return on_accept_failed(&transport, handshake, addr, failure).await,
        Err(_elapsed) => return transport.counters().handshakes_slow(1),
    };
    let node = hello.node.clone();
    let history = theirs.map(|origin| origin.history);
    let mut relayed = None;
    let reply = reply_to_hello(&transport, handshake, addr, hello, history, &mut relayed);
    if timeout(within, reply).await.is_err() {
        tracing::debug!(%addr, %node, "handshake timed out");
        transport.counters().handshakes_slow(1);
    }
    drop(permit);
    if let Some((tunnel, dialler)) = relayed {
        tunnel.run(&dialler).await;
    }
}

/// Answers a request for a relay. Returns the tunnel and the dialler's stream if it is granted.
async fn reply_as_relay<'a>(
    transport: &'a TransportState,
    mut handshake: HandshakeIo,
    dialler: &NodeId,
    target: &NodeId,
    welcome: &[u8],
) -> Option<(Tunnel<'a>, Stream)> {
    match transport.dial_for(dialler, target).await {
        Ok(tunnel) => {
            let spec = &transport.config.channels[ChannelId::CONTROL.index()];
            set_socket_options(&handshake.stream, spec);
            set_socket_options(&tunnel.target, spec);
            handshake.send(welcome).await.ok()?;
            Some((tunnel, handshake.stream))
        }
        Err(refusal) => {
            let reply = HelloReply::Refused(refusal).encode(transport.config.versions);
            handshake.send_last(&reply).await;
            None
        }
    }
}

/// Sends `welcome`, and reads the dialler's refusal if this node may be a replaced machine. Such a machine may
/// know only outdated addresses, so its own dials reach no member that would refuse it.
async fn reply_to_contact(
    transport: &TransportState,
    mut handshake: HandshakeIo,
    addr: SocketAddr,
    dialler: NodeId,
    welcome: &[u8],
) {
    if transport.capabilities().keeps_name() || transport.history().is_none() {
        return handshake.send_last(welcome).await;
    }
    if handshake.send(welcome).await.is_ok()
        && let Ok((_, body)) = handshake.receive().await
        && let Ok(Confirm::Refused(refusal)) = Confirm::decode(&body)
    {
        transport.on_refusal(addr, Some(dialler), false, &refusal);
    }
    handshake.send_last(&[]).await;
}

async fn receive_hello(
    handshake: &mut HandshakeIo,
) -> Result<(Hello, Option<Origin>), HandshakeFailure> {
    handshake.secure().await?;
    let (prologue, body) = handshake.receive().await?;
    Hello::decode_with_origin(prologue, &body).map_err(HandshakeFailure::Message)
}

async fn on_accept_failed(
    transport: &TransportState,
    mut handshake: HandshakeIo,
    addr: SocketAddr,
    failure: HandshakeFailure,
) {
    match failure {
        HandshakeFailure::Lost(_) => transport.counters().handshakes_cut(1),
        HandshakeFailure::Tls(error) => {
            transport.on_refusal(addr, None, true, &tls_refusal(transport, &error));
        }
        HandshakeFailure::Message(error) => {
            refuse(transport, &mut handshake, addr, None, &error).await;
        }
    }
}

async fn refuse(
    transport: &TransportState,
    handshake: &mut HandshakeIo,
    addr: SocketAddr,
    peer: Option<NodeId>,
    error: &HandshakeError,
) {
    let refusal = error.refusal();
    transport.on_refusal(addr, peer, true, &refusal);
    let message = HelloReply::Refused(refusal).encode(transport.config.versions);
    drop(timeout(Duration::from_secs(1), handshake.send_last(&message)).await);
}

/// Checks and answers a hello. Sets `relayed` if it grants a request for a relay.
async fn reply_to_hello<'a>(
    transport: &'a Arc<TransportState>,
    mut handshake: HandshakeIo,
    addr: SocketAddr,
    mut hello: Hello,
    history: Option<History>,
    relayed: &mut Option<(Tunnel<'a>, Stream)>,
) {
    let config = &transport.config;
    let versions = config.versions;
    let target = if asks_for_relay(&hello) { hello.expects.take() } else { None };
    let checked = match check(transport, &handshake, &hello, history.as_ref()) {
        Ok(found) => transport
            .check_name_is_free(&hello.node, hello.advertise, hello.capabilities)
            .await
            .map(|()| found),
        refused => refused,
    };
    let (version, channel) = match checked {
        Ok(found) => found,
        Err(refusal) => {
            transport.on_refusal(addr, Some(hello.node), true, &refusal);
            // Only a node of this cluster's name can be of another history.
            let ours = origin(transport).filter(|_| hello.cluster == config.cluster);
            let reply = HelloReply::Refused(refusal).encode_from(versions, ours.as_ref());
            return handshake.send_last(&reply).await;
        }
    };
    let welcome = |spec: &ChannelSpec| {
        HelloReply::Welcome(Welcome {
            version,
            node: config.node.clone(),
            advertise: transport.advertise,
            capabilities: transport.capabilities(),
            window: window(transport, spec),
        })
        .encode_from(versions, origin(transport).as_ref())
    };
    let Purpose::Channel { index, connection: number, last, window: theirs, .. } = hello.purpose
    else {
        let message = welcome(&config.channels[ChannelId::CONTROL.index()]);
        match target {
            Some(target) => {
                *relayed =
                    reply_as_relay(transport, handshake, &hello.node, &target, &message).await;
            }
            None => reply_to_contact(transport, handshake, addr, hello.node, &message).await,
        }
        return;
    };
    let spec = &config.channels[channel.index()];
    set_socket_options(&handshake.stream, spec);
    if !transport.env.faults.allows_dial(&hello.node.name, channel) {
        transport.counters().faults_lost(1);
        return;
    }
    let peer = match transport.peer_that_dialled(&hello.node, hello.advertise) {
        Ok(peer) => peer,
        Err(refusal) => {
            transport.on_refusal(addr, Some(hello.node), true, &refusal);
            return handshake.send_last(&HelloReply::Refused(refusal).encode(versions)).await;
        }
    };
    peer.set_capabilities(hello.capabilities);
    handshake.is_relayed = hello.capabilities.0 & Capabilities::RELAY != 0;
    let Some(slot) = peer.link(channel, index) else { return };
    slot.wait_while_retiring().await;
    let (action, decision) =
        peer.decide(slot, number, |link, out| link.on_hello(number, last, out));
    let (Some(LinkAction::Welcome(_)), Some(decision)) = (action, decision) else {
        let refusal = Refusal::new(RefusalCode::Duplicate, "another connection is kept");
        return handshake.send_last(&HelloReply::Refused(refusal).encode(versions)).await;
    };
    // If this function exits before the confirmation, the guard resumes any local dial on hold.
    let mut undecided = PendingHandshake { slot, number, armed: true };
    if handshake.send(&welcome(spec)).await.is_err() {
        return transport.counters().handshakes_cut(1);
    }
    let confirm = tokio::select! {
        // Process a message that has already arrived even if the peer's dial was dropped meanwhile.
        // The tie-break runs again below.
        biased;
        confirm = handshake.receive() => confirm,
        _dropped = decision => return,
    };
    match confirm.map(|(_, body)| Confirm::decode(&body)) {
        Ok(Ok(Confirm::Go)) => {}
        Ok(Ok(Confirm::Refused(refusal))) => {
            if refusal.code != RefusalCode::Duplicate {
                transport.on_refusal(addr, Some(hello.node), false, &refusal);
            }
            return;
        }
        Ok(Err(error)) | Err(HandshakeFailure::Message(error)) => {
            return transport.on_refusal(addr, Some(hello.node), true, &error.refusal());
        }
        Err(HandshakeFailure::Lost(_) | HandshakeFailure::Tls(_)) => {
            return transport.counters().handshakes_cut(1);
        }
    }
    transport.on_handshake(addr);
    undecided.armed = false;
    let (action, _) = peer.decide(slot, number, |link, out| link.on_confirm(number, out));
    if matches!(action, Some(LinkAction::Use(_))) {
        let theirs = Window {
            frame_bytes_max: theirs.frame_bytes_max.min(config.limits.frame_bytes_max),
            ..theirs
        };
        peer.establish(slot, number, handshake, theirs);
    }
}

struct PendingHandshake<'a> {
    slot: &'a LinkSlot,
    number: ConnectionNumber,
    armed: bool,
}

impl Drop for PendingHandshake<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.slot.on_ended(self.number);
        }
    }
}

/// Validates a hello. The checks are ordered so that an operator sees the most useful error first.
fn check(
    transport: &TransportState,
    handshake: &HandshakeIo,
    hello: &Hello,
    history: Option<&History>,
) -> Result<(u16, ChannelId), Refusal> {
    let config = &transport.config;
    transport.check_revocation(handshake.session.peer_chain())?;
    let certificate_fits = handshake.is_for(&hello.node.name);
    // Before the incarnations are compared, so that a foreign node cannot supersede a member.
    if certificate_fits && hello.cluster == config.cluster {
        transport.check_history(&hello.node, history)?;
    }
    // This node may be a replaced machine at a seed address, and must not stop a working voter. If that voter
    // accepts this node, it dials a channel next, and the incarnations are compared then.
    let is_exempt = hello.purpose == Purpose::Contact && hello.capabilities.keeps_name();
    let version = Acceptor {
        versions: config.versions,
        cluster: &config.cluster,
        node: &config.node,
        latest: transport.latest_incarnation(&hello.node.name).filter(|_| !is_exempt),
        certificate_fits,
    }
    .check(hello)
    .inspect_err(|refusal| {
        if refusal.code == RefusalCode::Certificate {
            transport.counters().certificate_refused(CertificateFault::WrongName);
        }
    })?;
    transport.admit(&hello.node)?;
    transport.accept_history(&hello.node, history)?;
    let Purpose::Channel { name, index, .. } = &hello.purpose else {
        return Ok((version, ChannelId::CONTROL));
    };
    let found = config.channels.iter().zip(0..).find(|(spec, _)| spec.name == *name);
    match found {
        Some((spec, at)) if *index < spec.parallelism => Ok((version, ChannelId(at))),
        Some((spec, _)) => {
            let detail = format!(
                "channel `{name}` has {} parallel connections here, asked for number {index}",
                spec.parallelism
            );
            Err(Refusal::new(RefusalCode::Channel, detail))
        }
        None => {
            let detail = format!("channel `{name}` is not configured here");
            Err(Refusal::new(RefusalCode::Channel, detail))
        }
    }
}
