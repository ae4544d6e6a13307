//! Reads both sides of a bridge.

use std::{
    collections::VecDeque, convert::Infallible, ops::Range, pin::pin, sync::Arc, time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, Stream, StreamExt as _,
    future::join_all,
    stream::{select_all, unfold},
};
use parking_lot::Mutex;
use purlin_pipeline_engine::{
    Acks, BoxFuture, CHUNK_MESSAGES, Delivery, Description, Failure, Feed, Hole, Message,
    Numbering, PROGRESS_EVERY, Partition, Placement, Progress, Source,
};
use purlin_pubsub::{PubSub, Publication, SubscribeOptions};
use tokio::time::{sleep, timeout};

use super::{Bridge, Channels, Patterns};

/// The names of the two partitions.
pub(super) const INCOMING: &str = "incoming";
pub(super) const OUTGOING: &str = "outgoing";
/// Marks the messages that a bridge has published.
const HEADER: &str = "bridge";

/// What waits in each direction while the pipeline is full. Further messages are lost.
const BUFFER: usize = 10_000;
const BUFFER_BYTES: usize = 32 << 20;
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

const INTERRUPTED: &str =
    "the bridge was disconnected: an unknown number of messages may be missing";
const OVERFLOWED: &str = "the bridge was too slow or paused, and has dropped these messages";
const UNFIT: &str = "the other side cannot take the names or the sizes of these messages";

/// What the source and the two routes of a bridge share.
pub(super) struct Ends {
    bridge: Bridge,
    name: String,
    pubsub: PubSub,
    current: Mutex<Option<Arc<Session>>>,
}

struct Session {
    channels: Arc<dyn Channels>,
    incoming: Partition,
    outgoing: Partition,
}

/// A message with its topic as the key, and the number that were missed before it.
type Item = (Option<Message>, u64);

impl Ends {
    pub(super) fn new(bridge: Bridge, name: &str, pubsub: &PubSub) -> Self {
        Self { bridge, name: name.to_owned(), pubsub: pubsub.clone(), current: Mutex::default() }
    }

    pub(super) fn publish_inside(&self, batch: &[Message]) {
        let refused = batch.iter().filter(|message| {
            let publication =
                Publication::new(message.payload().clone()).header(HEADER, &self.name);
            self.pubsub.publish(topic_of(message), publication).is_err()
        });
        let refused = refused.count() as u64;
        if let Some(session) = self.current.lock().clone() {
            self.gap(&session.incoming, 0..refused, UNFIT);
        }
    }

    pub(super) async fn publish_outside(&self, batch: &[Message]) -> Result<(), Failure> {
        let session = self.current.lock().clone().ok_or_else(disconnected)?;
        let all = Vec::from_iter(batch.iter().map(|it| (topic_of(it), it.payload())));
        let published = timeout(ANSWER_WITHIN, session.channels.publish(&all)).await;
        match published.unwrap_or_else(|late| Err(Failure::unavailable(late))) {
            Ok(unfit) => self.gap(&session.outgoing, 0..unfit, UNFIT),
            Err(failure) => {
                // Repeating the batch could double messages. Ending the session drops it, and shows a gap.
                self.current.lock().take_if(|it| Arc::ptr_eq(it, &session));
                return Err(failure);
            }
        }
        Ok(())
    }

    fn gap(&self, partition: &Partition, positions: Range<u64>, cause: &str) {
        if !positions.is_empty() {
            partition.lost(positions, cause);
            let notice = serde_json::json!({"direction": partition.name(), "cause": cause});
            let notice = Publication::new(notice.to_string()).header(HEADER, &self.name);
            drop(self.pubsub.publish(&format!("bridges/{}/gap", self.name), notice));
        }
    }

    async fn session(&self, feed: &Feed) -> Result<Infallible, Failure> {
        let patterns = self.bridge.patterns().map_err(Failure::unavailable)?;
        let (channels, received) = self.bridge.connect(&self.name, patterns.clone()).await?;
        let published = self.subscribe(patterns).await?;
        let has_run = !feed.ledgers().await?.is_empty();
        let incoming = feed.assign(INCOMING, Numbering::Unnumbered).await?;
        let outgoing = feed.assign(OUTGOING, Numbering::Unnumbered).await?;
        let session = Arc::new(Session { channels, incoming, outgoing });
        *self.current.lock() = Some(Arc::clone(&session));
        let _current = Current(self);
        if has_run {
            self.gap(&session.incoming, Hole::UNCOUNTED, INTERRUPTED);
            self.gap(&session.outgoing, Hole::UNCOUNTED, INTERRUPTED);
        }
        let received = received.map(|(topic, payload)| (Some(keyed(topic, payload)), 0));
        tokio::select! {
            biased;
            Err(failure) = self.probe(&session) => Err(failure),
            () = self.forward(received, &session.incoming) => Err(disconnected()),
            () = self.forward(published, &session.outgoing) => Err(disconnected()),
        }
    }

    async fn subscribe(&self, patterns: Patterns) -> Result<impl Stream<Item = Item>, Failure> {
        let options = SubscribeOptions::default().metadata(format!("bridge {}", self.name));
        let each =
            patterns.0.iter().map(|it| self.pubsub.subscribe_with(it.as_str(), options.clone()));
        let subscriptions = each.collect::<Result<Vec<_>, _>>().map_err(Failure::unavailable)?;
        join_all(Vec::from_iter(subscriptions.iter().map(|it| it.propagated(ANSWER_WITHIN)))).await;
        let streams = subscriptions.into_iter().enumerate().map(|(index, subscription)| {
            let next = unfold(subscription, |mut it| async { Some((it.recv().await?, it)) });
            Box::pin(next.map(move |delivery| (index, delivery)))
        });
        Ok(select_all(streams).map(move |(index, delivery)| {
            let topic = delivery.topic().as_str();
            let crosses =
                patterns.first(topic) == Some(index) && delivery.headers().get(HEADER).is_none();
            (
                crosses.then(|| keyed(topic.to_owned(), delivery.payload().clone())),
                delivery.missed(),
            )
        }))
    }

    async fn probe(&self, session: &Session) -> Result<Infallible, Failure> {
        while self.current.lock().is_some() {
            let answer = timeout(ANSWER_WITHIN, session.channels.probe()).await;
            answer.map_err(|_late| Failure::unavailable("the broker does not answer"))??;
            session.incoming.progress(Progress::new());
            session.outgoing.progress(Progress::new());
            sleep(PROGRESS_EVERY).await;
        }
        Err(disconnected())
    }

    /// Delivers `items` until they end. It keeps reading while the pipeline is full, because a broker's
    /// client would otherwise buffer without a bound.
    async fn forward(&self, items: impl Stream<Item = Item>, partition: &Partition) {
        let (mut items, mut buffer) = (pin!(items), VecDeque::<Message>::new());
        let (mut bytes, mut position, mut lost) = (0, 0, 0);
        let mut delivering: Option<BoxFuture<'_, ()>> = None;
        loop {
            tokio::select! {
                biased;
                () = async { delivering.as_mut().expect("it is checked").await }, if delivering.is_some() => {
                    delivering = None;
                }
                item = items.next() => {
                    let Some(item) = item else { return };
                    let more = std::iter::from_fn(|| items.next().now_or_never().flatten());
                    for (message, missed) in [item].into_iter().chain(more.take(CHUNK_MESSAGES)) {
                        let has_space = buffer.len() < BUFFER && bytes < BUFFER_BYTES;
                        lost += missed + u64::from(message.is_some() && !has_space);
                        bytes += message.as_ref().filter(|_| has_space).map_or(0, Message::size);
                        buffer.extend(message.filter(|_| has_space));
                    }
                }
            }
            if delivering.is_none() {
                self.gap(partition, 0..std::mem::take(&mut lost), OVERFLOWED);
                let chunk =
                    Vec::from_iter(buffer.drain(..buffer.len().min(CHUNK_MESSAGES)).map(|it| {
                        (bytes, position) = (bytes - it.size(), position + 1);
                        Delivery::new(it, position)
                    }));
                delivering = (!chunk.is_empty()).then(|| partition.deliver(chunk).boxed());
            }
        }
    }
}

/// Closes the connection when its session is dropped.
struct Current<'a>(&'a Ends);

impl Drop for Current<'_> {
    fn drop(&mut self) {
        self.0.current.lock().take();
    }
}

impl Source for Ends {
    fn describe(&self) -> Description {
        let kind = format!("{} bridge", self.bridge.broker.name());
        let acknowledgement = "at most once: neither side stores a message";
        Description::new(&kind, self.bridge.topics.join(", "), acknowledgement)
    }

    fn placement(&self) -> Placement {
        Placement::Leased(vec!["bridge".to_owned()])
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = acks.closed() => Ok(()),
                Err(failure) = Box::pin(self.session(&feed)) => Err(failure),
            }
        })
    }
}

fn keyed(topic: String, payload: Bytes) -> Message {
    Message::new(payload).with_key(topic)
}

fn topic_of(message: &Message) -> &str {
    message.key().and_then(|key| str::from_utf8(key).ok()).unwrap_or_default()
}

fn disconnected() -> Failure {
    Failure::unavailable("the connection to the broker has ended")
}
