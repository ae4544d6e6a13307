//! One member of a consumer group, on threads of its own, because most calls of librdkafka block.
//!
//! The polling thread handles rebalances and makes every commit. A commit names only partitions that are in
//! [`Assigned`], and a revocation removes them first.
//!
//! - `rebalance`: starts and ends partitions; `progress`: the second thread, which asks for their ends

mod progress;
mod rebalance;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

use purlin_pipeline_engine::{
    Ack, CHUNK_BYTES, CHUNK_MESSAGES, Delivery, Failure, Feed, Partition,
};
use rdkafka::{
    ClientContext, Message as _, Offset, TopicPartitionList,
    config::RDKafkaLogLevel,
    consumer::{BaseConsumer, CommitMode, Consumer as _},
    error::{KafkaError, KafkaResult},
};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};

use super::{Errors, KafkaSource, log, not_created, record, start};

const PROPERTIES: &[(&str, &str)] = &[
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("auto.offset.reset", "earliest"),
    ("queued.max.messages.kbytes", "16384"),
    // A queued record takes about 500 bytes besides its own. A longer queue mostly causes page faults.
    ("queued.min.messages", "30000"),
    // With the default of 1 s, the queue runs empty.
    ("fetch.queue.backoff.ms", "10"),
    // A question about offsets waits behind a fetch on the same connection.
    ("fetch.wait.max.ms", "250"),
    // A record that is too large for the pipeline must still be fetched, to get past it.
    ("receive.message.max.bytes", "268435456"),
];
/// How long the partitions of a killed node wait. With the protocol of Kafka 4, the broker decides.
const SESSION_TIMEOUT: (&str, &str) = ("session.timeout.ms", "15000");

const POLL_FOR: Duration = Duration::from_millis(50);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long the pipeline may be full before the partitions are paused, which discards the fetched records.
const PAUSE_AFTER: Duration = Duration::from_secs(1);
const COMMIT_EVERY: Duration = Duration::from_millis(200);
/// How often unchanged offsets are committed, which repairs a commit that has failed.
const COMMIT_ALL_EVERY: Duration = Duration::from_secs(5);

const DELETED: &str =
    "Kafka deleted these records before the pipeline read them: check the topic's retention";

type Consumer = BaseConsumer<Member>;
type Chunk = (Partition, Vec<Delivery>);

/// The partitions of a member, by their number.
#[derive(Default)]
pub(super) struct Assigned(Mutex<BTreeMap<i32, Reader>>);

struct Reader {
    partition: Partition,
    /// The offset after the last that was read.
    next: u64,
    acknowledged: u64,
    committed: u64,
    /// The offsets at which the client has moved on to the oldest record, and which are not yet passed.
    resets: BTreeSet<u64>,
}

impl Reader {
    /// Whether the client has moved on to the oldest record at the next offset.
    fn is_reset(&self) -> bool {
        self.resets.first().is_some_and(|at| *at <= self.next)
    }
}

impl Assigned {
    pub(super) fn acknowledge(&self, ack: &Ack) {
        let mut readers = self.lock();
        let reader = readers.values_mut().find(|it| it.partition.name() == ack.partition.name());
        if let Some(reader) = reader.filter(|_| !ack.partition.is_revoked()) {
            reader.acknowledged = ack.next;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<i32, Reader>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Member {
    pub(super) assigned: Arc<Assigned>,
    source: KafkaSource,
    feed: Feed,
    chunks: mpsc::Sender<Chunk>,
    runtime: Handle,
    errors: Errors,
    failure: OnceLock<Failure>,
    is_paused: AtomicBool,
}

impl Member {
    pub(super) fn new(
        source: KafkaSource,
        feed: Feed,
        chunks: mpsc::Sender<Chunk>,
        runtime: Handle,
    ) -> Self {
        let (assigned, errors, failure, is_paused) = Default::default();
        Self { assigned, source, feed, chunks, runtime, errors, failure, is_paused }
    }

    /// Polls until the session ends or the client fails, and then leaves the group.
    pub(super) fn run(self, end: oneshot::Sender<Result<(), Failure>>) {
        let consumer = match self.subscribe() {
            Ok(consumer) => consumer,
            Err(why) => return drop(end.send(Err(Failure::unavailable(why)))),
        };
        let member = consumer.context();
        thread::scope(|scope| {
            let progress = scope.spawn(|| member.report_progress(&consumer));
            let _stop = Stop(member, progress.thread());
            let result = member.poll(&consumer);
            if result.is_ok() && consumer.close_queue().is_ok() {
                // A drain waits for the last commit. A failure is reported at once.
                while !consumer.closed() {
                    consumer.poll(POLL_FOR);
                }
            }
            drop(end.send(result));
        });
    }

    fn subscribe(self) -> Result<Consumer, String> {
        let KafkaSource { topic, connection, group, .. } = &self.source;
        let mut config = connection.config(topic, PROPERTIES)?;
        config.set("group.id", group.as_deref().unwrap_or_else(|| self.feed.pipeline()));
        let (name, value) = SESSION_TIMEOUT;
        if config.get(name).is_none() && config.get("group.protocol") != Some("consumer") {
            config.set(name, value);
        }
        let consumer: Consumer = config.create_with_context(self).map_err(not_created)?;
        consumer.subscribe(&[&consumer.context().source.topic]).map_err(not_created)?;
        Ok(consumer)
    }

    fn is_running(&self) -> bool {
        !self.chunks.is_closed() && self.failure.get().is_none()
    }

    fn poll(&self, consumer: &Consumer) -> Result<(), Failure> {
        let mut waiting = VecDeque::<Chunk>::new();
        let [mut moved_at, mut committed_at, mut all_committed_at] = [Instant::now(); 3];
        while self.is_running() {
            while let Ok(permit) = self.chunks.try_reserve()
                && let Some(chunk) = waiting.pop_front()
            {
                permit.send(chunk);
                moved_at = Instant::now();
            }
            if waiting.is_empty() {
                self.set_paused(consumer, false)?;
                self.read(consumer, &mut waiting)?;
                moved_at = Instant::now();
            } else if moved_at.elapsed() < PAUSE_AFTER {
                thread::park_timeout(POLL_FOR);
            } else {
                // The group expels a member that stops polling, and waits for it in a rebalance.
                self.set_paused(consumer, true)?;
                self.read(consumer, &mut waiting)?;
                waiting.retain(|(partition, _)| !partition.is_revoked());
            }
            if committed_at.elapsed() >= COMMIT_EVERY && self.is_running() {
                committed_at = Instant::now();
                let is_all = all_committed_at.elapsed() >= COMMIT_ALL_EVERY;
                // An assignment commits its own start.
                if is_all || self.assigned.lock().is_empty() {
                    all_committed_at = committed_at;
                }
                self.commit(consumer, is_all)?;
                self.pass_gaps(consumer)?;
            }
        }
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Reads the records that have been fetched, up to the size of one chunk.
    fn read(&self, consumer: &Consumer, chunks: &mut VecDeque<Chunk>) -> Result<(), Failure> {
        let (mut previous, mut bytes, mut wait) = (None, 0, POLL_FOR);
        let mut block = record::Block::default();
        for count in 0..CHUNK_MESSAGES {
            // `ClientContext::error` has seen each error, and a rebalance yields `None`.
            let Some(Ok(record)) = consumer.poll(std::mem::take(&mut wait)) else { break };
            let (mut readers, offset) = (self.assigned.lock(), record.offset().cast_unsigned());
            let Some(reader) = readers.get_mut(&record.partition()) else { continue };
            if offset < reader.next {
                return Err(replaced(&reader.partition));
            }
            let (mut delivery, size) = record::read(&record, offset, &mut block);
            if reader.resets.first().is_some_and(|at| *at <= offset) {
                reader.resets.retain(|at| *at > offset);
                reader.partition.lost(reader.next..offset, DELETED);
            } else {
                // Compaction and transactions leave offsets without a record.
                delivery = delivery.covering(reader.next..offset);
            }
            reader.next = offset + 1;
            let is_same = previous.replace(record.partition()) == Some(record.partition());
            match chunks.back_mut().filter(|_| is_same) {
                Some((_, deliveries)) => deliveries.push(delivery),
                None => {
                    // Only the first has space for all, because partitions may alternate.
                    let mut deliveries =
                        Vec::with_capacity(if count == 0 { CHUNK_MESSAGES } else { 1 });
                    deliveries.push(delivery);
                    chunks.push_back((reader.partition.clone(), deliveries));
                }
            }
            bytes += size;
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Accounts for offsets that no record follows: the markers of transactions, and a deleted log.
    fn pass_gaps(&self, consumer: &Consumer) -> Result<(), Failure> {
        for position in consumer.position()?.elements() {
            let mut readers = self.assigned.lock();
            if let Some(reader) = readers.get_mut(&position.partition())
                && let Some(offset) = number(position.offset()).filter(|it| *it > reader.next)
                && reader.resets.first().is_none_or(|at| offset <= *at)
            {
                reader.partition.empty(std::mem::replace(&mut reader.next, offset)..offset);
            }
        }
        Ok(())
    }

    fn set_paused(&self, consumer: &Consumer, is_paused: bool) -> KafkaResult<()> {
        match (self.is_paused.swap(is_paused, Ordering::Relaxed), is_paused) {
            (false, true) => consumer.pause(&consumer.assignment()?),
            (true, false) => consumer.resume(&consumer.assignment()?),
            _ => Ok(()),
        }
    }

    /// Starts a commit of the acknowledged offsets: of all, or of those that have changed.
    fn commit(&self, consumer: &Consumer, is_all: bool) -> KafkaResult<()> {
        let mut offsets = Vec::new();
        for (id, reader) in self.assigned.lock().iter_mut() {
            let committed = std::mem::replace(&mut reader.committed, reader.acknowledged);
            if is_all || committed != reader.acknowledged {
                offsets.push((*id, Offset::Offset(reader.acknowledged.cast_signed())));
            }
        }
        if offsets.is_empty() {
            Ok(())
        } else {
            consumer.commit(&self.list(offsets)?, CommitMode::Async)
        }
    }

    fn list(
        &self,
        offsets: impl IntoIterator<Item = (i32, Offset)>,
    ) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for (id, offset) in offsets {
            list.add_partition_offset(&self.source.topic, id, offset)?;
        }
        Ok(list)
    }

    /// Asks for the oldest offset, the end, or the committed offset of each partition.
    fn ask(
        &self,
        consumer: &Consumer,
        ids: &[i32],
        which: Offset,
    ) -> KafkaResult<Vec<Option<u64>>> {
        let list = self.list(ids.iter().map(|id| (*id, which)))?;
        let answers = match which {
            Offset::Stored => consumer.committed_offsets(list, ANSWER_WITHIN)?,
            _ => consumer.offsets_for_times(list, ANSWER_WITHIN)?,
        };
        let answer = |id: &i32| match answers.find_partition(&self.source.topic, *id) {
            Some(answer) => answer.error().map(|()| number(answer.offset())),
            None => Ok(None),
        };
        ids.iter().map(answer).collect()
    }
}

impl ClientContext for Member {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, line: &str) {
        // Only this line tells a reset from a gap of compaction. It can overtake fetched records.
        // `auto.offset.reset=error` is no alternative: it stops the partition until the next rebalance.
        if facility == "OFFSET" && line.contains("offset reset") {
            for (id, reader) in self.assigned.lock().iter_mut() {
                if line.contains(&format!("{} [{id}]", self.source.topic)) {
                    reader.resets.insert(start::reset_offset(line).unwrap_or(reader.next));
                }
            }
        }
        log(facility, line);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if let Some(why) = self.errors.failure(&error, reason) {
            self.failure.get_or_init(|| Failure::unavailable(why));
        }
    }
}

/// Ends the thread that reports progress, also if the polling thread panics.
struct Stop<'a>(&'a Member, &'a Thread);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.failure.get_or_init(|| "the session has ended".into());
        self.1.unpark();
    }
}

fn number(offset: Offset) -> Option<u64> {
    offset.to_raw().and_then(|it| u64::try_from(it).ok())
}

fn replaced(partition: &Partition) -> Failure {
    format!(
        "the offsets of {} have gone back: its topic was deleted or truncated",
        partition.name()
    )
    .into()
}
