//! Pub/sub benchmarks: one publisher and many subscribers on other nodes.

use std::time::Duration;

use bytes::Bytes;
use purlin::Node;
use purlin_pubsub::{Delivery, Overflow, SubscribeOptions, Subscription};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use crate::case::{Bar, Case, Comparison, Contender, RowSpec, Unit};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::{ERL, ERLC, NATS_SERVER};
use crate::nodes;
use crate::peers::erlang::{self, Broadcast};
use crate::peers::nats;
use crate::worker::{Arguments, Role, Worker, run_round, runtime};

/// The subprocess roles of the pub/sub benchmarks.
pub(crate) const ROLES: &[(&str, Role)] =
    &[("node-publisher", publisher), ("node-subscriber", subscriber)];

/// The payload size of a message in bytes.
const PAYLOAD: usize = 128;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Comparison(Comparison {
            name: "pubsub-16",
            about: "128 bytes to 8 subscribers on each of two other nodes",
            contenders: &[
                Contender { name: "ours", needs: &[], start: |harness| ours(harness, 8, 0) },
                Contender {
                    name: NATS_SHARED,
                    needs: &[NATS_SERVER],
                    start: |harness| nats(harness, 1, 8),
                },
                Contender {
                    name: NATS_OWN,
                    needs: &[NATS_SERVER],
                    start: |harness| nats(harness, 8, 1),
                },
            ],
            rows: &[RowSpec {
                name: "pubsub-16-nats",
                unit: Unit::PerSecond("deliveries", 16),
                peers: &[NATS_SHARED, NATS_OWN],
                bar: Bar::AtLeast(5.0),
            }],
        }),
        Case::Comparison(Comparison {
            name: "pubsub-64",
            about: "128 bytes to 32 subscribers on each of two other nodes",
            contenders: &[
                Contender { name: "ours", needs: &[], start: |harness| ours(harness, 32, 0) },
                Contender {
                    name: NATS_SHARED,
                    needs: &[NATS_SERVER],
                    start: |harness| nats(harness, 1, 32),
                },
                Contender {
                    name: NATS_OWN,
                    needs: &[NATS_SERVER],
                    start: |harness| nats(harness, 32, 1),
                },
            ],
            rows: &[RowSpec {
                name: "pubsub-64-nats",
                unit: Unit::PerSecond("deliveries", 64),
                peers: &[NATS_SHARED, NATS_OWN],
                bar: Bar::AtLeast(8.0),
            }],
        }),
        Case::Comparison(Comparison {
            name: "pubsub-1000",
            about: "128 bytes to 1,000 subscribers on each of three nodes",
            contenders: &[
                Contender {
                    name: "ours",
                    needs: &[],
                    start: |harness| ours(harness, 1_000, 1_000),
                },
                Contender {
                    name: "Erlang pg",
                    needs: &[ERL, ERLC],
                    start: |harness| erlang::broadcast(harness, Broadcast::Members, 1_000, PAYLOAD),
                },
                Contender {
                    name: "Erlang pg, relays",
                    needs: &[ERL, ERLC],
                    start: |harness| erlang::broadcast(harness, Broadcast::Relays, 1_000, PAYLOAD),
                },
            ],
            rows: &[
                RowSpec {
                    name: "pubsub-1000-pg",
                    unit: Unit::PerSecond("deliveries", 3_000),
                    peers: &["Erlang pg"],
                    bar: Bar::AtLeast(5.0),
                },
                RowSpec {
                    name: "pubsub-1000-relays",
                    unit: Unit::PerSecond("deliveries", 3_000),
                    peers: &["Erlang pg, relays"],
                    bar: Bar::AtLeast(3.0),
                },
            ],
        }),
    ]
}

/// NATS with one connection per process. Each subscription still receives its own copy of a
/// message.
const NATS_SHARED: &str = "NATS, shared connections";
/// NATS with a connection for each subscription.
const NATS_OWN: &str = "NATS, own connections";

/// Starts NATS with two subscriber processes. Each has `connections` connections, with
/// `subscriptions` subscriptions per connection.
fn nats(harness: &Harness, connections: u64, subscriptions: u64) -> Result<Deployment, Failure> {
    nats::start(harness, nats::Subscribers { processes: 2, connections, subscriptions }, PAYLOAD)
}

/// Starts three Purlin nodes: the publisher's with `local` subscribers, and two with `remote` each.
fn ours(harness: &Harness, remote: u64, local: u64) -> Result<Deployment, Failure> {
    let cluster = harness.new_folder("pubsub")?;
    let (remote_text, local_text) = (remote.to_string(), local.to_string());
    let second = harness.role("node-subscriber", &[&cluster, "n2", &remote_text])?;
    let third = harness.role("node-subscriber", &[&cluster, "n3", &remote_text, &second.ready])?;
    let publisher =
        harness.role("node-publisher", &[&cluster, &local_text, &second.ready, &third.ready])?;
    Ok(Deployment::default()
        .receiver(second, remote)
        .receiver(third, remote)
        .driver(publisher, local.max(1)))
}

const TOPIC: &str = "bench/feed";
/// The maximum number of messages that a subscriber receives in one batch.
const TAKE_MAX: usize = 1_024;

/// A node with subscribers only.
fn subscriber(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let node = runtime.block_on(nodes::start(
        arguments.text(0)?,
        arguments.text(1)?,
        arguments.rest(3),
    ))?;
    let mut receivers = Subscribers::subscribe(&runtime, &node, arguments.number(2)?)?;
    worker.ready(&node.cluster_addr().to_string());
    while let Some(messages) = worker.next_round() {
        receivers.expect(messages)?;
        worker.armed();
        worker.done(runtime.block_on(receivers.received()));
    }
    Ok(())
}

/// The node that publishes; it may have subscribers too.
fn publisher(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let seeds = arguments.rest(2);
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "n1", seeds))?;
    let mut receivers = Subscribers::subscribe(&runtime, &node, arguments.number(1)?)?;
    runtime.block_on(wait_for_interest(&node, seeds.len()))?;
    let topic = node.pubsub().topic(TOPIC).map_err(Failure::role("naming the topic"))?;
    worker.ready("");
    while let Some(messages) = worker.next_round() {
        receivers.expect(messages)?;
        let topic = topic.clone();
        let round = async move {
            let payload = Bytes::from_static(&[b'x'; PAYLOAD]);
            for _ in 0..messages {
                topic.publish_within(payload.clone(), Duration::from_secs(30)).await?;
            }
            Ok::<_, purlin_pubsub::PublishError>(messages)
        };
        let published = run_round(&runtime, round)?;
        let received = runtime.block_on(receivers.received());
        worker.done(if receivers.listeners.is_empty() { published } else { received });
    }
    Ok(())
}

/// Waits until `nodes` other nodes have announced interest in the topic.
async fn wait_for_interest(node: &Node, nodes: usize) -> Result<(), Failure> {
    for _ in 0..1_000 {
        let interested =
            node.pubsub().interested(TOPIC).map_err(Failure::role("listing subscribed nodes"))?;
        if interested.len() == nodes {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Err(Failure::Role(format!("{nodes} nodes did not subscribe within 10 s")))
}

/// The subscribers of one node, a task each.
struct Subscribers {
    /// One channel per subscriber, which carries the number of messages to expect.
    listeners: Vec<mpsc::UnboundedSender<u64>>,
    counts: mpsc::UnboundedReceiver<u64>,
}

impl Subscribers {
    fn subscribe(runtime: &Runtime, node: &Node, subscribers: u64) -> Result<Self, Failure> {
        let (sender, counts) = mpsc::unbounded_channel();
        let mut listeners = Vec::new();
        for _ in 0..subscribers {
            // Backpressure loses no message: the publisher waits for the slowest subscriber, as in
            // the baselines.
            let options = SubscribeOptions::new(Overflow::push_back());
            let subscription = node
                .pubsub()
                .subscribe_with(TOPIC, options)
                .map_err(Failure::role("subscribing"))?;
            let (listener, rounds) = mpsc::unbounded_channel();
            listeners.push(listener);
            runtime.spawn(listen(subscription, rounds, sender.clone()));
        }
        Ok(Self { listeners, counts })
    }

    /// Notifies all subscribers that a round of `messages` messages begins.
    fn expect(&self, messages: u64) -> Result<(), Failure> {
        let sent = self.listeners.iter().try_for_each(|listener| listener.send(messages));
        sent.map_err(Failure::role("notifying a subscriber"))
    }

    /// Waits until all subscribers finish the round. Returns the total number of deliveries.
    async fn received(&mut self) -> u64 {
        let mut count = 0;
        for _ in &self.listeners {
            count += self.counts.recv().await.unwrap_or(0);
        }
        count
    }
}

/// Runs one subscriber and reports its message count after each round.
async fn listen(
    mut subscription: Subscription,
    mut rounds: mpsc::UnboundedReceiver<u64>,
    sender: mpsc::UnboundedSender<u64>,
) {
    let mut taken: Vec<Delivery> = Vec::new();
    while let Some(expected) = rounds.recv().await {
        let mut count = 0;
        while count < expected && subscription.recv_many(&mut taken, TAKE_MAX).await > 0 {
            count +=
                taken.iter().filter(|delivery| delivery.payload().len() == PAYLOAD).count() as u64;
            taken.clear();
        }
        if sender.send(count).is_err() {
            return;
        }
    }
}
