//! Hubs on an overlay, in virtual time. Each connection keeps its order, and has its own delays.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use purlin_cluster::Topology;
use purlin_core::{Rng, WallTime};
use purlin_fixtures::simulation::{Timeline, replay_seed, seed_count};

use super::*;
use crate::{capability::relay_alarms, hub::relay::OverlayPort};

const STEP_MS: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Channel {
    Control,
    Stream,
    Bulk,
}

type Connection = (usize, usize, Channel);

#[derive(Debug)]
struct Wires {
    now: Instant,
    rng: Rng,
    in_flight: Timeline<(Connection, Vec<u8>)>,
    /// Each connection that was used, and its last arrival.
    used: BTreeMap<Connection, Instant>,
    /// The first bytes of all frames.
    kinds: BTreeSet<u8>,
    isolated: BTreeSet<usize>,
    /// Whether every connection is out of credit.
    is_full: bool,
}

#[derive(Debug, Clone)]
struct Net(Arc<Mutex<Wires>>);

impl Clock for Net {
    fn now(&self) -> Instant {
        self.0.lock().now
    }

    fn wall(&self) -> WallTime {
        WallTime::from_millis(1_000_000)
    }
}

#[derive(Debug, Clone)]
struct Port {
    net: Net,
    from: usize,
    to: usize,
}

impl Port {
    fn transmit(&self, channel: Channel, frame: Vec<u8>) -> Result<(), SendFailure> {
        let wires = &mut *self.net.0.lock();
        if wires.isolated.contains(&self.from) || wires.isolated.contains(&self.to) {
            return Err(SendFailure::Unreachable);
        }
        if wires.is_full {
            return Err(SendFailure::Full);
        }
        let connection = (self.from, self.to, channel);
        let arrival = wires.used.entry(connection).or_default();
        *arrival = (*arrival).max(wires.now + wires.rng.jitter(Duration::from_millis(40)));
        wires.kinds.insert(frame[0]);
        wires.in_flight.schedule(*arrival, (connection, frame));
        Ok(())
    }
}

impl PeerPort for Port {
    fn send_message(&self, head: &[u8], payload: &[u8]) -> Result<(), SendFailure> {
        self.transmit(Channel::Stream, [head, payload].concat())
    }

    fn send_message_within<'a>(
        &'a self,
        head: &'a [u8],
        payload: &'a [u8],
        _: Duration,
    ) -> BoxFuture<'a, Result<(), SendFailure>> {
        Box::pin(std::future::poll_fn(move |_| match self.send_message(head, payload) {
            Err(SendFailure::Full) => std::task::Poll::Pending,
            sent => std::task::Poll::Ready(sent),
        }))
    }

    fn send_interest(&self, frame: &[u8]) -> Result<(), SendFailure> {
        self.transmit(Channel::Control, frame.to_vec())
    }

    fn is_up(&self) -> bool {
        false
    }
}

impl OverlayPort for Port {
    fn port(&self, node: &NodeId) -> Box<dyn PeerPort> {
        Box::new(Self { to: index(node), ..self.clone() })
    }

    fn send(&self, to: &NodeId, is_bulk: bool, frame: &[u8]) -> bool {
        let channel = if is_bulk { Channel::Bulk } else { Channel::Control };
        Self { to: index(to), ..self.clone() }.transmit(channel, frame.to_vec()).is_ok()
    }
}

fn id(n: usize) -> NodeId {
    node(&format!("n{n}"))
}

fn index(node: &NodeId) -> usize {
    node.name.as_str()[1..].parse().unwrap()
}

/// Nodes on one ring, so that a topic is wide if more than two other nodes want it.
struct World {
    net: Net,
    hubs: Vec<Arc<Hub>>,
    is_on: Vec<bool>,
    /// The nodes that all views list as down.
    down: BTreeSet<usize>,
    /// The nodes that refuse every frame, as a node without topics does.
    refusing: BTreeSet<usize>,
    /// The nodes that do not run. Frames to them are accepted, and lost with their connections.
    paused: BTreeSet<usize>,
    elapsed_ms: u64,
}

impl World {
    fn new(seed: u64, size: usize, is_on: bool) -> Self {
        let wires = Wires {
            now: Instant::ZERO,
            rng: Rng::from_seed(seed),
            in_flight: Timeline::default(),
            used: BTreeMap::new(),
            kinds: BTreeSet::new(),
            isolated: BTreeSet::new(),
            is_full: false,
        };
        let mut world = Self {
            net: Net(Arc::new(Mutex::new(wires))),
            hubs: Vec::new(),
            is_on: Vec::new(),
            down: BTreeSet::new(),
            refusing: BTreeSet::new(),
            paused: BTreeSet::new(),
            elapsed_ms: 0,
        };
        (0..size).for_each(|_| world.add(is_on));
        (0..size).for_each(|n| world.switch(n, is_on));
        world.run(1_500);
        world
    }

    fn add(&mut self, is_on: bool) {
        let n = self.hubs.len();
        let hub = Hub::new(id(n), Limits::default(), Arc::new(self.net.clone()));
        assert!(hub.attach_overlay(self.port(n, n)));
        self.hubs.push(Arc::new(hub));
        self.is_on.push(is_on);
    }

    fn port(&self, from: usize, to: usize) -> Box<Port> {
        Box::new(Port { net: self.net.clone(), from, to })
    }

    fn pubsub(&self, n: usize) -> PubSub {
        PubSub::new(Arc::clone(&self.hubs[n]))
    }

    fn subscribe(&self, nodes: std::ops::Range<usize>, pattern: &str) -> Vec<Subscription> {
        nodes.map(|n| self.pubsub(n).subscribe(pattern).unwrap()).collect()
    }

    /// Switches the overlay in the view of one node. Without it, the node connects to all others.
    fn switch(&mut self, n: usize, is_on: bool) {
        self.is_on[n] = is_on;
        self.apply_view(n);
        for other in (0..self.hubs.len()).filter(|other| !is_on && *other != n) {
            self.hubs[n].peer_up(&id(other), self.port(n, other));
            self.hubs[other].peer_up(&id(n), self.port(other, n));
        }
    }

    fn apply_view(&self, n: usize) {
        let all = (0..self.hubs.len()).map(|it| (id(it), it == n || !self.down.contains(&it)));
        let members = Members::new(all);
        let reachable: Vec<NodeId> = members.reachable().cloned().collect();
        self.hubs[n].set_members(self.is_on[n], members, &|includes| {
            let included = reachable.iter().filter(|it| includes(it)).map(|it| (&it.name, None));
            let names = Topology::Rings(1).neighbours((&id(n).name, None), included);
            names.iter().map(|name| node(name.as_str())).collect()
        });
    }

    /// Does what the transport and the background tasks do.
    fn run(&mut self, millis: u64) {
        for _ in 0..millis / STEP_MS {
            self.elapsed_ms += STEP_MS;
            self.net.0.lock().now = Instant::from_start(Duration::from_millis(self.elapsed_ms));
            while let Some((connection, frame)) = self.next_frame() {
                if !self.paused.contains(&connection.1) {
                    self.receive(connection, &frame);
                }
            }
            for (n, hub) in self.hubs.iter().enumerate().filter(|(n, _)| !self.paused.contains(n)) {
                if self.elapsed_ms.is_multiple_of(1_000) {
                    self.apply_view(n);
                    hub.renew_allowances();
                    hub.maintain_order();
                }
                if hub.announce.notified().now_or_never().is_some()
                    || self.elapsed_ms.is_multiple_of(1_000)
                {
                    hub.flush_interest();
                    hub.flush_allowances();
                }
                hub.run_relay_timers();
            }
        }
    }

    fn next_frame(&self) -> Option<(Connection, Vec<u8>)> {
        let mut wires = self.net.0.lock();
        wires.in_flight.next_at().filter(|at| *at <= wires.now)?;
        wires.in_flight.pop()
    }

    fn receive(&self, (from, to, channel): Connection, frame: &[u8]) {
        let (hub, sender) = (&self.hubs[to], id(from));
        if let Some((tree, frame)) = wire::split_tree(frame) {
            if self.refusing.contains(&to) {
                self.hubs[from].on_tree_refused(&id(to));
            } else if !self.refusing.contains(&from) {
                hub.on_tree_frame(&sender, tree, frame);
            }
        } else if channel == Channel::Control {
            hub.on_interest(&sender, frame, || self.port(to, from));
        } else if let Some(inner) = hub.count_direct(&sender, frame, || {}) {
            if inner.len() == frame.len() && wire::decode_mark(frame).is_none() {
                hub.count_received(
                    &sender,
                    wire::decode_gap(frame).map_or(1, |(_, missed)| missed),
                    None,
                );
            }
            Self::receive_direct(hub, sender, inner);
        }
    }

    fn receive_direct(hub: &Hub, sender: NodeId, frame: &[u8]) {
        if let Some((topic, missed)) = wire::decode_gap(frame) {
            hub.on_gap(&sender, topic, missed);
        } else if let Some(mark) = wire::decode_mark(frame) {
            hub.on_mark(&sender, mark);
        } else if let Some(accepted) = hub.accept(&sender, frame) {
            let windows = hub.receive_windows(&sender);
            let (bytes, receive_windows) = (frame.len() as u64, windows.as_ref());
            let arrival = BatchCredit { bytes, receive_windows, credit: None };
            hub.on_direct(&accepted.slot, &[accepted.message], arrival);
        }
    }

    /// Drops the direct frames in transit from `from` to `to`, as a broken connection does.
    fn break_connection(&self, from: usize, to: usize) {
        let mut wires = self.net.0.lock();
        let mut old = std::mem::take(&mut wires.in_flight);
        while let Some((at, (connection, frame))) = old.next_at().zip(old.pop()) {
            if connection != (from, to, Channel::Stream) {
                wires.in_flight.schedule(at, (connection, frame));
            }
        }
        drop(wires);
        self.hubs[from].on_connection_failed(&id(to));
    }

    /// The number of pairs of nodes that have exchanged a frame.
    fn connected_pairs(&self) -> usize {
        let wires = self.net.0.lock();
        BTreeSet::from_iter(wires.used.keys().map(|&(a, b, _)| (a.min(b), a.max(b)))).len()
    }

    fn is_propagated(&self, n: usize) -> bool {
        self.hubs[n].flush_interest();
        let version = self.hubs[n].announcer.lock().version();
        self.hubs[n].is_propagated(version)
    }
}

/// Each waiting message, after the number of messages missed before it.
fn received(subscription: &mut Subscription) -> Vec<(u64, String)> {
    let text = |it: &Delivery| String::from_utf8_lossy(it.payload()).trim().to_owned();
    std::iter::from_fn(|| subscription.try_recv()).map(|it| (it.missed(), text(&it))).collect()
}

fn without_gaps(numbers: std::ops::Range<usize>) -> Vec<(u64, String)> {
    numbers.map(|number| (0, number.to_string())).collect()
}

#[test]
fn interest_and_a_wide_topic_use_only_the_links_between_neighbours() {
    let mut world = World::new(0, 10, true);
    let mut feeds = world.subscribe(1..9, "feed/*");
    world.run(1_000);
    for number in 0..20 {
        let published = world.pubsub(0).publish("feed/a", number.to_string());
        assert_eq!(published, Ok(Published { nodes: 8, ..Published::default() }));
    }
    world.run(2_000);
    feeds.iter_mut().for_each(|feed| assert_eq!(received(feed), without_gaps(0..20)));
    assert_eq!(world.connected_pairs(), 10);
    let relay_only = world.pubsub(9).stats();
    assert_eq!((relay_only.received, relay_only.topics_tracked), (0, 0));
}

#[test]
fn a_topic_that_few_nodes_want_is_sent_directly() {
    let mut world = World::new(0, 10, true);
    let mut feeds = world.subscribe(4..6, "feed");
    world.run(1_000);
    assert_eq!(world.pubsub(0).publish("feed", "0").unwrap().nodes, 2);
    world.run(50);
    feeds.iter_mut().for_each(|feed| assert_eq!(received(feed), without_gaps(0..1)));
    assert!(world.net.0.lock().used.keys().all(|(_, _, channel)| *channel != Channel::Bulk));
}

#[test]
fn without_an_overlay_none_of_its_frames_are_sent() {
    let mut world = World::new(0, 6, false);
    let mut feeds = world.subscribe(1..6, "feed");
    world.run(200);
    assert!(world.is_propagated(1));
    world.pubsub(0).publish("feed", "0").unwrap();
    world.run(2_000);
    feeds.iter_mut().for_each(|feed| assert_eq!(received(feed), without_gaps(0..1)));
    // A snapshot, a delta, an acknowledgement, a request, a message, and the count that each node asked for.
    assert_eq!(world.net.0.lock().kinds, [0, 1, 2, 3, 0x10, 0x33].into());
}

/// The topic `swing` changes between wide and narrow, and each node switches its overlay on and off
/// at its own time.
#[test]
fn a_publisher_s_order_holds_across_topics_paths_and_switches_of_the_overlay() {
    for seed in replay_seed().map_or_else(|| 0..seed_count(3), |seed| seed..seed + 1) {
        let mut rng = Rng::from_seed(seed);
        let mut world = World::new(seed, 7, rng.chance(0.5));
        let mut everything = world.subscribe(1..3, "**");
        let mut wide = world.subscribe(3..7, "wide");
        let (mut swinging, mut sent_wide) = (Vec::new(), Vec::new());
        let mut is_on = world.is_on[0];
        world.run(1_500);
        for number in 0..600 {
            let topic = ["wide", "narrow", "swing"][rng.below(3)];
            world.pubsub(0).publish(topic, number.to_string()).unwrap();
            sent_wide.extend((topic == "wide").then(|| (0, number.to_string())));
            if rng.chance(0.02) {
                swinging =
                    if swinging.is_empty() { world.subscribe(3..7, "swing") } else { vec![] };
            }
            is_on ^= number % 200 == 100;
            for n in 0..7 {
                if world.is_on[n] != is_on && rng.chance(0.1) {
                    world.switch(n, is_on);
                }
            }
            world.run([0, 0, 10, 100][rng.below(4)]);
        }
        world.run(2_000);
        for subscription in &mut everything {
            assert_eq!(received(subscription), without_gaps(0..600), "PURLIN_SIM_SEED={seed}");
        }
        wide.iter_mut()
            .for_each(|it| assert_eq!(received(it), sent_wide, "PURLIN_SIM_SEED={seed}"));
        assert!(world.net.0.lock().kinds.is_superset(&[0x30, 0x41].into()));
    }
}

#[test]
fn after_the_overlay_ends_interest_travels_directly_and_the_trees_stop() {
    let mut world = World::new(0, 6, true);
    (0..6).for_each(|n| world.switch(n, false));
    world.run(8_000);
    world.net.0.lock().kinds.clear();
    let _feeds = world.subscribe(1..6, "feed");
    world.run(2_000);
    assert_eq!(world.pubsub(0).interested("feed").unwrap().len(), 5);
    assert!(world.is_propagated(1));
    assert_eq!(world.net.0.lock().kinds, [1, 2].into());
}

#[test]
fn a_new_node_learns_all_interest_and_gets_no_message_from_before_it_subscribed() {
    let mut world = World::new(0, 6, true);
    let _feeds = world.subscribe(1..6, "feed");
    // Enough changes for several checkpoints.
    for number in 0..100 {
        let _passing = world.subscribe(1..2, &format!("passing/{number}"));
        world.run(10);
    }
    world.pubsub(0).publish("feed", "old").unwrap();
    world.run(2_000);
    assert!(world.pubsub(2).stats().relay.buffered_bytes < 16 << 10);

    world.add(true);
    let mut late = world.pubsub(6).subscribe("feed").unwrap();
    world.run(3_000);
    assert_eq!(world.pubsub(6).interested("feed").unwrap(), Vec::from_iter((1..6).map(id)));
    assert_eq!(world.pubsub(6).interested("passing/50").unwrap(), []);
    world.pubsub(0).publish("feed", "0").unwrap();
    world.run(1_000);
    assert_eq!(received(&mut late), without_gaps(0..1));
}

#[test]
fn a_subscription_is_propagated_when_every_member_knows_it() {
    let mut world = World::new(0, 8, true);
    world.net.0.lock().isolated.insert(5);
    let _feed = world.subscribe(0..1, "feed");
    for _ in 0..20 {
        assert!(!world.is_propagated(0));
        world.run(100);
    }
    world.net.0.lock().isolated.clear();
    let is_propagated = (0..100).any(|_| {
        world.run(100);
        world.is_propagated(0)
    });
    assert!(is_propagated);
    (1..8).for_each(|n| assert_eq!(world.pubsub(n).interested("feed").unwrap(), [id(0)]));
}

#[test]
fn a_healed_node_learns_the_changes_and_sees_a_gap_only_in_the_topic_that_it_missed() {
    let mut world = World::new(0, 6, true);
    let mut feeds = world.subscribe(1..6, "feed");
    let mut quiet = world.pubsub(5).subscribe("quiet").unwrap();
    world.run(1_000);
    world.net.0.lock().isolated.insert(5);
    world.down.insert(5);
    world.run(2_000);
    assert_eq!(world.pubsub(0).publish("feed", "lost").unwrap().nodes, 4);
    let _new = world.subscribe(2..3, "new");
    world.run(32_000);
    world.net.0.lock().isolated.clear();
    world.down.clear();
    world.run(4_000);
    assert_eq!(world.pubsub(5).interested("new").unwrap(), [id(2)]);
    assert_eq!(world.pubsub(0).publish("feed", "0").unwrap().nodes, 5);
    world.run(1_000);
    assert_eq!(received(&mut feeds[4]), [(1, "0".to_owned())]);
    assert_eq!((quiet.lagged(), received(&mut quiet)), (0, vec![]));
}

/// Pauses node 1 for 17 s. The membership lists it as down for the last 11 s. Meanwhile node 0 publishes
/// a wide and a direct topic in random order. Publishes the topics `afterwards` for 3 s more. Returns the
/// subscription of node 1 to both, and the number of messages.
fn publish_through_a_pause(seed: u64, afterwards: &[&str]) -> (Subscription, u64) {
    let (mut world, mut rng) = (World::new(seed, 6, true), Rng::from_seed(seed));
    let everything = world.pubsub(1).subscribe("**").unwrap();
    let _wide = world.subscribe(2..6, "wide");
    world.run(1_000);
    let mut published = 0;
    let mut publish = |world: &mut World, topics: &[&str], seconds: u64| {
        for _ in 0..10 * seconds {
            let topic = topics[rng.below(topics.len())];
            world.pubsub(0).publish(topic, published.to_string()).unwrap();
            published += 1;
            world.run(100);
        }
    };
    publish(&mut world, &["wide", "direct"], 2);
    world.paused.insert(1);
    publish(&mut world, &["wide", "direct"], 6);
    world.down.insert(1);
    world.break_connection(0, 1);
    publish(&mut world, &["wide", "direct"], 11);
    world.paused.clear();
    world.down.clear();
    publish(&mut world, afterwards, 3);
    world.run(500);
    (everything, published)
}

/// Calls `check` with the result of each pause, and the text that replays it.
fn for_each_pause(check: impl Fn(Subscription, u64, &str)) {
    for seed in replay_seed().map_or_else(|| 0..seed_count(2), |seed| seed..seed + 1) {
        for afterwards in [&["wide", "direct"][..], &["wide"], &["direct"]] {
            let (subscription, published) = publish_through_a_pause(seed, afterwards);
            check(subscription, published, &format!("{afterwards:?}, PURLIN_SIM_SEED={seed}"));
        }
    }
}

#[test]
fn a_paused_node_resumes_at_once_and_in_order() {
    for_each_pause(|mut subscription, published, replay| {
        let numbers: Vec<u64> =
            received(&mut subscription).iter().map(|(_, text)| text.parse().unwrap()).collect();
        assert_eq!(numbers.last(), Some(&(published - 1)), "{replay}");
        assert!(numbers.is_sorted_by(|a, b| a < b), "{replay}: {numbers:?}");
    });
}

#[test]
fn a_paused_node_gets_each_message_or_a_gap_for_it() {
    for_each_pause(|subscription, published, replay| {
        assert_eq!(subscription.waiting() as u64 + subscription.lagged(), published, "{replay}");
    });
}

#[test]
fn a_member_that_connects_while_it_is_down_gets_a_gap_for_direct_messages() {
    let mut world = World::new(0, 4, true);
    let [feed, quiet] = ["feed", "quiet"].map(|it| world.pubsub(2).subscribe(it).unwrap());
    world.run(1_000);
    world.down.insert(2);
    world.run(1_000);
    world.pubsub(0).publish("feed", "lost").unwrap();
    world.hubs[0].peer_up(&id(2), world.port(0, 2));
    world.pubsub(0).publish("feed", "lost").unwrap();
    world.down.clear();
    world.run(2_000);
    assert_eq!((feed.lagged(), quiet.lagged()), (2, 0));
}

#[test]
fn a_down_member_that_loses_its_grant_does_not_return_with_its_interest() {
    let mut world = World::new(0, 3, false);
    let _feed = world.pubsub(2).subscribe("feed").unwrap();
    world.run(1_000);
    world.hubs[0].peer_down(&id(2));
    let allowed = Members::new([(id(0), true), (id(1), true)]);
    world.hubs[0].set_members(false, allowed, &|_| Vec::new());
    world.hubs[0].peer_up(&id(2), world.port(0, 2));
    assert_eq!(world.pubsub(0).interested("feed").unwrap(), []);
}

#[test]
fn a_direct_message_to_an_unreachable_member_leaves_a_gap() {
    let mut world = World::new(0, 4, true);
    let mut feed = world.pubsub(2).subscribe("feed").unwrap();
    world.run(1_000);
    world.net.0.lock().isolated.insert(2);
    assert_eq!(world.pubsub(0).publish("feed", "lost").unwrap().unreachable, 1);
    world.net.0.lock().isolated.clear();
    world.pubsub(0).publish("feed", "0").unwrap();
    world.run(100);
    assert_eq!(received(&mut feed), [(1, "0".to_owned())]);
}

#[test]
fn without_an_overlay_a_message_to_an_unreachable_peer_leaves_a_gap() {
    let mut world = World::new(0, 3, false);
    let feed = world.pubsub(2).subscribe("feed").unwrap();
    world.run(1_000);
    world.net.0.lock().isolated.insert(2);
    assert_eq!(world.pubsub(0).publish("feed", "lost").unwrap().unreachable, 1);
    world.net.0.lock().isolated.clear();
    world.run(1_100);
    assert_eq!(feed.lagged(), 1);
}

#[test]
fn a_broken_connection_leaves_a_gap_only_in_the_topics_that_lost_messages() {
    let mut world = World::new(0, 4, true);
    let [mut feed, quiet] = ["feed", "quiet"].map(|it| world.pubsub(2).subscribe(it).unwrap());
    world.run(1_000);
    world.pubsub(0).publish("quiet", "0").unwrap();
    world.pubsub(0).publish("feed", "0").unwrap();
    world.run(100);
    world.pubsub(0).publish("feed", "lost").unwrap();
    world.break_connection(0, 2);
    world.pubsub(0).publish("feed", "1").unwrap();
    world.run(100);
    assert_eq!(received(&mut feed), [(0, "0".to_owned()), (1, "1".to_owned())]);
    assert_eq!(quiet.lagged(), 0);
}

#[test]
fn a_loss_is_reported_without_a_later_message_even_if_the_reports_are_lost_too() {
    let mut world = World::new(0, 4, true);
    let feed = world.pubsub(2).subscribe("feed").unwrap();
    world.run(1_000);
    world.pubsub(0).publish("feed", "lost").unwrap();
    world.net.0.lock().isolated.insert(2);
    (0..2).for_each(|_| assert_eq!(world.pubsub(0).publish("feed", "").unwrap().unreachable, 1));
    world.net.0.lock().isolated.clear();
    for _ in 0..2 {
        world.hubs[0].maintain_order();
        world.break_connection(0, 2);
    }
    world.run(1_100);
    assert_eq!(feed.lagged(), 3);
}

#[test]
fn a_relayed_message_does_not_wait_for_a_mark_that_was_lost() {
    let mut world = World::new(0, 5, true);
    let mut everything = world.pubsub(1).subscribe("**").unwrap();
    let _wide = world.subscribe(2..5, "wide");
    world.run(1_000);
    world.pubsub(0).publish("narrow", "lost").unwrap();
    world.pubsub(0).publish("wide", "0").unwrap();
    world.break_connection(0, 1);
    world.run(1_100);
    assert_eq!(received(&mut everything), [(1, "0".to_owned())]);
}

#[tokio::test]
async fn a_waiting_publisher_that_another_overtakes_loses_nothing() {
    let mut world = World::new(0, 4, true);
    let mut feed = world.pubsub(2).subscribe("feed").unwrap();
    world.run(1_000);
    let publisher = world.pubsub(0);
    world.net.0.lock().is_full = true;
    let mut waiting =
        std::pin::pin!(publisher.publish_within("feed", "1", Duration::from_secs(60)));
    assert!(waiting.as_mut().now_or_never().is_none());
    world.net.0.lock().is_full = false;
    publisher.publish("feed", "0").unwrap();
    waiting.await.unwrap();
    publisher.publish("feed", "2").unwrap();
    world.run(100);
    assert_eq!(received(&mut feed), without_gaps(0..3));
}

#[test]
fn messages_above_the_publisher_s_rate_are_counted_as_full_and_leave_a_gap() {
    let mut world = World::new(0, 4, true);
    let options = SubscribeOptions::default().bytes_max(32 << 20);
    let mut feed = world.pubsub(1).subscribe_with("feed", options).unwrap();
    let _others = world.subscribe(2..4, "feed");
    world.run(1_000);
    let payload = bytes::Bytes::from(vec![b' '; 1 << 20]);
    let publish = |_| world.pubsub(0).publish("feed", payload.clone()).unwrap();
    let full: Vec<_> = (0..11).map(publish).map(|published| published.full).collect();
    assert_eq!(full, [0, 0, 0, 0, 0, 0, 0, 0, 3, 3, 3]);
    world.run(1_000);
    world.pubsub(0).publish("feed", "last").unwrap();
    world.run(1_000);
    let all: Vec<_> = std::iter::from_fn(|| feed.try_recv()).map(|it| it.missed()).collect();
    assert_eq!(all, [0, 0, 0, 0, 0, 0, 0, 0, 3]);
}

#[test]
fn a_slow_push_back_subscriber_of_a_wide_topic_limits_its_publisher() {
    let mut world = World::new(0, 5, true);
    let options = SubscribeOptions::new(Overflow::push_back()).messages_max(2);
    let mut slow = world.pubsub(1).subscribe_with("feed", options).unwrap();
    let mut others = world.subscribe(2..5, "feed");
    world.run(1_000);
    let publish = |world: &mut World, number: usize| {
        let published = world.pubsub(0).publish("feed", format!("{number:<60000}")).unwrap();
        world.run(50);
        published.full
    };
    let taken = (0..100).find(|&number| publish(&mut world, number) > 0).unwrap();
    assert!(taken < 50, "a window of 2 MiB holds 35: {taken}");
    world.run(500);
    assert_eq!(received(&mut slow), without_gaps(0..taken));

    // The limit ends, and the subscriber returns to the tree.
    world.run(8_000);
    let direct = world.pubsub(0).stats().peers[0].messages_sent;
    assert_eq!(publish(&mut world, taken + 1), 0);
    world.run(500);
    assert_eq!(world.pubsub(0).stats().peers[0].messages_sent, direct);
    assert_eq!(received(&mut slow), [(1, (taken + 1).to_string())]);
    others.iter_mut().for_each(|it| assert_eq!(received(it), without_gaps(0..taken + 2)));
}

#[test]
fn silent_neighbours_get_substitutes_and_an_alarm() {
    let mut world = World::new(0, 8, true);
    let neighbours: Vec<usize> = {
        let core = world.hubs[0].relay.tree(wire::Tree::Interest).lock();
        core.silences(Instant::ZERO).map(|(node, _)| index(node)).collect()
    };
    world.net.0.lock().isolated.extend(&neighbours);
    let _feed = world.subscribe(0..1, "feed");
    // Most neighbours are silent, so this takes less than the 5 s for a single one.
    world.run(4_000);
    for n in (1..8).filter(|n| !neighbours.contains(n)) {
        assert_eq!(world.pubsub(n).interested("feed").unwrap(), [id(0)]);
    }
    assert_eq!(relay_alarms(&world.hubs[0].relay_stats()), []);
    world.run(28_000);
    let alarms = relay_alarms(&world.hubs[0].relay_stats());
    assert_eq!(alarms.len(), 2);
    assert!(alarms[0].text.starts_with(&format!("neighbour n{} is a member", neighbours[0])));
    world.net.0.lock().isolated.clear();
    world.run(2_000);
    assert_eq!(relay_alarms(&world.hubs[0].relay_stats()), []);
}

#[test]
fn members_without_topics_are_skipped_on_the_ring() {
    let mut world = World::new(0, 10, true);
    world.refusing.extend(3..10);
    world.run(9_000);
    let _feed = world.subscribe(0..1, "feed");
    world.run(1_000);
    (1..3).for_each(|n| assert_eq!(world.pubsub(n).interested("feed").unwrap(), [id(0)]));
}

#[test]
fn a_member_that_returns_to_a_full_mesh_gets_a_gap_for_wide_messages() {
    assert_gap_in_full_mesh(0);
}

#[test]
fn a_member_gets_a_gap_for_a_wide_topic_that_its_publisher_has_forgotten() {
    assert_gap_in_full_mesh(4_100);
}

fn assert_gap_in_full_mesh(later_topics: usize) {
    let mut world = World::new(0, 6, true);
    let _later = world.subscribe(1..6, "later/*");
    let mut feeds = world.subscribe(1..6, "feed");
    world.run(1_000);
    world.paused.insert(1);
    world.down.insert(1);
    world.run(2_000);
    world.pubsub(0).publish("feed", "missed").unwrap();
    world.run(1_000);
    for number in 0..later_topics {
        world.pubsub(0).publish(format!("later/{number}").as_str(), "").unwrap();
    }
    world.run(1_000);
    world.is_on.fill(false);
    world.run(60_000);
    world.paused.clear();
    world.down.clear();
    world.switch(1, false);
    world.run(3_000);
    world.pubsub(0).publish("feed", "next").unwrap();
    world.run(1_000);
    assert_eq!(received(&mut feeds[0]), [(1, "next".to_owned())]);
}
