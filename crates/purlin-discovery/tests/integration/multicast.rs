//! Multicast, in a network namespace from which no packet can leave.

use std::net::{Ipv4Addr, SocketAddrV4};

use purlin_core::Rng;
use purlin_discovery::{LocalNode, Source};
use purlin_fixtures::{TIMEOUT, in_own_network, in_time, transport};
use purlin_net::{GossipKeys, Transport};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use crate::{local, next, observe, registries::Registry, start, until_listed};

const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(239, 255, 74, 0), 7399);

fn source() -> Source {
    Source::multicast(GROUP.into()).unwrap().ttl(60 * TIMEOUT)
}

fn run(test: &str, body: impl AsyncFnOnce()) {
    in_own_network(&format!("multicast::{test}"), || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(body());
    });
}

fn group_member() -> UdpSocket {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.bind(&GROUP.into()).unwrap();
    socket.join_multicast_v4(GROUP.ip(), &Ipv4Addr::LOCALHOST).unwrap();
    UdpSocket::from_std(socket.into()).unwrap()
}

async fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut packet = Vec::with_capacity(2_000);
    in_time(socket.recv_buf(&mut packet)).await.unwrap();
    packet
}

#[test]
fn multicast_passes_the_conformance_check() {
    run("multicast_passes_the_conformance_check", async || {
        Registry::without_server(source).check().await;
    });
}

#[test]
fn only_new_beacons_under_the_gossip_key_are_listed() {
    run("only_new_beacons_under_the_gossip_key_are_listed", async || {
        let mut observer = observe(source()).await;
        until_listed(&mut *observer, &[]).await;
        let recorder = group_member();
        let (_reports, n2) = start(source(), local(2)).await;
        let recorded = receive(&recorder).await;
        until_listed(&mut *observer, &[2]).await;
        n2.withdraw().await;
        until_listed(&mut *observer, &[]).await;
        receive(&recorder).await;

        let stranger: Transport = transport("n3", 1).await;
        stranger.datagrams().set_keys(&GossipKeys::parse(&GossipKeys::generate()).unwrap());
        let _stranger = source().start(LocalNode::new(stranger), Rng::from_seed(1));
        receive(&recorder).await;
        let mut renumbered = recorded.clone();
        renumbered[14] ^= 1;
        for packet in [&recorded[..], &renumbered, &recorded[..20], &[0; 1_400]] {
            recorder.send_to(packet, GROUP).await.unwrap();
        }
        let _n4 = start(source(), local(4)).await;
        assert_eq!(next(&mut *observer).await, Ok([local(4)].into()));
    });
}
