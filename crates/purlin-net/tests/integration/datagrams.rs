//! Tests datagrams between two real transports, including invalid and replayed ones.

use std::net::SocketAddr;

use purlin_core::{ClusterName, Deadline};
use purlin_net::{
    DATAGRAM_PAYLOAD_BYTES_MAX, DatagramError, Direction, Effect, FaultRule, GossipKeys, Lane,
    Transport,
    datagram::seal::{GossipKey, Sealer},
};
use tokio::net::UdpSocket;

use crate::fixture::*;

async fn two() -> (Transport, Transport) {
    (transport("n1").await, transport("n2").await)
}

async fn recv(transport: &Transport) -> Vec<u8> {
    within("a datagram", transport.datagrams().recv()).await.2.to_vec()
}

/// Receives in the background so that invalid datagrams are counted. Panics if one is delivered.
fn expect_no_datagram(transport: &Transport) -> tokio::task::JoinHandle<()> {
    let datagrams = transport.datagrams().clone();
    tokio::spawn(async move {
        let (from, _, payload) = datagrams.recv().await;
        panic!("{payload:?} from {from} was delivered");
    })
}

async fn raw() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").await.unwrap()
}

fn sealer(key: u8, cluster: &str) -> Sealer {
    let cluster = ClusterName::parse(cluster).unwrap();
    Sealer::new(&GossipKey::new([key; 32]), &cluster, node("n1", 1), [3; 8])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_datagram_arrives_with_its_sender() {
    let (one, two) = two().await;
    one.datagrams().send(two.node(), two.local_addr(), b"ping").unwrap();
    let (from, addr, payload) = within("it", two.datagrams().recv()).await;
    assert_eq!((&from, addr, &payload[..]), (one.node(), one.local_addr(), &b"ping"[..]));
    two.datagrams().send(&from, addr, b"ack").unwrap();
    assert_eq!(recv(&one).await, b"ack");
    assert_eq!(one.stats().datagrams_sent, 1);
    assert_eq!(two.stats().datagrams_received, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_is_bounded() {
    let (one, two) = two().await;
    let largest = vec![7; DATAGRAM_PAYLOAD_BYTES_MAX];
    one.datagrams().send(two.node(), two.local_addr(), &largest).unwrap();
    assert_eq!(recv(&two).await, largest);
    let refused = one
        .datagrams()
        .send(two.node(), two.local_addr(), &vec![7; DATAGRAM_PAYLOAD_BYTES_MAX + 1])
        .unwrap_err();
    let max = DATAGRAM_PAYLOAD_BYTES_MAX;
    assert_eq!(refused, DatagramError::TooLarge { bytes: max + 1, max });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replayed_datagram_is_dropped() {
    let (_one, two) = two().await;
    let socket = raw().await;
    let packet = sealer(0x5a, "shop").seal(two.node(), 7, b"once");
    socket.send_to(&packet, two.local_addr()).await.unwrap();
    assert_eq!(recv(&two).await, b"once");
    let receiver = expect_no_datagram(&two);
    socket.send_to(&packet, two.local_addr()).await.unwrap();
    until("it is counted", || two.stats().datagrams_replayed == 1).await;
    assert!(!receiver.is_finished());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_datagrams_are_counted_by_cause() {
    let (_one, two) = two().await;
    let (socket, addr) = (raw().await, two.local_addr());
    let receiver = expect_no_datagram(&two);
    let good = sealer(0x5a, "shop").seal(two.node(), 1, b"x");
    let mut damaged = good.clone();
    *damaged.last_mut().unwrap() ^= 1;
    let packets = [
        b"garbage".to_vec(),
        vec![],
        vec![1; 1300],
        sealer(0x11, "shop").seal(two.node(), 1, b"x"),
        sealer(0x5a, "bank").seal(two.node(), 1, b"x"),
        sealer(0x5a, "shop").seal(&node("n3", 1), 1, b"x"),
        sealer(0x5a, "shop").seal(&node("n2", 9), 1, b"x"),
        damaged,
    ];
    for packet in packets {
        socket.send_to(&packet, addr).await.unwrap();
    }
    until("all are counted", || {
        let stats = two.stats();
        (stats.datagrams_malformed, stats.datagrams_unknown_key, stats.datagrams_forged)
            == (3, 1, 4)
    })
    .await;
    assert!(!receiver.is_finished());
    assert_eq!(two.stats().datagrams_received, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_rotated_without_a_gap() {
    let (old, new) = ("5a".repeat(32), "6b".repeat(32));
    let with = |text: &str, keys: String| {
        let mut config = config(text, 1);
        config.gossip_keys = GossipKeys::parse(&keys).unwrap();
        config
    };
    // One seals with the old key, the other already with the new one; both know both.
    let one = start(with("n1", format!("{old}\n{new}"))).await;
    let two = start(with("n2", format!("{new}\n{old}"))).await;
    one.datagrams().send(two.node(), two.local_addr(), b"old").unwrap();
    assert_eq!(recv(&two).await, b"old");
    two.datagrams().send(one.node(), one.local_addr(), b"new").unwrap();
    assert_eq!(recv(&one).await, b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_apply_to_datagrams() {
    let (one, two) = two().await;
    let rule =
        |direction, effect| FaultRule { peer: None, lane: Lane::Datagrams, direction, effect };
    let lost = Effect::Drop { probability: 1.0 };
    let send = |text: &[u8]| one.datagrams().send(two.node(), two.local_addr(), text).unwrap();

    let outgoing = one.faults().add(rule(Direction::Outgoing, lost)).unwrap();
    send(b"lost here");
    assert!(one.faults().remove(outgoing));
    let duplicated = Effect::Duplicate { probability: 1.0 };
    let doubling = one.faults().add(rule(Direction::Outgoing, duplicated)).unwrap();
    send(b"twice");
    assert!(one.faults().remove(doubling));
    assert_eq!(recv(&two).await, b"twice");

    let incoming = two.faults().add(rule(Direction::Incoming, lost)).unwrap();
    send(b"lost there");
    let receiver = expect_no_datagram(&two);
    // The receiver drops the duplicate as a replay, so the datagram is delivered only once.
    until("both are counted", || {
        two.stats().datagrams_replayed == 1 && two.stats().faults_lost == 1
    })
    .await;
    receiver.abort();
    assert!(two.faults().remove(incoming));
    assert_eq!(one.stats().faults_lost, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dual_stack_node_reaches_an_ipv4_node() {
    let mut both = config("n1", 1);
    both.bind = "[::]:0".parse().unwrap();
    if UdpSocket::bind(both.bind).await.is_err() {
        // This machine has no IPv6.
        return;
    }
    let (one, two) = (start(both).await, transport("n2").await);
    let addr = SocketAddr::from(([127, 0, 0, 1], one.local_addr().port()));
    one.datagrams().send(two.node(), two.local_addr(), b"ping").unwrap();
    assert_eq!(recv(&two).await, b"ping");
    two.datagrams().send(one.node(), addr, b"ack").unwrap();
    let (_, from, payload) = within("it", one.datagrams().recv()).await;
    assert_eq!(&payload[..], b"ack");
    // `from` is an IPv4-mapped IPv6 address. A reply to it must arrive too.
    one.datagrams().send(two.node(), from, b"again").unwrap();
    assert_eq!(recv(&two).await, b"again");
    let deadline = Deadline::after(two.clock().now(), PATIENCE);
    assert_eq!(two.contact(addr, deadline).await.unwrap().node, *one.node());
}
