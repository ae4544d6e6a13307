//! Reads a stream through a durable pull consumer.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use async_nats::{StatusCode, Subject, Subscriber};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use purlin_core::text::parse_duration;
use purlin_pipeline_engine::{
    Acks, BoxFuture, CHUNK_MESSAGES, Delivery, Description, Failure, Feed, PROGRESS_EVERY,
    Placement, Source,
};
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::json;
use tokio::{
    task::coop::unconstrained,
    time::{Instant, Interval, MissedTickBehavior, interval},
};

use super::{
    Link, SCHEMES,
    api::{Consumer, StreamInfo},
    check_subject,
    history::StreamHistory,
    link::unavailable,
    message::{self, Metadata},
    positions::Positions,
};
use crate::{
    Connection,
    backlog::{Backlog, audited},
};

/// The next pull request is sent when half of one has arrived, if the backlog is smaller than one request.
const PULL_MESSAGES: usize = 8 * CHUNK_MESSAGES;
const PULL_BYTES: usize = 8 << 20;
const PULL_EXPIRES: Duration = Duration::from_secs(3);
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// The time without a message or a heartbeat after which a pull request counts as lost.
const STUCK_AFTER: Duration = Duration::from_secs(5);
const ACK_WAITS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(24 * 3_600);
const NOT_IN_NAMES: &[char] = &['.', '*', '>', '/', '\\'];

/// Reads a stream of NATS JetStream. The server divides its messages among the nodes.
///
/// ```
/// use purlin_connectors::{Connection, NatsSource};
///
/// let orders = NatsSource::new("ORDERS", Connection::url_file("nats.url")).consumer("billing");
/// ```
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct NatsSource {
    #[serde(rename = "nats")]
    stream: String,
    #[serde(flatten)]
    connection: Connection,
    credentials_file: Option<PathBuf>,
    consumer: Option<String>,
    subject: Option<String>,
    #[serde(default, deserialize_with = "duration")]
    ack_wait: Option<Duration>,
}

impl NatsSource {
    /// Reads `stream`, which must exist.
    pub fn new(stream: impl Into<String>, connection: Connection) -> Self {
        let (stream, credentials_file) = (stream.into(), None);
        Self { stream, connection, credentials_file, consumer: None, subject: None, ack_wait: None }
    }

    /// Authenticates with a user's `.creds` file, or a file with the seed of an NKey.
    pub fn credentials_file(self, path: impl Into<PathBuf>) -> Self {
        Self { credentials_file: Some(path.into()), ..self }
    }

    /// Names the durable consumer, which is created if necessary. The default is the pipeline's name.
    pub fn consumer(self, name: impl Into<String>) -> Self {
        Self { consumer: Some(name.into()), ..self }
    }

    /// Reads only the subjects that match `filter`. One node then reads the stream at a time.
    pub fn subject(self, filter: impl Into<String>) -> Self {
        Self { subject: Some(filter.into()), ..self }
    }

    /// Sets the time after which the server delivers a failed node's messages again. The server's default
    /// is 30 s. A running node extends it for as long as it holds a message.
    pub fn ack_wait(self, time: Duration) -> Self {
        Self { ack_wait: Some(time), ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The option that is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        let credentials_file = self.credentials_file.map(|path| dir.join(path));
        Ok(Self { connection: self.connection.checked(dir, SCHEMES)?, credentials_file, ..self })
    }

    fn check(&self) -> Result<(), String> {
        if self.ack_wait.is_some_and(|time| !ACK_WAITS.contains(&time)) {
            return Err("ack_wait must be between 100ms and 24h".to_owned());
        }
        check_subject("the name of the stream", &self.stream, NOT_IN_NAMES)?;
        self.consumer.iter().try_for_each(|name| check_subject("consumer", name, NOT_IN_NAMES))?;
        self.subject.iter().try_for_each(|filter| check_subject("subject", filter, &[]))
    }

    async fn session(&self, feed: Feed, acks: Acks) -> Result<(), Failure> {
        self.check()?;
        let name = format!("{} on {}", feed.pipeline(), feed.node());
        let file = self.credentials_file.as_deref();
        let link = Link::connect(&self.connection, file, &name, false).await?;
        let name = self.consumer.clone().unwrap_or_else(|| feed.pipeline().replace('.', "_"));
        let consumer = Consumer { client: &link.client, stream: &self.stream, name };
        link.run(async { Session::open(self, &feed, consumer).await?.run(acks).await }).await
    }
}

impl Source for NatsSource {
    fn describe(&self) -> Description {
        let filter = self.subject.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
        let meaning = "the consumer does not deliver the message again";
        Description::new("nats", format!("{}{filter}", self.stream), meaning)
    }

    fn placement(&self) -> Placement {
        match self.subject {
            Some(_) => Placement::Leased(vec!["consumer".to_owned()]),
            None => Placement::AnyNode,
        }
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.session(feed, acks))
    }
}

struct Session<'a> {
    consumer: Consumer<'a>,
    ack_wait: Duration,
    inbox: (String, Subscriber),
    pull_messages: usize,
    /// The messages that the open pull requests may still bring, and when the server last answered.
    requested: usize,
    answered_at: Instant,
    backlog: Backlog,
    /// By position: the subject for acknowledging, and when the server's timer last started.
    held: BTreeMap<u64, (Subject, Instant)>,
    positions: Positions,
    history: StreamHistory,
    feed: Feed,
}

impl<'a> Session<'a> {
    async fn open(
        source: &NatsSource,
        feed: &Feed,
        consumer: Consumer<'a>,
    ) -> Result<Self, Failure> {
        let filter = source.subject.as_deref();
        let info = consumer.ensure(filter, source.ack_wait).await?;
        // The stream is read after the ledgers, to which other nodes may add newer positions.
        let (ledgers, stream) = (feed.ledgers().await?, consumer.stream_info().await?);
        let history = StreamHistory::find(&source.stream, &info, &ledgers, &stream);
        let partition = history.assign(feed).await?;
        let audited = audited(feed, &partition).await?;
        let mut positions =
            Positions::new(partition.clone(), filter.is_some(), audited, &stream, &info);
        positions.report(&stream, &info, None);
        let inbox = consumer.client.new_inbox();
        let subscriber = consumer.client.subscribe(inbox.clone()).await.map_err(unavailable)?;
        Ok(Self {
            consumer,
            ack_wait: info.ack_wait().max(*ACK_WAITS.start()),
            inbox: (inbox, subscriber),
            pull_messages: feed.in_flight_max().min(PULL_MESSAGES),
            requested: 0,
            answered_at: Instant::now(),
            backlog: Backlog::new(partition, feed),
            held: BTreeMap::new(),
            positions,
            history,
            feed: feed.clone(),
        })
    }

    async fn run(mut self, mut acks: Acks) -> Result<(), Failure> {
        let (mut reports, mut extensions) = (every(PROGRESS_EVERY), every(self.ack_wait / 4));
        loop {
            if self.requested <= self.pull_messages / 2
                && self.backlog.is_below(self.pull_messages, PULL_BYTES)
            {
                self.pull().await?;
            }
            let stuck_at = (self.requested > 0).then(|| self.answered_at + STUCK_AFTER);
            tokio::select! {
                biased;
                _ = extensions.tick() => self.extend().await?,
                _ = reports.tick() => self.report().await?,
                ack = acks.next() => match ack {
                    Some(ack) => self.acknowledge(&ack.receipts).await?,
                    None => return self.close().await,
                },
                () = self.backlog.deliver() => {}
                first = self.inbox.1.next() => {
                    self.receive(first.ok_or_else(|| unavailable("disconnected"))?).await?;
                }
                Some(()) = async { tokio::time::sleep_until(stuck_at?).map(Some).await } => {
                    return Err(unavailable(format!("no heartbeat within {STUCK_AFTER:?}")));
                }
            }
        }
    }

    async fn pull(&mut self) -> Result<(), Failure> {
        let client = self.consumer.client;
        let request = json!({
            "batch": self.pull_messages,
            "max_bytes": PULL_BYTES.max(2 * client.max_payload()),
            "expires": PULL_EXPIRES.as_nanos(),
            "idle_heartbeat": HEARTBEAT_EVERY.as_nanos(),
        });
        (self.requested, self.answered_at) = (self.requested + self.pull_messages, Instant::now());
        let subject = format!("$JS.API.{}", self.consumer.subject("MSG.NEXT"));
        let sent =
            client.publish_with_reply(subject, self.inbox.0.clone(), request.to_string().into());
        sent.await.map_err(unavailable)
    }

    /// Takes `first` and the messages that have arrived with it.
    async fn receive(&mut self, first: async_nats::Message) -> Result<(), Failure> {
        let (now, mut stream, mut newest) = (Instant::now(), None, None);
        let (mut first, mut subject) = (Some(first), Bytes::new());
        self.answered_at = now;
        for _ in 0..CHUNK_MESSAGES {
            // The task's budget would end each chunk after 128 messages.
            let arrived = || unconstrained(self.inbox.1.next()).now_or_never().flatten();
            let Some(mut received) = first.take().or_else(arrived) else { break };
            let reply = received.reply.take();
            let Some((metadata, reply)) = reply.and_then(|it| Some((Metadata::parse(&it)?, it)))
            else {
                self.status(&received)?;
                continue;
            };
            self.requested = self.requested.saturating_sub(1);
            if self.history.is_reused(metadata) {
                self.history.begin_next(&self.feed).await?;
                return Err(unavailable("the stream has gone back, and uses its positions again"));
            }
            newest = if metadata.is_repeat { newest } else { Some(metadata) };
            if self.positions.is_reset(metadata) {
                return Err(unavailable("the consumer was created anew or reset"));
            }
            if self.positions.is_in_doubt(metadata) {
                if stream.is_none() {
                    stream = Some(self.stream_info().await?);
                }
                stream.iter().for_each(|stream| self.positions.removed(stream));
            }
            let span = self.positions.arrived(metadata);
            // The pipeline still has a message that the server repeats after a late extension.
            if self.held.insert(metadata.position, (reply, now)).is_none() {
                let message = message::decode(received, &mut subject);
                let size = message.size();
                let delivery = Delivery::new(message, metadata.position).covering(span);
                self.backlog.push(delivery.repeated(metadata.is_repeat), size);
            }
        }
        if let Some(Metadata { position, time, .. }) = newest {
            self.backlog.partition.mark(self.history.mark(position, time));
        }
        Ok(())
    }

    fn status(&mut self, received: &async_nats::Message) -> Result<(), Failure> {
        let text = received.description.as_deref().unwrap_or("the consumer does not answer");
        let undelivered = match received.status {
            Some(StatusCode::IDLE_HEARTBEAT) => 0,
            Some(StatusCode::TIMEOUT) => self.undelivered(received),
            _ if text == "Message Size Exceeds MaxBytes" => self.undelivered(received),
            _ if text == "Batch Completed" => 0,
            _ => return Err(unavailable(format!("consumer {}: {text}", self.consumer.name))),
        };
        self.requested = self.requested.saturating_sub(undelivered);
        Ok(())
    }

    /// Returns what the pull request that `status` ends has not brought. Early servers of 2.9 do not say.
    fn undelivered(&self, status: &async_nats::Message) -> usize {
        let header = status.headers.as_ref().and_then(|all| all.get("Nats-Pending-Messages"));
        header.and_then(|it| it.as_str().parse().ok()).unwrap_or(self.pull_messages)
    }

    async fn acknowledge(&mut self, positions: &[u64]) -> Result<(), Failure> {
        for (reply, _) in positions.iter().filter_map(|position| self.held.remove(position)) {
            self.consumer.client.publish(reply, Bytes::new()).await.map_err(unavailable)?;
        }
        Ok(())
    }

    /// Restarts the server's timer for the messages that have waited long.
    async fn extend(&mut self) -> Result<(), Failure> {
        let (now, client) = (Instant::now(), self.consumer.client);
        for (reply, since) in self.held.values_mut().filter(|it| it.1 + self.ack_wait / 4 <= now) {
            client.publish(reply.clone(), "+WPI".into()).await.map_err(unavailable)?;
            *since = now;
        }
        Ok(())
    }

    async fn report(&mut self) -> Result<(), Failure> {
        // In this order, the stream explains each removal that has moved the consumer.
        let consumer = self.consumer.info().await?;
        let stream = self.stream_info().await?;
        self.positions.report(&stream, &consumer, self.held.keys().next().copied());
        Ok(())
    }

    async fn stream_info(&mut self) -> Result<StreamInfo, Failure> {
        let stream = self.consumer.stream_info().await?;
        if stream.created != self.history.created {
            return Err(unavailable(format!(
                "stream {} may have been created anew",
                self.consumer.stream
            )));
        }
        Ok(stream)
    }

    /// Returns the messages that are not acknowledged, so that they do not wait for `ack_wait`.
    async fn close(mut self) -> Result<(), Failure> {
        self.inbox.1.unsubscribe().await.map_err(unavailable)?;
        let unread: Vec<_> = self.inbox.1.filter_map(async |it| it.reply).collect().await;
        // This request makes the server drop our open pull requests. Otherwise NATS 2.9 tries to
        // deliver a returned message to one, and then moves the consumer back by one position.
        self.consumer.info().await?;
        for reply in self.held.into_values().map(|(reply, _)| reply).chain(unread) {
            self.consumer.client.publish(reply, "-NAK".into()).await.map_err(unavailable)?;
        }
        // The answer shows that the server has read everything before the request.
        self.consumer.info().await.map(drop)
    }
}

fn every(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.reset();
    ticks
}

fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(input)?;
    let invalid = || D::Error::custom(format!("{text:?} is not a duration such as \"30s\""));
    parse_duration(&text).ok_or_else(invalid).map(Some)
}
