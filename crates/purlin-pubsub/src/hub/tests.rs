use std::{collections::VecDeque, num::NonZeroUsize, time::Duration};

use futures_util::{StreamExt, future::BoxFuture};
use purlin_core::postcard;
use purlin_core::{Incarnation, NodeName, SystemClock};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{receive::BatchCredit, *};
use crate::{
    Closed, Delivery, Overflow, PubSub, Publication, PublishError, Published, SubscribeError,
    SubscribeOptions, Subscription,
    interest::InterestFrame,
    message::HEADERS_MAX,
    peer::{PeerPort, SendFailure},
    wire,
};

#[cfg(feature = "cluster")]
mod overlay;

fn node(name: &str) -> NodeId {
    NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1))
}

#[derive(Debug)]
enum Frame {
    Message(Vec<u8>),
    Interest(Vec<u8>),
}

/// Frames on their way from one node to another.
#[derive(Debug, Default)]
struct Pipe {
    frames: VecDeque<(NodeId, NodeId, Frame)>,
    messages_max: Option<usize>,
    is_partitioned: bool,
    counts: usize,
}

type Pipes = Arc<Mutex<Pipe>>;

#[derive(Debug)]
struct PipePort {
    from: NodeId,
    to: NodeId,
    pipe: Pipes,
}

impl PeerPort for PipePort {
    fn send_message(&self, head: &[u8], payload: &[u8]) -> Result<(), SendFailure> {
        let mut pipe = self.pipe.lock();
        // Only the transport counts what arrives, so its tests cover these frames.
        if wire::decode_count(head).is_some() {
            pipe.counts += 1;
            return Ok(());
        }
        let in_flight = pipe
            .frames
            .iter()
            .filter(|(_, to, frame)| *to == self.to && matches!(frame, Frame::Message(_)));
        if pipe.messages_max.is_some_and(|max| in_flight.count() >= max) {
            return Err(SendFailure::Full);
        }
        pipe.frames.push_back((
            self.from.clone(),
            self.to.clone(),
            Frame::Message([head, payload].concat()),
        ));
        Ok(())
    }

    fn send_message_within<'a>(
        &'a self,
        head: &'a [u8],
        payload: &'a [u8],
        within: Duration,
    ) -> BoxFuture<'a, Result<(), SendFailure>> {
        Box::pin(async move {
            let sent = async {
                while self.send_message(head, payload).is_err() {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(within, sent).await.map_err(|_elapsed| SendFailure::Full)
        })
    }

    fn send_interest(&self, frame: &[u8]) -> Result<(), SendFailure> {
        self.pipe.lock().frames.push_back((
            self.from.clone(),
            self.to.clone(),
            Frame::Interest(frame.to_vec()),
        ));
        Ok(())
    }

    fn is_up(&self) -> bool {
        !self.pipe.lock().is_partitioned
    }
}

/// A few nodes in one thread, connected by pipes that deliver frames only on request.
struct TestCluster {
    hubs: BTreeMap<NodeId, Arc<Hub>>,
    pipe: Pipes,
}

impl TestCluster {
    fn of(names: &[&str]) -> Self {
        Self::with_limits(names, &Limits::default())
    }

    fn with_limits(names: &[&str], limits: &Limits) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let hub = |name: &&str| {
            (node(name), Arc::new(Hub::new(node(name), limits.clone(), Arc::clone(&clock))))
        };
        let cluster = Self { hubs: names.iter().map(hub).collect(), pipe: Pipes::default() };
        for name in names {
            cluster.connect_all(name);
        }
        cluster.settle();
        cluster
    }

    fn connect_all(&self, name: &str) {
        let me = node(name);
        for other in self.hubs.keys().filter(|other| **other != me) {
            self.hubs[&me].peer_up(other, self.port(&me, other));
            self.hubs[other].peer_up(&me, self.port(other, &me));
        }
    }

    fn disconnect_all(&self, name: &str) {
        let me = node(name);
        self.pipe.lock().is_partitioned = true;
        for other in self.hubs.keys().filter(|other| **other != me) {
            self.hubs[&me].peer_down(other);
            self.hubs[other].peer_down(&me);
        }
        let mut pipe = self.pipe.lock();
        pipe.frames.retain(|(from, to, _)| *from != me && *to != me);
        pipe.is_partitioned = false;
    }

    fn port(&self, from: &NodeId, to: &NodeId) -> Box<dyn PeerPort> {
        Box::new(PipePort { from: from.clone(), to: to.clone(), pipe: Arc::clone(&self.pipe) })
    }

    fn pubsub(&self, name: &str) -> PubSub {
        PubSub::new(Arc::clone(&self.hubs[&node(name)]))
    }

    /// Delivers all frames in flight.
    fn deliver(&self) {
        while let Some((from, to, frame)) = { self.pipe.lock().frames.pop_front() } {
            let hub = &self.hubs[&to];
            match frame {
                Frame::Interest(frame) => hub.on_interest(&from, &frame, || self.port(&to, &from)),
                Frame::Message(frame) => {
                    let bytes = frame.len() as u64;
                    if let Some((topic, missed)) = wire::decode_gap(&frame) {
                        hub.skip(topic, missed, |_| true);
                    } else if let Some(accepted) = hub.accept(&from, &frame) {
                        let receive_windows = hub.receive_windows(&from);
                        let arrival = BatchCredit {
                            bytes,
                            receive_windows: receive_windows.as_ref(),
                            credit: None,
                        };
                        hub.deliver_arrived(&accepted.slot, &[accepted.message], arrival);
                    }
                }
            }
        }
    }

    /// Propagates interest to all nodes.
    fn settle(&self) {
        for _ in 0..3 {
            self.hubs.values().for_each(|hub| hub.flush_interest());
            self.deliver();
        }
    }

    fn sent(&self, from: &str, to: &str) -> u64 {
        let stats = self.pubsub(from).stats();
        stats
            .peers
            .into_iter()
            .find(|peer| peer.node == node(to))
            .map_or(0, |peer| peer.messages_sent)
    }
}

fn bodies(subscription: &mut Subscription) -> Vec<String> {
    let text = |delivery: Delivery| String::from_utf8(delivery.payload().to_vec()).unwrap();
    std::iter::from_fn(|| subscription.try_recv()).map(text).collect()
}

#[test]
fn only_a_peer_that_has_asked_for_counts_is_sent_any() {
    let cluster = TestCluster::of(&[]);
    let link = PeerLink::new(node("b"), cluster.port(&node("a"), &node("b")), 1);
    link.send_message(&Topic::parse("feed").unwrap(), &[0x10], &[]).unwrap();
    link.on_connection_failed();
    link.maintain();
    assert_eq!(cluster.pipe.lock().counts, 0);
    link.supports_counts();
    link.maintain();
    assert_eq!(cluster.pipe.lock().counts, 1);
}

#[test]
fn only_nodes_with_subscribers_are_sent_anything() {
    let cluster = TestCluster::of(&["a", "b", "c"]);
    let mut feed = cluster.pubsub("b").subscribe("feed").unwrap();
    cluster.settle();
    for i in 0..100 {
        let published = cluster.pubsub("a").publish("feed", format!("{i}")).unwrap();
        assert_eq!(published, Published { nodes: 1, ..Published::default() });
    }
    cluster.deliver();
    assert_eq!(bodies(&mut feed), (0..100).map(|i| i.to_string()).collect::<Vec<_>>());
    assert_eq!((cluster.sent("a", "b"), cluster.sent("a", "c")), (100, 0));
    assert_eq!(cluster.pubsub("c").stats().received, 0);
}

#[test]
fn a_node_with_many_subscribers_is_sent_each_message_once() {
    let cluster = TestCluster::of(&["a", "b"]);
    let mut subscriptions: Vec<_> =
        (0..50).map(|_| cluster.pubsub("b").subscribe("feed").unwrap()).collect();
    subscriptions.push(cluster.pubsub("b").subscribe("*").unwrap());
    subscriptions.push(cluster.pubsub("b").subscribe("**").unwrap());
    cluster.settle();
    cluster.pubsub("a").publish("feed", "x").unwrap();
    cluster.deliver();
    assert_eq!(cluster.sent("a", "b"), 1);
    subscriptions.iter_mut().for_each(|subscription| assert_eq!(bodies(subscription), ["x"]));
}

#[test]
fn each_publish_scope_reaches_only_its_subscribers() {
    let cluster = TestCluster::of(&["a", "b", "c"]);
    let a = cluster.pubsub("a");
    let mut own = a.subscribe("t").unwrap();
    let [mut here, mut on_b, mut on_c] =
        ["a", "b", "c"].map(|name| cluster.pubsub(name).subscribe("t").unwrap());
    cluster.settle();
    a.publish_local("t", "local").unwrap();
    a.publish_to(&node("b"), "t", "direct").unwrap();
    a.publish_to(&node("a"), "t", "self").unwrap();
    a.publish_from(&own, "t", "from").unwrap();
    cluster.deliver();
    assert_eq!(bodies(&mut own), ["local", "self"]);
    assert_eq!(bodies(&mut here), ["local", "self", "from"]);
    assert_eq!(bodies(&mut on_b), ["direct", "from"]);
    assert_eq!(bodies(&mut on_c), ["from"]);
    assert_eq!(a.publish_to(&node("z"), "t", "x"), Err(PublishError::NotAPeer(node("z"))));
    assert_eq!(
        a.publish_to(&node("b"), "other", "x"),
        Ok(Published::default()),
        "b has no subscriber for it"
    );
}

#[test]
fn unsubscribing_stops_the_traffic() {
    let cluster = TestCluster::of(&["a", "b"]);
    let subscription = cluster.pubsub("b").subscribe("t").unwrap();
    let pattern = cluster.pubsub("b").subscribe("t/**").unwrap();
    cluster.settle();
    assert_eq!(cluster.pubsub("a").interested("t").unwrap(), [node("b")]);
    drop((subscription, pattern));
    cluster.settle();
    assert_eq!(cluster.pubsub("a").interested("t").unwrap(), []);
    assert_eq!(cluster.pubsub("a").publish("t", "x"), Ok(Published::default()));
    assert_eq!(cluster.pubsub("b").stats().subscriptions, 0);
}

#[test]
fn a_route_follows_every_change_of_subscribers() {
    let cluster = TestCluster::of(&["a", "b"]);
    let a = cluster.pubsub("a");
    let topic = a.topic("x/y").unwrap();
    assert_eq!(topic.publish("0"), Ok(Published::default()));
    let mut exact = a.subscribe("x/y").unwrap();
    topic.publish("1").unwrap();
    let mut pattern = a.subscribe("x/*").unwrap();
    topic.publish("2").unwrap();
    let mut remote = cluster.pubsub("b").subscribe("x/y").unwrap();
    cluster.settle();
    topic.publish("3").unwrap();
    cluster.deliver();
    let mut remote_pattern = cluster.pubsub("b").subscribe("*/y").unwrap();
    cluster.settle();
    topic.publish("4").unwrap();
    cluster.deliver();
    assert_eq!(bodies(&mut exact), ["1", "2", "3", "4"]);
    assert_eq!(bodies(&mut pattern), ["2", "3", "4"]);
    assert_eq!(bodies(&mut remote), ["3", "4"]);
    assert_eq!(bodies(&mut remote_pattern), ["4"]);
}

#[test]
fn interest_is_exchanged_again_when_a_peer_reconnects() {
    let cluster = TestCluster::of(&["a", "b"]);
    let mut feed = cluster.pubsub("b").subscribe("feed").unwrap();
    cluster.settle();
    cluster.disconnect_all("b");
    assert_eq!(cluster.pubsub("a").publish("feed", "lost"), Ok(Published::default()));
    let mut late = cluster.pubsub("b").subscribe("late").unwrap();
    cluster.connect_all("b");
    cluster.settle();
    for topic in ["feed", "late"] {
        assert_eq!(cluster.pubsub("a").publish(topic, "back").unwrap().nodes, 1);
    }
    cluster.deliver();
    assert_eq!(
        (bodies(&mut feed), bodies(&mut late)),
        (vec!["back".to_owned()], vec!["back".to_owned()])
    );
}

#[test]
fn a_peer_that_reconnects_gets_a_gap_only_in_the_topics_that_it_missed() {
    let cluster = TestCluster::of(&["a", "b"]);
    let [mut feed, quiet] = ["feed", "quiet"].map(|it| cluster.pubsub("b").subscribe(it).unwrap());
    cluster.settle();
    cluster.disconnect_all("b");
    let a = cluster.pubsub("a");
    (0..3).for_each(|_| assert_eq!(a.publish("feed", "lost"), Ok(Published::default())));
    a.publish_local("quiet", "not for b").unwrap();
    cluster.connect_all("b");
    // The interest of b has not arrived again yet.
    a.publish("feed", "back").unwrap();
    cluster.settle();
    assert_eq!(feed.try_recv().map(|it| it.missed()), Some(3));
    assert_eq!(quiet.lagged(), 0);
}

#[test]
fn a_down_peer_is_dropped_when_its_node_restarts() {
    let cluster = TestCluster::of(&["a", "b"]);
    cluster.disconnect_all("b");
    let hub = &cluster.hubs[&node("a")];
    hub.maintain_order();
    assert_eq!(hub.tables.read().down.len(), 1);
    let restarted = NodeId::new(node("b").name, Incarnation(2));
    hub.peer_up(&restarted, cluster.port(&node("a"), &restarted));
    hub.maintain_order();
    assert_eq!(hub.tables.read().down.len(), 0);
}

#[test]
fn a_late_down_event_does_not_remove_a_reconnected_peer() {
    let cluster = TestCluster::of(&["a", "b"]);
    let _feed = cluster.pubsub("b").subscribe("feed").unwrap();
    cluster.settle();
    cluster.hubs[&node("a")].peer_down(&node("b"));
    assert_eq!(cluster.pubsub("a").interested("feed").unwrap(), [node("b")]);
}

#[test]
fn a_node_that_shuts_down_is_sent_nothing_more() {
    let cluster = TestCluster::of(&["a", "b"]);
    let _feed = cluster.pubsub("b").subscribe("feed").unwrap();
    cluster.settle();
    cluster.pubsub("b").shut_down();
    cluster.deliver();
    assert_eq!(cluster.pubsub("a").interested("feed").unwrap(), []);
}

#[test]
fn message_metadata_arrives_unchanged_on_another_node() {
    let cluster = TestCluster::of(&["a", "b"]);
    let mut feed = cluster.pubsub("b").subscribe("feed").unwrap();
    let mut local = cluster.pubsub("a").subscribe("feed").unwrap();
    cluster.settle();
    let publication = Publication::new("x").content_type("text/plain").key("k");
    cluster.pubsub("a").publish("feed", publication).unwrap();
    cluster.deliver();
    let (there, here) = (feed.try_recv().unwrap(), local.try_recv().unwrap());
    assert_eq!(there.content_type(), Some("text/plain"));
    assert_eq!(there.conflation_key(), "k");
    assert_eq!(there.publisher(), &node("a"));
    assert_eq!(there.published_at(), here.published_at());
    cluster.pubsub("b").publish("answer", "y").unwrap();
    let mut replies = cluster.pubsub("b").subscribe("answer").unwrap();
    cluster.pubsub("b").publish("answer", "y").unwrap();
    assert!(
        replies.try_recv().unwrap().published_at() > there.published_at(),
        "a reply has a later timestamp than its request"
    );
}

#[test]
fn a_limit_error_states_the_exceeded_limit() {
    let limits = Limits {
        message_bytes_max: NonZeroUsize::new(10).unwrap(),
        subscriptions_max: NonZeroUsize::new(1).unwrap(),
        ..Limits::default()
    };
    let cluster = TestCluster::with_limits(&["a"], &limits);
    let a = cluster.pubsub("a");
    assert_eq!(
        a.publish("t", "0123456789x").unwrap_err().to_string(),
        "payload of 11 bytes exceeds limit 10"
    );
    assert_eq!(
        a.publish("t/*", "x").unwrap_err().to_string(),
        "topic \"t/*\" contains '*': wildcards are for subscriptions"
    );
    let headers = Publication::new("x").header("h", &"v".repeat(1021));
    assert_eq!(
        a.publish("t", headers).unwrap_err().to_string(),
        "headers of 1025 bytes exceed limit 1024"
    );
    let first = a.subscribe("t").unwrap();
    assert_eq!(
        a.subscribe("t").unwrap_err().to_string(),
        "this node already has its limit of 1 subscriptions"
    );
    drop(first);
    let long = SubscribeOptions::default().metadata("m".repeat(257));
    assert_eq!(
        a.subscribe_with("t", long).unwrap_err().to_string(),
        "subscription metadata of 257 bytes exceeds limit 256"
    );
    assert!(a.subscribe("t").is_ok(), "a refused subscription leaves nothing behind");
}

#[test]
fn malformed_frames_from_a_peer_are_only_counted() {
    let cluster = TestCluster::of(&["a", "b"]);
    let hub = &cluster.hubs[&node("a")];
    for frame in
        [&b""[..], &[0x10], &[0xff; 40], &[0x10, 0, 0, 0, 0, 0, 0, 0, 0, 3, b'a', b'/', b'/']]
    {
        assert!(hub.accept(&node("b"), frame).is_none());
    }
    hub.on_interest(&node("b"), &[99, 1, 2], || cluster.port(&node("a"), &node("b")));
    assert_eq!(cluster.pubsub("a").stats().malformed, 5);
    assert_eq!(cluster.pubsub("a").stats().topics_tracked, 0);
}

#[test]
fn only_the_slow_subscriber_loses_messages() {
    let cluster = TestCluster::of(&["a", "b"]);
    let b = cluster.pubsub("b");
    let mut slow = b.subscribe_with("t", SubscribeOptions::default().messages_max(10)).unwrap();
    let mut fast = b.subscribe("t").unwrap();
    cluster.settle();
    for i in 0..1000 {
        cluster.pubsub("a").publish("t", format!("{i}")).unwrap();
        cluster.deliver();
        assert_eq!(bodies(&mut fast), [i.to_string()]);
    }
    assert_eq!(slow.lagged(), 990);
    assert_eq!(slow.try_recv().unwrap().missed(), 990);
    assert_eq!(b.stats().lost, 990);
    assert_eq!(b.topics(1)[0].lost, 990);
    assert_eq!(b.subscriptions(10)[0].lagged, 990);
}

#[tokio::test]
async fn a_publisher_that_waits_loses_nothing_to_a_slow_push_back_subscriber() {
    let cluster = TestCluster::of(&["a"]);
    let a = cluster.pubsub("a");
    let mut slow = a
        .subscribe_with("t", SubscribeOptions::new(Overflow::push_back()).messages_max(3))
        .unwrap();
    let publisher = a.clone();
    let publishing = tokio::spawn(async move {
        for i in 0..500 {
            publisher.publish_within("t", format!("{i}"), Duration::from_secs(20)).await.unwrap();
        }
    });
    for i in 0..500 {
        assert_eq!(slow.recv().await.unwrap().payload(), &i.to_string());
        assert!(slow.waiting() <= 3);
        tokio::task::yield_now().await;
    }
    publishing.await.unwrap();
    assert_eq!(slow.lagged(), 0);
}

#[tokio::test]
async fn a_publish_reports_a_full_push_back_subscriber() {
    let cluster = TestCluster::of(&["a"]);
    let a = cluster.pubsub("a");
    let _slow = a
        .subscribe_with("t", SubscribeOptions::new(Overflow::push_back()).messages_max(1))
        .unwrap();
    let mut other = a.subscribe("t").unwrap();
    a.publish("t", "1").unwrap();
    assert_eq!(
        a.publish("t", "2"),
        Ok(Published { subscribers: 1, full: 1, ..Published::default() })
    );
    let error = a.publish_within("t", "3", Duration::from_millis(1)).await.unwrap_err();
    assert_eq!(error.to_string(), "1 of the receivers stayed full for 1ms");
    assert_eq!(error.outcome(), purlin_core::Outcome::Unknown);
    assert_eq!(bodies(&mut other), ["1", "2", "3"]);
}

#[tokio::test]
async fn a_publisher_waits_for_a_full_connection() {
    let cluster = TestCluster::of(&["a", "b"]);
    let b = cluster.pubsub("b");
    let mut feed = b.subscribe("t").unwrap();
    cluster.settle();
    cluster.pipe.lock().messages_max = Some(2);
    let a = cluster.pubsub("a");
    a.publish("t", "1").unwrap();
    a.publish("t", "2").unwrap();
    assert_eq!(a.publish("t", "lost").unwrap().full, 1);
    let waiting =
        tokio::spawn(async move { a.publish_within("t", "3", Duration::from_secs(20)).await });
    tokio::task::yield_now().await;
    cluster.deliver();
    assert_eq!(waiting.await.unwrap().unwrap().nodes, 1);
    cluster.deliver();
    assert_eq!(bodies(&mut feed), ["1", "2", "3"]);
    assert_eq!(cluster.pubsub("a").stats().peers[0].messages_sent, 3);
}

#[tokio::test]
async fn a_shutdown_ends_all_subscriptions() {
    let cluster = TestCluster::of(&["a"]);
    let a = cluster.pubsub("a");
    let [mut exact, mut pattern] = ["t", "**"].map(|p| a.subscribe(p).unwrap());
    a.publish("t", "last").unwrap();
    a.shut_down();
    for subscription in [&mut exact, &mut pattern] {
        assert_eq!(subscription.recv().await.unwrap().payload(), "last");
        assert!(subscription.recv().await.is_none());
        assert_eq!(subscription.closed(), Some(Closed::ShutDown));
    }
    assert_eq!(a.publish("t", "x"), Err(PublishError::ShutDown));
    assert_eq!(a.subscribe("t").unwrap_err(), SubscribeError::ShutDown);
}

#[tokio::test]
async fn a_waiting_subscriber_receives_messages_in_batches() {
    let cluster = TestCluster::of(&["a"]);
    let a = cluster.pubsub("a");
    let mut subscription = a.subscribe("t").unwrap();
    let reader = tokio::spawn(async move {
        let mut got = Vec::new();
        while got.len() < 100 {
            assert!(subscription.recv_many(&mut got, 64).await > 0);
        }
        got.iter().map(|d| String::from_utf8(d.payload().to_vec()).unwrap()).collect::<Vec<_>>()
    });
    tokio::task::yield_now().await;
    for i in 0..100 {
        a.publish("t", i.to_string()).unwrap();
    }
    assert_eq!(reader.await.unwrap(), (0..100).map(|i| i.to_string()).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_typed_subscription_decodes_only_values_of_its_type() {
    let cluster = TestCluster::of(&["a"]);
    let a = cluster.pubsub("a");
    let topic = a.topic("prices").unwrap().typed::<(String, u32)>();
    let mut prices = topic.subscribe().unwrap();
    topic.publish(&("EUR".to_owned(), 7)).unwrap();
    a.publish("prices", "\u{ff}junk").unwrap();
    let (value, delivery) = prices.recv().await.unwrap().unwrap();
    assert_eq!(value, ("EUR".to_owned(), 7));
    assert_eq!(delivery.content_type(), Some(crate::typed::POSTCARD));
    let error = prices.recv().await.unwrap().unwrap_err();
    assert!(
        error.to_string().starts_with(
            "message on topic prices cannot be decoded as (alloc::string::String, u32): "
        ),
        "{error}"
    );
}

/// Returns what a subscriber of `R` gets for `publication`.
async fn read_as<R: Serialize + DeserializeOwned>(publication: Publication) -> Result<R, String> {
    let a = TestCluster::of(&["a"]).pubsub("a");
    let mut subscription = a.topic("t").unwrap().typed::<R>().subscribe().unwrap();
    a.publish("t", publication).unwrap();
    subscription.recv().await.unwrap().map(|it| it.0).map_err(|it| it.to_string())
}

fn typed<T: Serialize + DeserializeOwned>(value: &T) -> Publication {
    TestCluster::of(&["a"]).pubsub("a").topic("t").unwrap().typed().encode(value).unwrap()
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Transfer {
    from: u8,
    to: u8,
    cents: u32,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Reordered<N> {
    to: u8,
    from: u8,
    cents: N,
}

const TRANSFER: Transfer = Transfer { from: 1, to: 2, cents: 501 };
const REORDERED: Reordered<i64> = Reordered { to: 2, from: 1, cents: 501 };

#[tokio::test]
async fn a_typed_message_keeps_its_meaning_in_another_release_or_is_refused() {
    assert_eq!(typed(&TRANSFER).payload(), &postcard::to_vec(&TRANSFER).unwrap());
    assert_eq!(read_as(typed(&TRANSFER)).await, Ok(REORDERED));
    assert_eq!(read_as(typed(&REORDERED)).await, Ok(TRANSFER));
    let error = read_as::<Reordered<u8>>(typed(&TRANSFER)).await.unwrap_err();
    assert!(error.contains("Reordered.cents"), "{error}");
}

#[tokio::test]
async fn the_headers_of_a_program_do_not_displace_the_description_of_a_type() {
    let full = (1..HEADERS_MAX).fold(typed(&TRANSFER), |it, at| it.header(&at.to_string(), "x"));
    let other = typed(&REORDERED);
    let copied =
        other.headers().iter().fold(typed(&TRANSFER), |it, (name, value)| it.header(name, value));
    for publication in [full, copied] {
        assert_eq!(read_as(publication).await, Ok(REORDERED));
    }
}

#[tokio::test]
async fn a_type_whose_description_is_too_long_for_a_header_is_read_by_names() {
    type Long<T> = (T, Option<[[[u8; 8]; 8]; 8]>, String);
    for text in [String::new(), "x".repeat(9_000)] {
        let publication = typed::<Long<Transfer>>(&(TRANSFER, None, text.clone()));
        assert_eq!(publication.headers().len(), 1);
        assert_eq!(read_as::<Long<_>>(publication).await, Ok((REORDERED, None, text)));
    }
}

#[tokio::test]
async fn a_skipped_field_of_a_typed_message_is_not_taken_for_the_next() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Line {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<u8>,
        quantity: u8,
        price: u8,
    }
    let line = Line { note: None, quantity: 1, price: 7 };
    assert_eq!(read_as(typed(&line)).await, Ok(line));
}

#[tokio::test]
async fn a_subscription_stream_ends_after_its_last_message() {
    let a = TestCluster::of(&["a"]).pubsub("a");
    let subscription = a.subscribe("t").unwrap();
    a.publish("t", "last").unwrap();
    a.shut_down();
    let payloads: Vec<_> = subscription.map(|delivery| delivery.payload().clone()).collect().await;
    assert_eq!(payloads, ["last"]);
}

#[tokio::test]
async fn a_typed_stream_continues_to_its_end_after_an_undecodable_message() {
    let a = TestCluster::of(&["a"]).pubsub("a");
    let topic = a.topic("t").unwrap().typed::<u32>();
    let subscription = topic.subscribe().unwrap();
    a.publish("t", "").unwrap();
    topic.publish(&7).unwrap();
    a.shut_down();
    let values: Vec<_> = subscription.map(|item| item.ok().map(|(value, _)| value)).collect().await;
    assert_eq!(values, [None, Some(7)]);
}

#[test]
fn concurrent_subscription_changes_lose_no_messages() {
    let cluster = TestCluster::of(&["a"]);
    let a = cluster.pubsub("a");
    let mut steady =
        a.subscribe_with("hot", SubscribeOptions::default().messages_max(1 << 20)).unwrap();
    std::thread::scope(|scope| {
        for publisher in 0..4 {
            let a = a.clone();
            scope.spawn(move || {
                for i in 0..5_000 {
                    a.publish("hot", format!("{publisher} {i}")).unwrap();
                }
            });
        }
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..2_000 {
                    drop(a.subscribe("hot").unwrap());
                    drop(a.subscribe("*").unwrap());
                }
            });
        }
    });
    let mut next = [0; 4];
    for body in bodies(&mut steady) {
        let (publisher, i) = body.split_once(' ').unwrap();
        let publisher: usize = publisher.parse().unwrap();
        assert_eq!(i.parse::<usize>().unwrap(), next[publisher], "order of each publisher");
        next[publisher] += 1;
    }
    assert_eq!(next, [5_000; 4]);
    assert_eq!(a.stats().subscriptions, 1);
}

#[tokio::test]
async fn a_single_node_runs_periodic_maintenance() {
    let a = PubSub::on_one_node(node("a"), Limits::default(), Arc::new(SystemClock::new()));
    let stalling = Overflow::PushBack { stall_max: Duration::from_millis(500) };
    let slow = a.subscribe_with("t", SubscribeOptions::new(stalling).messages_max(1)).unwrap();
    a.publish("t", "1").unwrap();
    let busy = async {
        while a.topics(1)[0].rate == 0 || slow.closed().is_none() {
            a.publish("t", "2").unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), busy)
        .await
        .expect("the stalled subscription ends");
    assert_eq!(slow.closed(), Some(Closed::Stalled(Duration::from_millis(500))));
}

/// A peer that was added to the transport but is not connected yet.
#[derive(Debug)]
struct ConnectingPeer(NodeId);

impl ExpectedPeers for ConnectingPeer {
    fn peers(&self) -> Vec<NodeId> {
        vec![self.0.clone()]
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_is_about_to_be_connected_is_waited_for() {
    let cluster = TestCluster::of(&["a"]);
    let hub = &cluster.hubs[&node("a")];
    hub.set_expected_peers(Box::new(ConnectingPeer(node("b"))));
    let feed = cluster.pubsub("a").subscribe("feed").unwrap();
    let within = Duration::from_secs(5);
    assert!(!feed.propagated(within).await, "b has not acknowledged the subscription");

    let known = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        hub.peer_up(&node("b"), cluster.port(&node("a"), &node("b")));
        let receive = |frame: InterestFrame| {
            hub.on_interest(&node("b"), &frame.encode(), || cluster.port(&node("a"), &node("b")));
        };
        receive(InterestFrame::SnapshotRequest);
        hub.flush_interest();
        let version = hub.announcer.lock().version();
        receive(InterestFrame::Ack { version });
    };
    assert!(tokio::join!(feed.propagated(within), known).0);
}

/// Publishes `messages` of 1,000 bytes and returns how many were accepted.
fn flood(cluster: &TestCluster, topic: &str, messages: usize) -> usize {
    let pubsub = cluster.pubsub("a");
    (0..messages)
        .filter(|_| {
            let taken = pubsub.publish(topic, vec![b'x'; 1_000]).unwrap().nodes == 1;
            cluster.deliver();
            cluster.hubs.values().for_each(|hub| hub.flush_allowances());
            cluster.deliver();
            taken
        })
        .count()
}

#[test]
fn a_slow_subscriber_blocks_only_its_own_topic() {
    let cluster = TestCluster::of(&["a", "b"]);
    let push_back = || SubscribeOptions::new(Overflow::push_back()).messages_max(10);
    let mut slow = cluster.pubsub("b").subscribe_with("slow", push_back()).unwrap();
    let mut quick = cluster.pubsub("b").subscribe_with("quick", push_back()).unwrap();
    cluster.settle();

    let taken = flood(&cluster, "slow", 5_000);
    assert!((1_000..2_500).contains(&taken), "bounded by one window of 2 MiB: {taken}");
    assert_eq!(flood(&cluster, "quick", 5), 5);
    assert_eq!(bodies(&mut quick).len(), 5);

    // Even a subscriber that reads only a few messages per second lets its publisher progress.
    slow.try_recv().unwrap();
    cluster.hubs.values().for_each(|hub| hub.renew_allowances());
    cluster.deliver();
    assert!(flood(&cluster, "slow", 1) == 1, "one was read, so one more is taken");

    let received: Vec<_> = std::iter::from_fn(|| slow.try_recv()).collect();
    assert_eq!(received.len(), taken);
    let missed: u64 = received.iter().map(Delivery::missed).sum();
    assert_eq!(missed, 5_000 - taken as u64, "every skipped message is counted");
    assert_eq!(received.last().unwrap().missed(), missed);
    cluster.hubs.values().for_each(|hub| hub.flush_allowances());
    cluster.deliver();
    assert_eq!(flood(&cluster, "slow", 100), 100, "publishing resumes after the queue drains");
}
