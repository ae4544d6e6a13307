//! Bridges between the topics of two separate nodes, through a real broker.

use std::sync::Arc;

use purlin_connectors::{Bridge, Connection};
use purlin_core::{Incarnation, NodeId, SystemClock};
use purlin_fixtures::{TestServer, eventually};
use purlin_pipeline_engine::{State, testing::TestRun};
use purlin_pubsub::{Limits, PubSub, Subscription};

use crate::brokers::{assert_refused, connection};

/// They overlap, and must not double a message.
const TOPICS: [&str; 3] = ["chat/*", "chat/**", "probe"];

struct Side {
    pubsub: PubSub,
    run: TestRun,
    received: Subscription,
    gaps: Subscription,
}

impl Side {
    fn start(name: &str, bridge: Bridge) -> Self {
        let node = NodeId::new(name.parse().unwrap(), Incarnation::default());
        let pubsub = PubSub::on_one_node(node, Limits::default(), Arc::new(SystemClock::new()));
        let (received, gaps) = (pubsub.subscribe("chat/**"), pubsub.subscribe("bridges/b/gap"));
        let run = TestRun::start(bridge.pipeline("b", &pubsub));
        Self { pubsub, run, received: received.unwrap(), gaps: gaps.unwrap() }
    }

    /// Waits until a message of this side arrives at `other`.
    async fn reaches(&self, other: &Self) {
        let mut probes = other.pubsub.subscribe("probe").unwrap();
        eventually("a probe crosses", async || {
            self.pubsub.publish("probe", "").unwrap();
            probes.try_recv()
        })
        .await;
    }

    /// Returns the next messages, sorted, because only each topic has an order.
    async fn take(&mut self, count: usize) -> Vec<String> {
        let mut all = Vec::new();
        while all.len() < count {
            let message = self.received.recv().await.unwrap();
            all.push(format!("{} {}", message.topic(), message.payload().escape_ascii()));
        }
        all.sort();
        all
    }
}

async fn check(mut server: TestServer, scheme: &str, bridge: fn(Connection) -> Bridge) {
    let url = server.url(scheme);
    // The fixture's Redis has only the default user.
    let url = url.replace("redis://purlin:", "redis://:");
    let connection = connection(server.dir(), "url", &url);
    let [mut a, mut b] = ["a", "b"].map(|name| Side::start(name, bridge(connection.clone())));
    for reconnects in 0..2 {
        a.reaches(&b).await;
        b.reaches(&a).await;
        for topic in ["chat", "chat/1", "chat/1", "chat/1/2", "chatter", "private"] {
            a.pubsub.publish(topic, &b"\xff"[..]).unwrap();
        }
        b.pubsub.publish("chat/1", &b"\xff"[..]).unwrap();
        let expected =
            ["chat", "chat/1", "chat/1", "chat/1", "chat/1/2"].map(|it| format!("{it} \\xff"));
        assert_eq!((a.take(5).await, b.take(5).await), (expected.to_vec(), expected.to_vec()));
        // An echo or a loop would arrive before these.
        a.pubsub.publish("chat/1", "end").unwrap();
        assert_eq!(b.take(1).await, ["chat/1 end"]);
        b.pubsub.publish("chat/1", "end").unwrap();
        assert_eq!(a.take(2).await, ["chat/1 end"; 2]);
        assert_eq!(b.take(1).await, ["chat/1 end"]);

        a.run.until(|_| a.run.store().holes().len() >= 2 * reconnects).await;
        assert!(a.run.store().holes().iter().all(|hole| hole.size().is_none()));
        assert_eq!(a.gaps.try_recv().is_some(), reconnects > 0);
        server.kill();
        for side in [&a, &b] {
            side.run.until(|status| status.state == State::Connecting).await;
        }
        server.restart().await;
    }
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn topics_cross_redis_once_and_a_reconnect_shows_a_gap() {
    if TestServer::is_available("redis-server", "PURLIN_REDIS_REQUIRED") {
        check(TestServer::redis().await, "redis", |it| Bridge::redis(it, TOPICS)).await;
    }
}

#[cfg(feature = "nats")]
#[tokio::test]
async fn topics_cross_nats_once_and_a_reconnect_shows_a_gap() {
    if TestServer::is_available("nats-server", "PURLIN_NATS_REQUIRED") {
        check(TestServer::nats("").await, "nats", |it| Bridge::nats(it, TOPICS)).await;
    }
}

#[cfg(feature = "nats")]
#[tokio::test]
async fn a_wildcard_does_not_import_the_subjects_of_the_nats_server() {
    if !TestServer::is_available("nats-server", "PURLIN_NATS_REQUIRED") {
        return;
    }
    let server = TestServer::nats("").await;
    let connection = connection(server.dir(), "url", &server.url("nats"));
    let mut side = Side::start("a", Bridge::nats(connection, ["*/*"]));
    side.run.until(|status| status.partitions.len() == 2).await;
    let options = async_nats::ConnectOptions::new();
    let options = options.user_and_password("purlin".into(), TestServer::SECRET.into());
    let client = options.connect(server.address().to_string()).await.unwrap();
    for subject in ["$OWN.1", "_INBOX.1", "chat.1"] {
        client.publish(subject, "x".into()).await.unwrap();
    }
    assert_eq!(side.take(1).await, ["chat/1 x"]);
    assert_eq!(side.run.until(|status| status.counts.done > 0).await.counts.read, 1);
}

#[test]
fn invalid_options_of_a_bridge_are_refused() {
    let broker = if cfg!(feature = "nats") { "nats" } else { "redis" };
    let table = |rest| format!("broker = '{broker}', url = '{broker}://localhost', {rest}");
    assert_refused(Bridge::checked, &table("topics = []"), "1 to 64 patterns");
    assert_refused(Bridge::checked, &table("topics = ['a*']"), "a*");
    assert_refused(Bridge::checked, &table("topics = ['a'], topic = 'b'"), "unknown field");
}
