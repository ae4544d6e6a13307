//! Multicast: each node sends beacons that are sealed under the gossip key.

mod beacons;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    time::Duration,
};

use purlin_net::datagram::{DATAGRAM_BYTES_MAX, seal::UnsealError};
use socket2::{Domain, Socket, Type};
use tokio::{
    net::UdpSocket,
    time::{Instant, timeout_at},
};

use self::beacons::{Beacon, Refusal, Senders};
use super::{Backend, Failure, Listing, Request};
use crate::source::{ConfigError, LocalNode, Source};

/// How long further beacons are collected after a change.
const BATCH_DURATION: Duration = Duration::from_millis(20);

impl Source {
    /// Sends beacons to the IPv4 multicast `group`, and lists the nodes whose beacons arrive.
    ///
    /// It uses the interface of the node's bind address, or the system's route if that is a
    /// wildcard. Beacons do not cross routers.
    ///
    /// # Guarantees
    /// Only a holder of the gossip key can add or remove an address. A node accepts each beacon at
    /// most once, and only within a minute of its sender's wall clock.
    ///
    /// # Errors
    /// [`ConfigError`] if `group` is not an IPv4 multicast address with a port.
    pub fn multicast(group: SocketAddr) -> Result<Self, ConfigError> {
        match group {
            SocketAddr::V4(group) if group.ip().is_multicast() && group.port() != 0 => {
                Ok(Self::new(Box::new(Group { group, socket: None, senders: Senders::default() })))
            }
            _ => Err(ConfigError(format!(
                "{group} is not an IPv4 multicast group with a port, such as 239.255.74.0:7399"
            ))),
        }
    }
}

struct Group {
    group: SocketAddrV4,
    /// `None` after a failure, because the interface may return without its memberships.
    socket: Option<UdpSocket>,
    senders: Senders,
}

impl Group {
    fn take_socket(&mut self, node: &LocalNode) -> Result<UdpSocket, Failure> {
        let joined = self.socket.take().map_or_else(|| join(self.group, node), Ok);
        joined.map_err(|why| Failure::new(&format_args!("cannot join the group: {why}")))
    }

    /// Sends a beacon. A time to live of zero withdraws the node.
    async fn send(&mut self, node: &LocalNode, ttl: Duration) -> Result<(), Failure> {
        let socket = self.take_socket(node)?;
        let sent_at = node.transport.clock().wall();
        let beacon = Beacon { sent_at, ttl, address: node.address };
        let packet = node.transport.datagrams().seal_for_all(&beacon.encode());
        socket.send_to(&packet, self.group).await?;
        self.socket = Some(socket);
        Ok(())
    }

    /// Returns whether the packet changed the list.
    fn receive(&mut self, node: &LocalNode, packet: &mut [u8]) -> Result<bool, Refusal> {
        let opened = match node.transport.datagrams().open_for_all(packet) {
            Ok(opened) => opened,
            Err(UnsealError::Malformed) => return Err(Refusal::Malformed),
            Err(UnsealError::UnknownKey | UnsealError::Forged) => {
                return Err(Refusal::Unauthenticated);
            }
        };
        if opened.sender.name == node.transport.node().name {
            return Ok(false);
        }
        let (clock, beacon) = (node.transport.clock(), Beacon::decode(opened.payload)?);
        self.senders.accept((clock.now(), clock.wall()), &opened.sender, opened.number, &beacon)
    }
}

fn join(group: SocketAddrV4, node: &LocalNode) -> io::Result<UdpSocket> {
    let interface = match node.transport.local_addr() {
        SocketAddr::V4(bound) => *bound.ip(),
        SocketAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
    };
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    // Several nodes on one machine share the port.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&group.into())?;
    socket.join_multicast_v4(group.ip(), &interface)?;
    socket.set_multicast_if_v4(&interface)?;
    socket.set_multicast_ttl_v4(1)?;
    UdpSocket::from_std(socket.into())
}

impl Backend for Group {
    fn kind(&self) -> &'static str {
        "multicast"
    }

    fn describe(&self) -> String {
        format!("multicast {}", self.group)
    }

    fn register<'a>(&'a mut self, node: &'a LocalNode, ttl: Duration) -> Request<'a, ()> {
        Box::pin(self.send(node, ttl))
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            let socket = self.take_socket(node)?;
            let (mut until, mut packet) = (Instant::now() + wait, [0; DATAGRAM_BYTES_MAX + 1]);
            // A timeout never fires while packets are ready.
            while Instant::now() < until
                && let Ok(received) = timeout_at(until, socket.recv(&mut packet)).await
            {
                match self.receive(node, &mut packet[..received?]) {
                    Ok(true) => until = until.min(Instant::now() + BATCH_DURATION),
                    Ok(false) => {}
                    Err(refusal) => count(refusal),
                }
            }
            self.socket = Some(socket);
            Ok(self.senders.listing(node.transport.clock().now()))
        })
    }

    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()> {
        Box::pin(self.send(node, Duration::ZERO))
    }
}

/// A refusal is not an error of the source, because other clusters may share the group.
fn count(refusal: Refusal) {
    let reason = refusal.as_str();
    metrics::counter!("purlin_discovery_beacons_refused_total", "reason" => reason).increment(1);
}
