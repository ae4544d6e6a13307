//! Pubsub on an overlay of one ring, over real transports and the real membership.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{path::Path, sync::Arc, time::Duration};

use purlin_cluster::OverlayConfig;
use purlin_core::{Rng, SystemClock};
use purlin_fixtures::{TIMEOUT, TestMember, transport_config, until};
use purlin_net::{ChannelId, FaultRule, Lane, PeerEvent, Transport};
use purlin_pubsub::{Limits, Overflow, PubSub, SubscribeOptions, Subscription};

use crate::cluster::expect_numbers;

struct Node {
    member: TestMember,
    pubsub: PubSub,
}

/// Starts the nodes `n0`, `n1`, ... and waits until all know each other.
async fn cluster(size: usize, policy: Option<&Path>) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..size {
        let mut config = transport_config(&format!("n{number}"), 1);
        config.reconnect.connect_within = Duration::from_secs(2);
        config.policy_file = policy.map(Path::to_owned);
        let transport =
            Transport::bind(config, Arc::new(SystemClock::new()), Rng::from_os()).await.unwrap();
        let pubsub = PubSub::start(&transport, Limits::default()).unwrap();
        let seeds = Vec::from_iter(nodes.first().map(|seed| seed.member.transport.advertise()));
        let member = TestMember::with_overlay(transport, &seeds, OverlayConfig::forced());
        pubsub.follow(&member.cluster, &member.transport);
        nodes.push(Node { member, pubsub });
    }
    let is_formed = |node: &Node| node.member.cluster.view().alive().count() == size;
    until("all nodes have joined", || nodes.iter().all(is_formed)).await;
    nodes
}

/// Waits until each of `nodes` has the interest of exactly the others.
async fn until_interest_is_known(nodes: &[Node]) {
    let knows_all = |node: &Node| {
        let peers = node.pubsub.stats().peers;
        peers.iter().filter(|peer| peer.interest_known).count() == nodes.len() - 1
    };
    until("all interest is known", || nodes.iter().all(knows_all)).await;
}

async fn subscribe(nodes: &[Node], pattern: &str) -> Vec<Subscription> {
    let options = SubscribeOptions::new(Overflow::push_back());
    let subscribe = |node: &Node| node.pubsub.subscribe_with(pattern, options.clone()).unwrap();
    let subscriptions: Vec<_> = nodes.iter().map(subscribe).collect();
    for subscription in &subscriptions {
        assert!(subscription.propagated(TIMEOUT).await, "all members confirm the subscription");
    }
    subscriptions
}

fn sent_directly(node: &Node) -> u64 {
    node.pubsub.stats().peers.iter().map(|peer| peer.messages_sent).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_and_direct_messages_of_one_publisher_arrive_in_order() {
    let nodes = cluster(6, None).await;
    until_interest_is_known(&nodes).await;
    let mut everything = subscribe(&nodes[1..3], "**").await;
    let _wide = subscribe(&nodes[3..], "wide").await;
    for number in 0..1_000 {
        let (topic, receivers) = if number % 10 < 7 { ("wide", 5) } else { ("narrow", 2) };
        let published = nodes[0].pubsub.publish_within(topic, number.to_string(), TIMEOUT).await;
        assert_eq!(published.unwrap().nodes, receivers);
    }
    for subscription in &mut everything {
        expect_numbers(subscription, 1_000).await;
    }
    assert_eq!(sent_directly(&nodes[0]), 2 * 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_topic_loses_nothing_when_a_relay_is_killed() {
    let mut nodes = cluster(7, None).await;
    until_interest_is_known(&nodes).await;
    let mut feeds = subscribe(&nodes[1..], "feed").await;
    let publisher = nodes[0].pubsub.clone();
    let publish = |numbers: std::ops::Range<usize>| {
        for number in numbers {
            publisher.publish("feed", number.to_string()).unwrap();
        }
    };
    publish(0..100);
    until("the tree has formed", || feeds.iter().all(|feed| feed.waiting() == 100)).await;
    let neighbour = nodes[0].member.cluster.overlay().neighbours[0].clone();
    let at = nodes.iter().position(|node| *node.member.id() == neighbour).unwrap();
    nodes.remove(at).member.kill().await;
    feeds.remove(at - 1);
    publish(100..200);
    for feed in &mut feeds {
        expect_numbers(feed, 200).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_the_grant_neither_relays_nor_reads_nor_publishes() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.toml");
    let grants = r#"
        [[grant]]
        members = ["n0", "n1", "n2", "n3", "n4"]
        services = ["topics"]
        [[grant]]
        members = ["n5"]
    "#;
    std::fs::write(&policy, grants).unwrap();
    let nodes = cluster(6, Some(&policy)).await;
    let (allowed, denied) = (&nodes[..5], &nodes[5].pubsub);
    let secret = denied.subscribe("feed").unwrap();
    until_interest_is_known(allowed).await;
    let mut feeds = subscribe(&allowed[1..], "feed").await;
    assert_eq!(denied.publish("feed", "forged").unwrap().nodes, 0);
    assert_eq!(nodes[0].pubsub.publish("feed", "0").unwrap().nodes, 4);
    for feed in &mut feeds {
        expect_numbers(feed, 1).await;
    }
    let stats = denied.stats();
    assert_eq!(secret.waiting(), 1, "only its own message");
    assert_eq!((stats.relay.links, stats.relay.sent), (0, 0));
    assert_eq!((stats.received, sent_directly(&nodes[0])), (0, 0));
}

/// Only the real transport shows that its failed dial reaches the hub.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_wait_for_a_failed_dial_are_reported_as_a_gap() {
    let nodes = cluster(2, None).await;
    until_interest_is_known(&nodes).await;
    let feed = subscribe(&nodes[1..], "feed").await.remove(0);
    let transport = &nodes[0].member.transport;
    let mut events = transport.events();
    let mut rule = FaultRule::partition(nodes[1].member.id().name.clone());
    rule.lane = Lane::Channel(ChannelId::STREAM);
    transport.faults().add(rule).unwrap();
    for _ in 0..3 {
        assert_eq!(nodes[0].pubsub.publish("feed", "lost").unwrap().nodes, 1);
    }
    let has_failed =
        |event| matches!(event, PeerEvent::ChannelDown { channel: ChannelId::STREAM, .. });
    while !has_failed(events.recv().await.unwrap()) {}
    transport.faults().clear();
    until("the subscriber sees the gap", || feed.lagged() == 3).await;
}
