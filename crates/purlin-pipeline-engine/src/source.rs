//! What a connector implements to read messages. It never decides when to acknowledge one.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use purlin_core::{WallTime, sabotage};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc};

use crate::{
    BoxFuture, Failure, Ledger, Message, Notation,
    runner::session::{Notice, Session},
};

/// The number of messages that one [`Partition::deliver`] should not exceed.
pub const CHUNK_MESSAGES: usize = 512;
/// The size at which a source should end a [`Partition::deliver`], in bytes.
pub const CHUNK_BYTES: usize = 1 << 20;
/// How often a source calls [`Partition::progress`]. A partition without any call is reported as silent.
pub const PROGRESS_EVERY: Duration = Duration::from_secs(2);

const PARTITION_NAME_BYTES_MAX: usize = 300;

/// An origin of messages.
pub trait Source: Send + Sync + 'static {
    /// Says where the source reads, and what acknowledging a message does. It must not contain a secret.
    fn describe(&self) -> Description;

    /// Says on which nodes the source runs.
    fn placement(&self) -> Placement {
        Placement::EveryNode
    }

    /// Says how positions are written for people.
    fn notation(&self) -> Notation {
        Notation::Number
    }

    /// Runs one session: connects with freshly read credentials, delivers messages to `feed`, and passes
    /// `acks` on to the broker. When `acks` ends, it returns all other messages to the broker and succeeds.
    /// An idle source keeps running. The future shares the pipeline's task, so it must not block.
    ///
    /// # Errors
    /// The connection failed. The pipeline then forgets the session's messages, and starts another.
    ///
    /// # Cancel safety
    /// The future may be dropped at any time, which must close the connection.
    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>>;
}

impl<S: Source + ?Sized> Source for Arc<S> {
    fn describe(&self) -> Description {
        (**self).describe()
    }

    fn placement(&self) -> Placement {
        (**self).placement()
    }

    fn notation(&self) -> Notation {
        (**self).notation()
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        (**self).run(feed, acks)
    }
}

/// A source or sink, as the audit and the console show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Description {
    /// The connector, such as `kafka`.
    pub kind: String,
    /// The topic, queue, table or path.
    pub target: String,
    /// What an acknowledgement means, such as `all replicas in sync have the record`.
    pub acknowledgement: String,
}

impl Description {
    /// Creates a description.
    pub fn new(kind: &str, target: impl Into<String>, acknowledgement: impl Into<String>) -> Self {
        let (kind, target) = (kind.to_owned(), target.into());
        Self { kind, target, acknowledgement: acknowledgement.into() }
    }
}

/// Which of the nodes that have started a pipeline run its source.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Placement {
    /// Each runs one session, and has partitions or messages of its own.
    EveryNode,
    /// As `EveryNode`, but the broker gives any message to any session, which breaks their order. A pipeline
    /// that sets its [lanes](crate::Pipeline::lane) therefore has one session, on the node with the lease.
    AnyNode,
    /// Each of these parts has one session, on the node that holds its lease. See [`Feed::part`].
    Leased(Vec<String>),
}

/// What the positions of a partition mean.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Numbering {
    /// One reader receives ascending positions, and acknowledges all before [`Ack::next`] at once.
    Log,
    /// Several readers receive positions in any order, and acknowledge each by its receipt.
    Queue,
    /// As `Queue`, but a message has no lasting position. The ledger only counts.
    #[default]
    Unnumbered,
}

/// The pipeline's side of one session. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Feed(pub(crate) Arc<Session>);

impl Feed {
    /// Returns the pipeline's name.
    #[must_use]
    pub fn pipeline(&self) -> &str {
        &self.0.link.pipeline
    }

    /// Returns this node's name.
    #[must_use]
    pub fn node(&self) -> &str {
        &self.0.link.node
    }

    /// Returns the leased part that this session reads.
    #[must_use]
    pub fn part(&self) -> Option<&str> {
        self.0.part.as_deref()
    }

    /// Returns how many messages the pipeline holds at most. Use it as the broker's prefetch limit.
    #[must_use]
    pub fn in_flight_max(&self) -> usize {
        self.0.link.in_flight_max
    }

    /// Reports that the session has connected, although it may have no partition.
    pub fn connected(&self) {
        self.0.notify(Notice::Connected(self.0.id));
    }

    /// Returns the ledgers of all partitions that the pipeline has read, by name.
    ///
    /// # Errors
    /// The ledger is unavailable.
    pub async fn ledgers(&self) -> Result<Vec<(String, Ledger)>, Failure> {
        self.0.link.store.ledgers().await
    }

    /// Begins to read a partition. For a [`Numbering::Log`] this fences the previous reader.
    ///
    /// Where positions can start again, as in a stream that was created anew, `name` must differ too.
    ///
    /// # Errors
    /// The ledger is unavailable, or `name` exceeds 300 bytes.
    pub async fn assign(&self, name: &str, numbering: Numbering) -> Result<Partition, Failure> {
        if name.len() > PARTITION_NAME_BYTES_MAX {
            let limit = PARTITION_NAME_BYTES_MAX;
            return Err(
                format!("the partition name {name:.100} exceeds limit {limit} bytes").into()
            );
        }
        let (link, names) = (&self.0.link, [Arc::from(name)]);
        let claim = |_, ledger: &mut Ledger, now: WallTime| {
            ledger.claim(numbering, link.notation, now);
        };
        let claimed = link.store.update(&names, &claim).await?.pop().unwrap_or_default();
        let ([name], session) = (names, Arc::clone(&self.0));
        let (id, is_revoked) = (link.next_id(), AtomicBool::new(false));
        let offering = Mutex::new(());
        let partition =
            Partition(Arc::new(Assignment { id, name, claimed, session, is_revoked, offering }));
        self.0.notify(Notice::Assigned(partition.clone()));
        Ok(partition)
    }
}

/// A partition that this session reads. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Partition(pub(crate) Arc<Assignment>);

#[derive(Debug)]
pub(crate) struct Assignment {
    pub(crate) id: u64,
    pub(crate) name: Arc<str>,
    /// The ledger when the assignment began.
    pub(crate) claimed: Ledger,
    pub(crate) session: Arc<Session>,
    is_revoked: AtomicBool,
    /// One offer at a time, because each can fill the pipeline.
    offering: Mutex<()>,
}

impl Partition {
    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the position of a log at which the ledger ends. A source without a broker resumes there.
    #[must_use]
    pub fn resume(&self) -> Option<u64> {
        self.0.claimed.next
    }

    /// Whether an operator has set [`Partition::resume`]. A broker's own position must then be moved to it,
    /// before the first delivery.
    #[must_use]
    pub fn is_rewound(&self) -> bool {
        self.0.claimed.is_rewound
    }

    /// Passes messages to the pipeline. Waits while the pipeline is full, paused or halted.
    pub async fn deliver(&self, deliveries: Vec<Delivery>) {
        // The receiver is closed only when the pipeline stops, which also ends the session.
        drop(self.0.session.link.deliveries.send((self.0.id, deliveries)).await);
    }

    /// As [`Partition::deliver`], which can leave messages in a buffer before a pipeline that is full, paused
    /// or halted. This waits until the pipeline asks for more. Use it if a client waits for the result.
    ///
    /// # Cancel safety
    /// If the future is dropped, the pipeline has none of the messages.
    pub async fn offer(&self, deliveries: Vec<Delivery>) {
        let (_turn, channel) = (self.0.offering.lock().await, &self.0.session.link.deliveries);
        // The pipeline receives this empty chunk only while it has demand.
        self.deliver(Vec::new()).await;
        let permits = channel.reserve_many(channel.max_capacity()).await;
        if let Some(permit) = permits.ok().and_then(|mut permits| permits.next()) {
            permit.send((self.0.id, deliveries));
        }
    }

    /// Reports that the source has answered a question about this partition. Call it before the first
    /// delivery, and then every [`PROGRESS_EVERY`].
    pub fn progress(&self, progress: Progress) {
        self.0.session.notify(Notice::Progress(self.0.id, progress));
    }

    /// Reports that the messages at `positions` no longer exist. Those that were not settled become a hole
    /// in the audit. Without numbering, pass `0..count`.
    pub fn lost(&self, positions: Range<u64>, cause: impl Into<String>) {
        self.0.session.notify(Notice::Lost(self.0.id, positions, cause.into()));
    }

    /// Reports that `positions` never held a message for this pipeline.
    pub fn empty(&self, positions: Range<u64>) {
        self.0.session.notify(Notice::Empty(self.0.id, positions));
    }

    /// Stores `mark` as [`Ledger::mark`], not later than the deliveries that follow this call. Keep it short.
    pub fn mark(&self, mark: String) {
        self.0.session.notify(Notice::Marked(self.0.id, mark));
    }

    /// Reports that a log gets no further message, as a rotated file. `end` is the end of the session's last
    /// delivery, or 0 without one. The ledger is deleted after the audit's retention.
    pub fn finish(&self, end: u64) {
        self.0.session.notify(Notice::Finished(self.0.id, end));
    }

    /// Ends the assignment, and forgets its messages. [`Acks::next`] returns nothing more for it.
    pub fn revoke(&self) {
        self.0.is_revoked.store(true, Ordering::SeqCst);
        self.0.session.notify(Notice::Revoked(self.0.id));
    }

    /// Whether the assignment has ended.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.0.is_revoked.load(Ordering::SeqCst)
    }
}

/// What a source knows about a partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct Progress {
    pub(crate) floor: Option<u64>,
    pub(crate) end: Option<u64>,
    pub(crate) lag: Option<u64>,
}

impl Progress {
    /// Reports only that the source answers.
    pub fn new() -> Self {
        Self::default()
    }

    /// States that no reader will receive a position below `floor`. The first floor is where the audit
    /// begins. Later, each position below it that the ledger lacks is a hole.
    ///
    /// For a log, state it once: the position at which the session starts.
    pub fn floor(self, floor: u64) -> Self {
        Self { floor: Some(floor), ..self }
    }

    /// States the position after the newest message.
    pub fn end(self, end: u64) -> Self {
        Self { end: Some(end), ..self }
    }

    /// States how much waits in the source for this reader: messages, or bytes of a file. A partition with
    /// a lag and without deliveries is reported as silent.
    pub fn lag(self, lag: u64) -> Self {
        Self { lag: Some(lag), ..self }
    }
}

/// A message with its position.
#[derive(Debug, Clone)]
#[must_use]
pub struct Delivery {
    pub(crate) message: Message,
    pub(crate) position: u64,
    pub(crate) span: Range<u64>,
    pub(crate) receipt: u64,
    pub(crate) is_repeat: bool,
    pub(crate) full_size: usize,
}

impl Delivery {
    /// Creates a delivery whose receipt is its position.
    pub fn new(message: Message, position: u64) -> Self {
        let span = position..position.saturating_add(1);
        Self { message, position, span, receipt: position, is_repeat: false, full_size: 0 }
    }

    /// Accounts for all of `span`, which contains the position and no other message: the bytes of a line,
    /// or the unused positions before this one. It must not contain a lost position.
    pub fn covering(self, span: Range<u64>) -> Self {
        Self { span: span.start.min(self.span.start)..span.end.max(self.span.end), ..self }
    }

    /// Sets the number that [`Ack::receipts`] has for this delivery.
    pub fn receipt(self, receipt: u64) -> Self {
        Self { receipt, ..self }
    }

    /// States whether the broker has delivered the message before.
    pub fn repeated(self, is_repeat: bool) -> Self {
        Self { is_repeat, ..self }
    }

    /// States that the message is only the start of one with `size` bytes, which exceeds
    /// [`MESSAGE_BYTES_MAX`](crate::MESSAGE_BYTES_MAX).
    pub fn truncated_from(self, size: usize) -> Self {
        Self { full_size: size, ..self }
    }
}

/// Messages that are settled and recorded. The source may now forget them.
#[derive(Debug)]
#[non_exhaustive]
pub struct Ack {
    /// Their partition.
    pub partition: Partition,
    /// For a log, the position at which a later session must start.
    pub next: u64,
    /// For other partitions, the receipts of the deliveries, in ascending order.
    pub receipts: Vec<u64>,
}

/// The acknowledgements of one session, in order.
#[derive(Debug)]
pub struct Acks {
    pub(crate) receiver: mpsc::Receiver<Ack>,
    pub(crate) session: Arc<Session>,
}

impl Acks {
    /// Returns the next acknowledgement, or `None` when the session must close. Cancel safe.
    pub async fn next(&mut self) -> Option<Ack> {
        loop {
            let ack = tokio::select! {
                biased;
                ack = self.receiver.recv() => ack?,
                () = self.session.link.closing.cancelled() => self.receiver.try_recv().ok()?,
            };
            if !ack.partition.is_revoked() || sabotage::is_active("commit-after-revocation") {
                return Some(ack);
            }
        }
    }

    /// Waits until the session must close. For a source whose position is only in the ledger.
    pub async fn closed(&mut self) {
        while self.next().await.is_some() {}
    }
}
