//! Dials, accepts and runs connections.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::coop::unconstrained,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use crate::{
    config::Ports,
    epmd,
    handshake::{Handshake, HandshakeError, Identity},
    name::{self, Destination},
    node::{Node, Work},
    peer::Peer,
    signal::Frames,
};

/// As `net_setuptime` in OTP.
pub(crate) const SETUP_WITHIN: Duration = Duration::from_secs(7);
const HANDSHAKES_MAX: usize = 256;
const HANDSHAKE_PACKET_BYTES_MAX: u32 = 512;
/// Short enough for any `net_ticktime` of the peer.
const TICK_EVERY: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 64 << 10;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

pub(crate) type Established = (Identity, SocketAddr, Box<dyn Socket>);

#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Other(String),
}

pub(crate) async fn dial(node: &Node, to: &Destination) -> Result<Established, SetupError> {
    let (alive, host) = name::split(&to.name);
    let addresses = tokio::net::lookup_host((host, 0)).await;
    let addresses =
        addresses.map_err(|why| SetupError::Other(format!("cannot resolve {host}: {why}")))?;
    let mut error = SetupError::Other(format!("{host} has no address"));
    // Distribution is IPv4 by default, so the error of such an address is the one to report.
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    for (index, address) in addresses.into_iter().enumerate() {
        match open(node, address, alive, to.port).await {
            Ok(stream) => return greet(node, stream, Some(&to.name)).await,
            Err(first) if index == 0 => error = SetupError::Other(first),
            Err(_) => {}
        }
    }
    Err(error)
}

async fn open(
    node: &Node,
    mut at: SocketAddr,
    alive: &str,
    port: Option<u16>,
) -> Result<TcpStream, String> {
    let ip = at.ip();
    if node.credentials.tls.is_none() && !node.config.allows_plain_text && !ip.is_loopback() {
        return Err(
            "it is on another host, and neither beam.cert nor beam.plain_text is set".to_owned()
        );
    }
    at.set_port(match (port, node.config.ports) {
        (Some(port), _) | (None, Ports::Fixed(port)) => port,
        (None, Ports::Epmd(port)) => match epmd::look_up(&ip.to_string(), port, alive).await {
            Ok(found) => found.ok_or_else(|| format!("the EPMD on {ip} has no node {alive}"))?,
            Err(why) => {
                return Err(format!("no EPMD answers on {}: {why}", SocketAddr::new(ip, port)));
            }
        },
    });
    TcpStream::connect(at).await.map_err(|why| format!("{at}: {why}"))
}

/// Accepts connections. Never returns.
pub(crate) async fn listen(node: Arc<Node>, listener: TcpListener) {
    let mut handshakes = std::collections::VecDeque::<tokio::task::AbortHandle>::new();
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        // The oldest gives way, so that silent connections cannot keep a node out.
        handshakes.retain(|it| !it.is_finished());
        handshakes
            .drain(..(handshakes.len() + 1).saturating_sub(HANDSHAKES_MAX))
            .for_each(|it| it.abort());
        let node = Arc::clone(&node);
        handshakes.push_back(Arc::clone(&node).spawn(async move {
            let greeted = timeout(SETUP_WITHIN, greet(&node, stream, None)).await;
            match greeted.unwrap_or_else(|late| Err(io::Error::from(late).into())) {
                Ok(established) => drop(node.install(established)),
                Err(SetupError::Handshake(HandshakeError::Simultaneous)) => {}
                Err(why) => node.dropped("handshake", &format!("refused {from}: {why}")),
            }
        }));
    }
}

/// Runs TLS and the handshake. `wanted` is the dialled node.
async fn greet(
    node: &Node,
    stream: TcpStream,
    wanted: Option<&Arc<str>>,
) -> Result<Established, SetupError> {
    stream.set_nodelay(true)?;
    let address = stream.peer_addr()?;
    let tls_failed = |why| SetupError::Other(format!("TLS has failed: {why}"));
    let mut socket: Box<dyn Socket> = match (&node.credentials.tls, wanted) {
        (None, _) => Box::new(stream),
        (Some(tls), None) => Box::new(tls.acceptor.accept(stream).await.map_err(tls_failed)?),
        (Some(tls), Some(_)) => {
            let server = ServerName::from(address.ip());
            Box::new(tls.connector.connect(server, stream).await.map_err(tls_failed)?)
        }
    };
    // Without TLS, a packet of the handshake has a shorter length.
    let unused = if node.credentials.tls.is_some() { 0 } else { 2 };
    let challenge = epmd::word(&mut node.rng.lock());
    let mut handshake = Handshake::accept(&node.identity, &node.credentials.cookie, challenge);
    let (mut out, mut stepped) = (Vec::new(), Ok(None));
    wanted.into_iter().for_each(|name| handshake.dial(Arc::clone(name), &mut out));
    loop {
        for packet in out.drain(..) {
            let length = u32::try_from(packet.len()).expect("a name is short").to_be_bytes();
            socket.write_all(&[&length[unused..], &packet].concat()).await?;
        }
        socket.flush().await?;
        if let Some(peer) = stepped? {
            return Ok((peer, address, socket));
        }
        let packet = match read_packet(&mut socket, unused).await {
            Ok(packet) => packet.ok_or(HandshakeError::Protocol)?,
            Err(why) if why.kind() == io::ErrorKind::InvalidData => return Err(tls_failed(why)),
            Err(_) => return Err(handshake.closed().into()),
        };
        stepped = handshake.step(&packet, |name| node.existing(name), &mut out);
    }
}

async fn read_packet(socket: &mut Box<dyn Socket>, unused: usize) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    socket.read_exact(&mut length[unused..]).await?;
    let length @ ..=HANDSHAKE_PACKET_BYTES_MAX = u32::from_be_bytes(length) else {
        return Ok(None);
    };
    let mut packet = vec![0; length as usize];
    socket.read_exact(&mut packet).await.map(|_| Some(packet))
}

/// Runs a connection until it ends, and returns the cause.
///
/// One task reads, waits for the replies of processes, and writes, so that a call wakes no further task.
pub(crate) async fn run(node: &Arc<Node>, peer: &Arc<Peer>, socket: Box<dyn Socket>) -> String {
    let (reader, mut writer) = tokio::io::split(socket);
    let write = async {
        let mut bytes = Vec::new();
        loop {
            peer.next_output(&mut bytes).await;
            writer.write_all(&bytes).await?;
            writer.flush().await?;
        }
    };
    let ended: io::Result<()> = tokio::select! {
        biased;
        () = peer.closing.cancelled() => Err(io::Error::other("this node has closed the connection")),
        ended = read(node, peer, reader) => ended,
        ended = write => ended,
    };
    ended.map_or_else(|why| why.to_string(), |()| "it has closed the connection".to_owned())
}

async fn read(
    node: &Arc<Node>,
    peer: &Arc<Peer>,
    mut reader: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let (mut frames, mut calls) = (Frames::default(), FuturesUnordered::new());
    // Silence is counted in ticks, so that a pause of this process does not count.
    let (mut ticks, mut silence) = (interval(TICK_EVERY), Duration::ZERO);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut blocking = None;
    loop {
        while blocking.is_none()
            && let Some(signal) = frames.next().map_err(io::Error::other)?
        {
            let (mut work, blocks) = match node.receive(peer, signal, calls.len()) {
                Work::Done => continue,
                Work::Before(work) => (work, true),
                Work::Beside(work) => (work, false),
            };
            // The first poll queues the message, which keeps the order of a sender.
            match unconstrained(&mut work).now_or_never() {
                Some(()) => {}
                None if blocks => blocking = Some(work),
                None => calls.push(work),
            }
        }
        frames.received.reserve(READ_BYTES / 4);
        let may_read = blocking.is_none();
        tokio::select! {
            biased;
            Some(()) = calls.next() => {}
            Some(()) = async { blocking.as_mut()?.map(Some).await } => blocking = None,
            _ = ticks.tick() => {
                peer.tick();
                silence += if may_read { TICK_EVERY } else { Duration::ZERO };
                if silence > node.config.tick_time {
                    return Err(io::Error::other(format!("it has sent nothing for {:?}", node.config.tick_time)));
                }
                if frames.received.is_empty() {
                    frames.received = bytes::BytesMut::with_capacity(READ_BYTES);
                }
            }
            count = reader.read_buf(&mut frames.received), if may_read => match count? {
                0 => return Ok(()),
                _ => silence = Duration::ZERO,
            },
        }
    }
}
