//! Consumes a queue.
//!
//! A session has one channel, and its receipts are that channel's delivery tags. It ends with the channel,
//! so no tag is ever sent on another one.

use std::{collections::BTreeMap, path::Path};

use futures_util::{FutureExt as _, StreamExt as _, future::try_join_all};
use lapin::{
    Channel, Consumer, Queue,
    options::{BasicAckOptions, QueueDeclareOptions},
    protocol::constants::REPLY_SUCCESS,
};
use purlin_pipeline_engine::{
    Acks, BoxFuture, CHUNK_MESSAGES, Delivery, Description, Failure, Feed, Numbering,
    PROGRESS_EVERY, Placement, Progress, Source,
};
use serde::Deserialize;
use tokio::time::{MissedTickBehavior, interval};

use super::{
    RabbitMqQueue, SCHEMES, answer, check_name, connect, message, sequence::Sequence, unavailable,
};
use crate::{
    Connection,
    backlog::{Backlog, audited},
};

const GONE: &str = "the queue did not deliver these numbers: they were purged, expired, dropped at \
                    a limit, taken by another consumer, or never published";

/// Reads a RabbitMQ queue. The broker divides its messages among the nodes.
///
/// ```
/// use purlin_connectors::{Connection, RabbitMqQueue, RabbitMqSource};
///
/// let connection = Connection::url_file("rabbitmq.url");
/// let orders = RabbitMqSource::new("orders", connection).declare(RabbitMqQueue::Quorum);
/// ```
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct RabbitMqSource {
    #[serde(rename = "rabbitmq")]
    queue: String,
    #[serde(flatten)]
    connection: Connection,
    declare: Option<RabbitMqQueue>,
    sequence_header: Option<String>,
}

impl RabbitMqSource {
    /// Reads `queue`.
    pub fn new(queue: impl Into<String>, connection: Connection) -> Self {
        Self { queue: queue.into(), connection, declare: None, sequence_header: None }
    }

    /// Creates the queue if it does not exist.
    pub fn declare(self, kind: RabbitMqQueue) -> Self {
        Self { declare: Some(kind), ..self }
    }

    /// Takes each message's position from the header `name`, so that the audit names missing messages. The
    /// producer must count up by one and never start again. One node then reads the queue at a time.
    pub fn sequence_header(self, name: impl Into<String>) -> Self {
        Self { sequence_header: Some(name.into()), ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The option that is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        Ok(Self { connection: self.connection.checked(dir, SCHEMES)?, ..self })
    }

    fn check(&self) -> Result<(), String> {
        check_name("the name of the queue", &self.queue)?;
        self.sequence_header.iter().try_for_each(|name| check_name("sequence_header", name))
    }

    async fn session(&self, feed: Feed, mut acks: Acks) -> Result<(), Failure> {
        self.check()?;
        let name = format!("{} on {}", feed.pipeline(), feed.node());
        let connection = connect(&self.connection, &name).await?;
        let channel = answer(connection.create_channel()).await?;
        let (mut session, mut consumer) = Session::open(self, feed, channel).await?;
        let mut ticks = interval(PROGRESS_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        loop {
            let Session { backlog, unnumbered, .. } = &mut session;
            tokio::select! {
                ack = acks.next() => match ack {
                    Some(ack) => session.acknowledge(&ack.receipts).await?,
                    None => break,
                },
                first = consumer.next() => session.receive(first, &mut consumer).await?,
                () = backlog.deliver() => {}
                Some(()) = async { unnumbered.as_mut()?.deliver().map(Some).await } => {}
                _ = ticks.tick() => session.report(&self.inspect(&session.channel).await?),
            }
        }
        // The broker answers after the acknowledgements, and returns the other messages to the queue.
        answer(session.channel.close(REPLY_SUCCESS, "OK".into())).await?;
        answer(connection.close(REPLY_SUCCESS, "OK".into())).await
    }

    async fn inspect(&self, channel: &Channel) -> Result<Queue, Failure> {
        let (queue, passive) =
            (self.queue.as_str().into(), QueueDeclareOptions::default().passive());
        answer(channel.queue_declare(queue, passive, Default::default())).await
    }
}

impl Source for RabbitMqSource {
    fn describe(&self) -> Description {
        Description::new("rabbitmq", &self.queue, "the broker removes the message from the queue")
    }

    fn placement(&self) -> Placement {
        match self.sequence_header {
            Some(_) => Placement::Leased(vec!["queue".to_owned()]),
            None => Placement::AnyNode,
        }
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.session(feed, acks))
    }
}

type Received = Option<lapin::Result<lapin::message::Delivery>>;

struct Session<'a> {
    source: &'a RabbitMqSource,
    feed: Feed,
    channel: Channel,
    backlog: Backlog,
    /// The messages that lack a valid `sequence_header`.
    unnumbered: Option<Backlog>,
    /// The tags that are not yet acknowledged, each with its message's number.
    held: BTreeMap<u64, Option<u64>>,
    sequence: Sequence,
}

impl<'a> Session<'a> {
    async fn open(
        source: &'a RabbitMqSource,
        feed: Feed,
        channel: Channel,
    ) -> Result<(Self, Consumer), Failure> {
        let (name, is_numbered) = (source.queue.as_str(), source.sequence_header.is_some());
        if let Some(kind) = source.declare {
            answer(kind.declare(&channel, name)).await?;
        }
        let queue = source.inspect(&channel).await?;
        if is_numbered && queue.consumer_count() > 0 {
            let why = format!("queue {name} has another consumer, which sequence_header forbids");
            return Err(Failure::unavailable(why));
        }
        // A ledger has one numbering, and the option may change between two starts.
        let partition = match &source.sequence_header {
            Some(_) => feed.assign(&format!("{name}/numbered"), Numbering::Queue).await?,
            None => feed.assign(name, Numbering::Unnumbered).await?,
        };
        let sequence = Sequence::new(audited(&feed, &partition).await?);
        let prefetch = u16::try_from(feed.in_flight_max()).unwrap_or(u16::MAX);
        answer(channel.basic_qos(prefetch, Default::default())).await?;
        let consume =
            channel.basic_consume(name.into(), "".into(), Default::default(), Default::default());
        let consumer = answer(consume).await?;
        let (backlog, held) = (Backlog::new(partition, &feed), BTreeMap::new());
        let mut session = Self { source, feed, channel, backlog, unnumbered: None, held, sequence };
        session.report(&queue);
        Ok((session, consumer))
    }

    /// Takes `first` and the messages that have arrived with it.
    async fn receive(&mut self, first: Received, consumer: &mut Consumer) -> Result<(), Failure> {
        let others = std::iter::from_fn(|| consumer.next().now_or_never());
        for received in std::iter::once(first).chain(others).take(CHUNK_MESSAGES) {
            let cancelled = || Failure::unavailable("RabbitMQ has cancelled the consumer");
            let received = received.ok_or_else(cancelled)?.map_err(unavailable)?;
            let (tag, is_repeat) = (received.delivery_tag, received.redelivered);
            let (message, header) = (message::decode(received), &self.source.sequence_header);
            let number = header.as_ref().and_then(|name| {
                str::from_utf8(message.header(name)?).ok()?.parse().ok().filter(|it| *it < u64::MAX)
            });
            self.held.insert(tag, number);
            if number.is_some_and(|number| !is_repeat && self.sequence.arrived(number)) {
                let progress = self.progress();
                self.backlog.partition.progress(progress);
            }
            let backlog = match &mut self.unnumbered {
                _ if number.is_some() || header.is_none() => &mut self.backlog,
                Some(backlog) => backlog,
                None => {
                    let partition = self.feed.assign(&self.source.queue, Numbering::Unnumbered);
                    self.unnumbered.insert(Backlog::new(partition.await?, &self.feed))
                }
            };
            let size = message.size();
            let delivery = Delivery::new(message, number.unwrap_or(tag));
            backlog.push(delivery.receipt(tag).repeated(is_repeat), size);
        }
        Ok(())
    }

    /// Acknowledges the tags before the oldest held one with one frame, and the others one by one.
    async fn acknowledge(&mut self, tags: &[u64]) -> Result<(), Failure> {
        for tag in tags {
            self.held.remove(tag);
        }
        let oldest = self.held.keys().next().copied().unwrap_or(u64::MAX);
        let (run, others) = tags.split_at(tags.partition_point(|tag| *tag < oldest));
        let frames = run.last().map(|tag| (*tag, true)).into_iter();
        let frames = frames.chain(others.iter().map(|tag| (*tag, false)));
        let send = |(tag, multiple)| self.channel.basic_ack(tag, BasicAckOptions { multiple });
        answer(try_join_all(Vec::from_iter(frames.map(send)))).await.map(drop)
    }

    fn report(&mut self, queue: &Queue) {
        let progress = self.progress().lag(queue.message_count().into());
        self.backlog.partition.progress(progress);
        self.unnumbered.iter().for_each(|it| it.partition.progress(Progress::new()));
    }

    /// Returns the floor, if one is known, and names the cause of any hole below it.
    fn progress(&mut self) -> Progress {
        let held = self.held.values().flatten().min().copied();
        let Some(passed) = self.sequence.advance(held) else { return Progress::new() };
        self.backlog.partition.lost(passed.clone(), GONE);
        Progress::new().floor(passed.end)
    }
}
