//! A broker in memory with one partition, and its source.

use std::{convert::Infallible, fmt, sync::Arc};

use purlin_core::watch;
use serde::Serialize;
use tokio::{sync::Mutex, time::sleep};

use super::Faults;
use crate::{
    Acks, BoxFuture, CHUNK_MESSAGES, Delivery, Description, Failure, Feed, Message, Numbering,
    PROGRESS_EVERY, Partition, Progress, Ranges, Source,
};

/// A source whose messages a test pushes. Clones share them. The default is a [`Numbering::Log`].
///
/// As a broker does, it keeps its messages, and delivers those without an acknowledgement again to the next
/// session. One session reads at a time.
#[derive(Clone)]
pub struct TestSource(Arc<Broker>);

struct Broker {
    numbering: Numbering,
    state: watch::Sender<State>,
    reader: Mutex<()>,
    faults: Faults,
}

#[derive(Default)]
struct State {
    messages: Vec<Message>,
    acknowledged: Ranges,
    /// The messages before this position are deleted.
    oldest: u64,
    disconnects: u64,
}

/// A message in a [`TestSource`].
#[derive(Debug, Clone)]
pub struct Pushed {
    source: TestSource,
    position: u64,
    pub(super) id: String,
}

impl TestSource {
    /// The name of its partition.
    pub const PARTITION: &str = "test";

    /// Creates an empty source.
    #[must_use]
    pub fn new(numbering: Numbering) -> Self {
        let (state, reader) = (watch::Sender::new(State::default()), Mutex::new(()));
        Self(Arc::new(Broker { numbering, state, reader, faults: Faults::default() }))
    }

    /// Appends `message`. If it has no id, it gets `test-POSITION`. Positions start at 0.
    #[expect(clippy::must_use_candidate, reason = "most tests need no single message")]
    pub fn push(&self, message: Message) -> Pushed {
        let (mut position, mut id) = (0, String::new());
        self.0.state.send_modify(|state| {
            position = state.end();
            id = message.id().map_or_else(|| format!("test-{position}"), str::to_owned);
            state.messages.push(message.with_id(id.clone()));
        });
        Pushed { source: self.clone(), position, id }
    }

    /// Appends a message whose payload is `value` as JSON.
    ///
    /// # Panics
    /// If `value` cannot be encoded.
    pub fn push_json(&self, value: &impl Serialize) -> Pushed {
        self.push(Message::new(serde_json::to_vec(value).expect("the value must be JSON")))
    }

    /// Returns the number of messages that are neither acknowledged nor deleted.
    #[must_use]
    pub fn unacknowledged(&self) -> u64 {
        let state = self.0.state.borrow();
        let open = state.acknowledged.missing(state.oldest..state.end());
        open.iter().map(|range| range.end - range.start).sum()
    }

    /// Returns the faults of its attempts to connect.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.0.faults
    }

    /// Fails the session that reads.
    pub fn disconnect(&self) {
        self.0.state.send_modify(|state| state.disconnects += 1);
    }

    /// Deletes all messages so far, as a broker's retention does.
    pub fn delete_all(&self) {
        self.0.state.send_modify(|state| state.oldest = state.end());
    }
}

impl Default for TestSource {
    fn default() -> Self {
        Self::new(Numbering::Log)
    }
}

impl Pushed {
    /// Returns its position.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Whether the source has its acknowledgement. In a log, that follows those of all earlier messages.
    #[must_use]
    pub fn is_acknowledged(&self) -> bool {
        self.source.0.state.borrow().acknowledged.contains(self.position)
    }
}

impl Source for TestSource {
    fn describe(&self) -> Description {
        Description::new("test", "memory", "the test sees the acknowledgement")
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let broker = &*self.0;
            let connect = async {
                broker.faults.apply(|| feed.connected()).await?;
                Ok::<_, Failure>(broker.reader.lock().await)
            };
            let _reader = tokio::select! {
                biased;
                () = acks.closed() => return Ok(()),
                reader = connect => reader?,
            };
            let (mut state, disconnects) = (broker.state.subscribe(), broker.disconnects());
            let partition = feed.assign(Self::PARTITION, broker.numbering).await?;
            let disconnected = async {
                drop(state.wait_for(|state| state.disconnects > disconnects).await);
            };
            tokio::select! {
                biased;
                () = disconnected => Err(Failure::unavailable("the test has cut the connection")),
                () = broker.acknowledge(&mut acks) => Ok(()),
                never = broker.deliver(&partition) => match never {},
                never = report_progress(&partition) => match never {},
            }
        })
    }
}

async fn report_progress(partition: &Partition) -> Infallible {
    loop {
        sleep(PROGRESS_EVERY).await;
        partition.progress(Progress::new());
    }
}

impl Broker {
    fn disconnects(&self) -> u64 {
        self.state.borrow().disconnects
    }

    async fn acknowledge(&self, acks: &mut Acks) {
        while let Some(ack) = acks.next().await {
            self.state.send_modify(|state| {
                if self.numbering == Numbering::Log {
                    state.acknowledged.insert(0..ack.next);
                }
                ack.receipts.iter().for_each(|at| state.acknowledged.insert(*at..at + 1));
            });
        }
    }

    async fn deliver(&self, partition: &Partition) -> Infallible {
        let (mut next, mut changes) = (0, self.state.subscribe());
        if let Some(resume) = partition.resume().filter(|_| partition.is_rewound()) {
            self.state.send_modify(|state| {
                state.acknowledged = Ranges::default();
                state.acknowledged.insert(0..resume);
            });
        }
        partition.progress(Progress::new().floor(0));
        loop {
            drop(changes.wait_for(|state| state.end() > next).await);
            let mut chunk = Vec::new();
            self.state.send_if_modified(|state| {
                for lost in state.acknowledged.missing(next..state.oldest) {
                    state.acknowledged.insert(lost.clone());
                    partition.lost(lost, "the test has deleted them");
                }
                let from = next.max(state.oldest);
                next = state.end().min(from + CHUNK_MESSAGES as u64);
                let open = state.acknowledged.missing(from..next).into_iter().flatten();
                chunk.extend(open.filter_map(|position| state.delivery(position)));
                false
            });
            partition.deliver(chunk).await;
        }
    }
}

impl State {
    fn end(&self) -> u64 {
        self.messages.len() as u64
    }

    fn delivery(&self, position: u64) -> Option<Delivery> {
        let message = self.messages.get(usize::try_from(position).ok()?)?.clone();
        Some(Delivery::new(message, position))
    }
}

impl fmt::Debug for TestSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "test source with {} unacknowledged messages", self.unacknowledged())
    }
}
