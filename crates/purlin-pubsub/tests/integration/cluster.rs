//! Pubsub over real transports: mutual TLS on loopback, several nodes in one process.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{sync::Arc, time::Duration};

use purlin_core::{NodeId, Rng, SystemClock};
use purlin_fixtures::{TIMEOUT, transport_config, until};
use purlin_net::{ChannelId, FaultRule, Lane, Transport};
use purlin_pubsub::{
    Closed, Limits, Overflow, PubSub, Publication, SubscribeOptions, Subscription,
};

struct Node {
    transport: Transport,
    pubsub: PubSub,
}

impl Node {
    async fn start(name: &str, incarnation: u64, credit_bytes: u32) -> Self {
        let mut config = transport_config(name, incarnation);
        config.channels[usize::from(ChannelId::STREAM.0)].credit_bytes = credit_bytes;
        let transport =
            Transport::bind(config, Arc::new(SystemClock::new()), Rng::from_os()).await.unwrap();
        let pubsub = PubSub::start(&transport, Limits::default()).unwrap();
        Self { transport, pubsub }
    }

    fn id(&self) -> &NodeId {
        self.transport.node()
    }

    fn join(&self, other: &Self) {
        self.transport.add_peer(other.id().clone(), other.transport.local_addr()).unwrap();
    }

    fn sent_to(&self, other: &Self) -> u64 {
        let stats = self.pubsub.stats();
        stats
            .peers
            .iter()
            .find(|peer| peer.node == *other.id())
            .map_or(0, |peer| peer.messages_sent)
    }
}

/// Nodes `n1`, `n2`, ... that all know each other's interest.
async fn cluster<const N: usize>() -> [Node; N] {
    cluster_with::<N>(8 << 20).await
}

async fn cluster_with<const N: usize>(credit_bytes: u32) -> [Node; N] {
    let mut nodes = Vec::new();
    for number in 1..=N {
        nodes.push(Node::start(&format!("n{number}"), 1, credit_bytes).await);
    }
    for (at, node) in nodes.iter().enumerate() {
        nodes[..at].iter().for_each(|earlier| node.join(earlier));
    }
    until("all nodes have exchanged their interest", || {
        nodes.iter().all(|node| {
            let peers = node.pubsub.stats().peers;
            peers.len() == N - 1 && peers.iter().all(|peer| peer.interest_known)
        })
    })
    .await;
    nodes.try_into().unwrap_or_else(|_| unreachable!("N nodes were started"))
}

async fn subscribe(node: &Node, pattern: &str, options: SubscribeOptions) -> Subscription {
    let subscription = node.pubsub.subscribe_with(pattern, options).unwrap();
    assert!(subscription.propagated(TIMEOUT).await, "all peers acknowledge the subscription");
    subscription
}

fn push_back() -> SubscribeOptions {
    SubscribeOptions::new(Overflow::push_back())
}

async fn next(subscription: &mut Subscription) -> String {
    let delivery =
        tokio::time::timeout(TIMEOUT, subscription.recv()).await.expect("a message in time");
    String::from_utf8(delivery.expect("the subscription is open").payload().to_vec()).unwrap()
}

/// Receives `0..count` in order, with nothing missing.
pub(crate) async fn expect_numbers(subscription: &mut Subscription, count: usize) {
    let (mut batch, mut expected) = (Vec::new(), 0);
    while expected < count {
        let received = tokio::time::timeout(TIMEOUT, subscription.recv_many(&mut batch, 256)).await;
        assert_ne!(
            received.unwrap_or_else(|_| panic!("stuck at {expected}")),
            0,
            "ended at {expected}"
        );
        for delivery in batch.drain(..) {
            assert_eq!(delivery.missed(), 0);
            assert_eq!(delivery.payload(), &expected.to_string());
            expected += 1;
        }
    }
}

/// On one thread, the receiver reads many messages at once, and consecutive ones share their lookups.
#[tokio::test]
async fn interleaved_messages_reach_their_own_topics() {
    let [n1, n2] = cluster().await;
    let topics = ["first", "second"];
    let mut subscriptions = Vec::new();
    for topic in topics {
        subscriptions.push(subscribe(&n2, topic, push_back()).await);
    }
    let mut sent = [0, 0];
    for number in 0..200 {
        let to = usize::from(number % 5 < 2);
        n1.pubsub.publish(topics[to], sent[to].to_string()).unwrap();
        sent[to] += 1;
    }
    for (subscription, count) in subscriptions.iter_mut().zip(sent) {
        expect_numbers(subscription, count).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_subscribers_receives_nothing() {
    let [n1, n2, n3] = cluster().await;
    let mut feed = subscribe(&n2, "feed/*", push_back()).await;
    let other = subscribe(&n3, "other", push_back()).await;
    for number in 0..1_000 {
        let published = n1.pubsub.publish("feed/a", number.to_string()).unwrap();
        assert_eq!((published.nodes, published.subscribers, published.full), (1, 0, 0));
    }
    expect_numbers(&mut feed, 1_000).await;
    assert_eq!((n1.sent_to(&n2), n1.sent_to(&n3)), (1_000, 0));
    assert_eq!(n3.pubsub.stats().received, 0, "n3 receives no message");
    drop((feed, other));
    until("the last unsubscribe is known", || n1.pubsub.interested("feed/a").unwrap().is_empty())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_messages_arrive_in_sequence_on_two_nodes() {
    let [n1, n2, n3] = cluster().await;
    let mut on_n2 = subscribe(&n2, "feed", push_back()).await;
    let mut on_n3 = subscribe(&n3, "**", push_back()).await;
    let publisher = n1.pubsub.topic("feed").unwrap();
    let publishing = tokio::spawn(async move {
        for number in 0..100_000 {
            publisher.publish_within(number.to_string(), TIMEOUT).await.unwrap();
        }
    });
    tokio::join!(expect_numbers(&mut on_n2, 100_000), expect_numbers(&mut on_n3, 100_000));
    publishing.await.unwrap();
    assert_eq!((on_n2.lagged(), on_n3.lagged()), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_push_back_subscriber_loses_no_remote_messages() {
    let [n1, n2] = cluster_with(64 << 10).await;
    let mut slow = subscribe(&n2, "feed", push_back().messages_max(8)).await;
    let publisher = n1.pubsub.clone();
    let publishing = tokio::spawn(async move {
        let filler = "x".repeat(1_000);
        for number in 0..2_000 {
            let message = Publication::new(number.to_string()).header("filler", &filler);
            publisher.publish_within("feed", message, TIMEOUT).await.unwrap();
        }
    });
    let mut most_waiting = 0;
    for number in 0..2_000 {
        assert_eq!(next(&mut slow).await, number.to_string());
        most_waiting = most_waiting.max(slow.waiting());
        if number % 50 == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    publishing.await.unwrap();
    assert_eq!(slow.lagged(), 0);
    assert!(most_waiting <= 8 + 2 * 64, "the queue exceeds its limit plus credit: {most_waiting}");
    assert!(n1.pubsub.stats().peers[0].full > 0, "the publisher did have to wait");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_that_never_reads_does_not_slow_other_subscribers() {
    let [n1, n2] = cluster_with(64 << 10).await;
    let mut unread = subscribe(&n2, "feed", SubscribeOptions::default().messages_max(10)).await;
    let disconnecting = SubscribeOptions::new(Overflow::Disconnect).messages_max(5);
    let disconnecting = subscribe(&n2, "feed", disconnecting).await;
    let mut busy = subscribe(&n2, "feed", push_back()).await;
    let publisher = n1.pubsub.clone();
    let publishing = tokio::spawn(async move {
        for number in 0..20_000 {
            publisher.publish_within("feed", number.to_string(), TIMEOUT).await.unwrap();
        }
    });
    expect_numbers(&mut busy, 20_000).await;
    publishing.await.unwrap();
    assert_eq!((unread.lagged(), unread.waiting()), (19_990, 10));
    let first = unread.recv().await.unwrap();
    assert_eq!((first.missed(), first.payload()), (19_990, &"19990".into()));
    assert_eq!(
        disconnecting.closed().map(|why| matches!(why, Closed::Overflow { messages: 5, .. })),
        Some(true)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ending_a_stalled_subscriber_unblocks_the_others() {
    let [n1, n2] = cluster_with(16 << 10).await;
    let stalling = SubscribeOptions::new(Overflow::PushBack { stall_max: Duration::from_secs(1) })
        .messages_max(4);
    let mut stalled = subscribe(&n2, "feed", stalling).await;
    let mut busy = subscribe(&n2, "feed", push_back()).await;
    let publisher = n1.pubsub.clone();
    let publishing = tokio::spawn(async move {
        for number in 0..5_000 {
            let message = Publication::new(number.to_string()).header("filler", &"x".repeat(100));
            publisher.publish_within("feed", message, TIMEOUT).await.unwrap();
        }
    });
    expect_numbers(&mut busy, 5_000).await;
    publishing.await.unwrap();
    assert_eq!(stalled.closed(), Some(Closed::Stalled(Duration::from_secs(1))));
    assert_eq!(n2.pubsub.stats().stalled, 1);
    let mut kept = 0;
    while stalled.recv().await.is_some() {
        kept += 1;
    }
    assert!(kept >= 4, "what had been queued can still be received: {kept}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interest_is_restored_after_a_peer_reconnects_or_restarts() {
    let [n1, n2] = cluster().await;
    let mut feed = subscribe(&n2, "feed", push_back()).await;
    let n2_addr = n2.transport.local_addr();

    until("both nodes have removed their peer", || {
        // Remove repeatedly, because one node may be redialling while the other removes it.
        n2.transport.remove_peer(n1.id());
        n1.transport.remove_peer(n2.id());
        [&n1, &n2].into_iter().all(|node| node.pubsub.stats().peers.is_empty())
    })
    .await;
    assert_eq!(n1.pubsub.publish("feed", "lost").unwrap().nodes, 0);
    let mut late = n2.pubsub.subscribe("late").unwrap();
    n1.transport.add_peer(n2.id().clone(), n2_addr).unwrap();
    until("interest is back", || n1.pubsub.interested("late").unwrap().len() == 1).await;
    n1.pubsub.publish("feed", "back").unwrap();
    n1.pubsub.publish("late", "too").unwrap();
    assert_eq!(
        (next(&mut feed).await, next(&mut late).await),
        ("back".to_owned(), "too".to_owned())
    );

    n2.transport.close();
    until("the peer is down", || n1.pubsub.interested("feed").unwrap().is_empty()).await;
    let restarted = Node::start("n2", 2, 8 << 20).await;
    restarted.join(&n1);
    let mut resubscribed = restarted.pubsub.subscribe("feed").unwrap();
    until("the new incarnation's interest is known", || {
        n1.pubsub.interested("feed").unwrap() == [restarted.id().clone()]
    })
    .await;
    n1.pubsub.publish("feed", "restarted").unwrap();
    assert_eq!(next(&mut resubscribed).await, "restarted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_are_lost_with_their_connection_are_reported_as_a_gap() {
    let [n1, n2] = cluster().await;
    let (mut feed, quiet) =
        (subscribe(&n2, "feed", push_back()).await, subscribe(&n2, "quiet", push_back()).await);
    n1.pubsub.publish("feed", "first").unwrap();
    assert_eq!(next(&mut feed).await, "first");
    let mut rule = FaultRule::partition(n2.id().name.clone());
    rule.lane = Lane::Channel(ChannelId::STREAM);
    n1.transport.faults().add(rule).unwrap();
    for _ in 0..3 {
        assert_eq!(n1.pubsub.publish("feed", "lost").unwrap().nodes, 1);
    }
    n1.transport.faults().clear();
    until("the subscriber sees the gap", || feed.lagged() == 3).await;
    assert_eq!(quiet.lagged(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scoped_messages_reach_only_their_target_nodes() {
    let [n1, n2, n3] = cluster().await;
    let mut here = subscribe(&n1, "t", push_back()).await;
    let mut there = subscribe(&n2, "t", push_back()).await;
    let mut elsewhere = subscribe(&n3, "t", push_back()).await;
    n1.pubsub.publish_local("t", "local").unwrap();
    n1.pubsub.publish_to(n2.id(), "t", "direct").unwrap();
    n1.pubsub.publish_from(&here, "t", "others").unwrap();
    n1.pubsub.publish("t", "all").unwrap();
    assert_eq!([next(&mut here).await, next(&mut here).await], ["local", "all"]);
    assert_eq!(
        [next(&mut there).await, next(&mut there).await, next(&mut there).await],
        ["direct", "others", "all"]
    );
    assert_eq!([next(&mut elsewhere).await, next(&mut elsewhere).await], ["others", "all"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_at_the_size_limit_reaches_another_node() {
    let [n1, n2] = cluster().await;
    let mut feed = subscribe(&n2, "feed", push_back()).await;
    n1.pubsub.publish("feed", vec![7; 1 << 20]).unwrap();
    let delivery = tokio::time::timeout(TIMEOUT, feed.recv()).await.unwrap().unwrap();
    assert_eq!(delivery.payload().len(), 1 << 20);
}

#[tokio::test]
async fn a_message_above_the_limit_is_refused_by_the_publisher() {
    let [n1] = cluster().await;
    let error = n1.pubsub.publish("feed", vec![7; (1 << 20) + 1]).unwrap_err();
    assert_eq!(error.to_string(), "payload of 1048577 bytes exceeds limit 1048576");
}

#[tokio::test]
async fn a_message_limit_above_the_channel_limit_fails_the_start() {
    let [n1] = cluster().await;
    let limits = Limits { message_bytes_max: (4 << 20).try_into().unwrap(), ..Limits::default() };
    let error = PubSub::start(&n1.transport, limits).unwrap_err();
    assert!(error.to_string().starts_with("message_bytes_max of 4194304 with "), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_a_node_disconnects_it_from_its_peers() {
    let (a, b) = (Node::start("a", 1, 1 << 20).await, Node::start("b", 1, 1 << 20).await);
    a.join(&b);
    let connected = async |wanted: bool| {
        let settled = async {
            while b.transport.peers().iter().any(purlin_net::Peer::is_up) != wanted {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, settled).await.is_ok()
    };
    assert!(connected(true).await);
    drop(a);
    assert!(connected(false).await, "the dropped node is still connected");
}
