//! The back end for a cluster: the engine as the state machine of a Raft group.

mod recovered;

use std::{
    io,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use minicbor::bytes::ByteVec;
use purlin_backend::confirm_index;
use purlin_consensus::{
    CommandError, Effects, Group, Machine, Meta, ReadError,
    machine::{QueryReply, Refused},
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};
use purlin_core::invariants::Violations;
use purlin_core::{Advice, Outcome};
use purlin_work_engine::{Command, Engine, Now, Query, QueryResult, Reply, Restore, VERSION};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{Store, StoreError, StoreFuture, format};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The age at which the group's wall time is stale, so that the sender's wall time is used.
const WALL_STALE_MS: u64 = 1_000;

/// A [`Store`] in a Raft group. A batch costs one round trip and one flush on a majority.
///
/// It also works on a node without a replica. On the minority side of a partition, commands and
/// queries fail within 10 seconds, and polls return stale answers or fail.
#[derive(Debug)]
pub struct ReplicatedStore {
    group: Group<WorkMachine>,
    /// The highest log index that this handle has returned. A poll never answers from before it.
    seen: AtomicU64,
    /// The last recovery that this node knew when it checked for an empty store.
    raised_after: AtomicU64,
    closed: CancellationToken,
}

impl ReplicatedStore {
    /// The name of the group in which a node keeps its jobs.
    pub const GROUP: &str = crate::capability::STORE.group;

    /// Creates a store in `group`. Closing the store does not stop the group.
    #[must_use]
    pub fn new(group: Group<WorkMachine>) -> Self {
        Self { group, seen: 0.into(), raised_after: 0.into(), closed: CancellationToken::new() }
    }

    fn wall_ms(&self) -> u64 {
        self.group.clock().wall().as_millis()
    }

    async fn read(&self, query: &Query, mode: ReadMode) -> Result<QueryResult, StoreError> {
        match query {
            Query::Events { after, limit } => {
                Box::pin(self.read_events(*after, *limit, mode)).await.map(QueryResult::Events)
            }
            _ => self.read_engine(query, mode).await,
        }
    }

    async fn read_engine(&self, query: &Query, mode: ReadMode) -> Result<QueryResult, StoreError> {
        let query = minicbor::to_vec((self.wall_ms(), mode == ReadMode::News, query))
            .expect("encoding to memory cannot fail");
        let read = Box::pin(async {
            if mode == ReadMode::Linearizable {
                let before = self.seen.load(Ordering::Relaxed);
                let read = self.group.query(&query, REQUEST_TIMEOUT).await?;
                confirm_index(&self.seen, before, read.index);
                return Ok((read.index, read.value));
            }
            let read = self.group.long_poll(&query, self.seen.load(Ordering::Relaxed)).await?;
            Ok::<_, ReadError>((read.index, read.value))
        });
        let (index, answer) = tokio::select! {
            biased;
            () = self.closed.cancelled() => return Err(StoreError::Closed),
            _ = self.group.stopped() => return Err(StoreError::Closed),
            read = read => read.map_err(|error| StoreError::Unavailable(error.to_string()))?,
        };
        self.seen.fetch_max(index, Ordering::Relaxed);
        minicbor::decode(&answer).map_err(|error| {
            StoreError::Unusable(format!("cannot decode an answer: {error}: upgrade this node"))
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Linearizable,
    /// Any replica answers when it has news, or after some seconds.
    News,
    /// Any replica answers at once.
    Current,
}

impl Store for ReplicatedStore {
    fn name(&self) -> &'static str {
        "replicated"
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        Box::pin(async move {
            if self.closed.is_cancelled() {
                return Err(StoreError::Closed);
            }
            let batch = format::encode(commands)?;
            if self.raised_after.load(Ordering::Relaxed) < self.group.last_recovery() {
                Box::pin(self.raise_if_empty()).await?;
            }
            let entry = (format::version_of(commands), self.wall_ms(), batch.into());
            let before = self.seen.load(Ordering::Relaxed);
            let done = self.group.command(&entry, REQUEST_TIMEOUT).await;
            if matches!(done, Err(CommandError::TooNew { .. })) {
                let request = (format::FIRST_VERSION, self.wall_ms(), upgrade_request(entry.0));
                drop(Box::pin(self.group.command(&request, REQUEST_TIMEOUT)).await);
            }
            let done = done.map_err(convert)?;
            confirm_index(&self.seen, before, done.index);
            done.reply.map_err(|why| StoreError::Unusable(format!("batch refused: {why}")))
        })
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        Box::pin(self.read(query, ReadMode::Linearizable))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        Box::pin(async move {
            let news = async {
                loop {
                    let answer = self.read(query, ReadMode::News).await?;
                    if answer.is_news() {
                        return Ok(answer);
                    }
                }
            };
            if let Ok(answer) = timeout(within, news).await {
                return answer;
            }
            if let Ok(answer) = timeout(REQUEST_TIMEOUT, self.read(query, ReadMode::Current)).await
            {
                return answer;
            }
            // A recovery may have lost the last entry that this node has seen.
            let read = timeout(REQUEST_TIMEOUT / 10, self.read(query, ReadMode::Linearizable));
            Box::pin(read).await.map_err(|_late| {
                let group = self.group.name();
                StoreError::Unavailable(format!("no current replica of group {group} is reachable"))
            })?
        })
    }

    fn history(&self) -> StoreFuture<'_, Option<u64>> {
        Box::pin(async { Ok(Some(self.group.history().await)) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.closed.cancel() })
    }
}

/// Returns the entry that asks the leader for `version`. Every release refuses it as a batch, and changes no state.
fn upgrade_request(version: u32) -> ByteVec {
    // Release 0.1.2 knows only the empty one.
    Vec::from_iter(u8::try_from(version).ok().filter(|it| *it > 2)).into()
}

fn convert(error: CommandError) -> StoreError {
    match (error.outcome(), error.advice()) {
        _ if matches!(error, CommandError::TooNew { .. }) => {
            StoreError::Unusable(error.to_string())
        }
        (Outcome::Unknown, _) => StoreError::Unknown(error.to_string()),
        (Outcome::NotDone, Advice::GiveUp) => StoreError::Unusable(error.to_string()),
        (Outcome::NotDone, _) => StoreError::Unavailable(error.to_string()),
    }
}

/// The state machine of the group behind a [`ReplicatedStore`].
#[derive(Debug, Default)]
pub struct WorkMachine {
    engine: Engine,
    /// The group's time when its wall time last advanced.
    wall_advanced: Now,
    /// When this replica last changed. It is not replicated, and only queries read it.
    changed_at: Option<Instant>,
    /// The highest version that this replica, as the leader, has been asked for. It is not
    /// replicated. The group goes no further, so that a rollback stays possible.
    requested_version: AtomicU32,
}

impl WorkMachine {
    /// Returns the entries after which all fencing tokens and job ids exceed `floor`, a Unix time in microseconds.
    pub(crate) fn raise(floor: u64) -> Vec<<Self as Machine>::Command> {
        let batch = format::encode(&[Command::raise_tokens_and_ids(floor)])
            .expect("one small command fits a batch");
        vec![(format::FIRST_VERSION, floor / 1_000, batch.into())]
    }

    /// Returns the time of a batch.
    ///
    /// The group's wall time never decreases, so it stands still after a fast clock is corrected.
    /// That would delay every retry and schedule. The sender's clock is used until it advances.
    fn stamp(&mut self, group: Now, sender_wall_ms: u64) -> Now {
        if group.wall_ms > self.wall_advanced.wall_ms {
            self.wall_advanced = group;
        }
        let is_stale = group.log_ms.saturating_sub(self.wall_advanced.log_ms) >= WALL_STALE_MS;
        if is_stale { Now { wall_ms: sender_wall_ms, ..group } } else { group }
    }

    /// Estimates the time that a batch would get now.
    ///
    /// The sender's clock reveals a jump or a downtime. It is ignored just after a batch, because
    /// a sender with a fast clock would otherwise send ticks without a pause.
    fn estimate(&self, sender_wall_ms: u64) -> Now {
        let Some(changed_at) = self.changed_at else {
            return Now { wall_ms: sender_wall_ms, log_ms: 0 };
        };
        let idle_ms = u64::try_from(changed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let last = self.engine.now();
        let wall_ms = last.wall_ms.saturating_add(idle_ms);
        Now {
            wall_ms: if idle_ms < WALL_STALE_MS { wall_ms } else { wall_ms.max(sender_wall_ms) },
            log_ms: last.log_ms.saturating_add(idle_ms),
        }
    }
}

impl Machine for WorkMachine {
    const NAME: &'static str = "work";
    const VERSION: u32 = VERSION;
    const COMPARES_STATE: bool = true;
    const STRICT_COMMANDS: bool = false;
    /// The engine version that the batch needs, the sender's wall time, and the batch.
    type Command = (u32, u64, ByteVec);
    type Reply = Result<Vec<Reply>, String>;

    fn apply(&mut self, meta: &Meta, entry: Self::Command, _: &mut Effects) -> Self::Reply {
        let (_, sender_wall_ms, batch) = entry;
        let commands = format::decode(&batch)?;
        let group = Now { wall_ms: meta.wall.as_millis(), log_ms: meta.time.as_millis() };
        let now = self.stamp(group, sender_wall_ms);
        if !commands.is_empty() {
            self.changed_at = Some(Instant::now());
        }
        Ok(commands.into_iter().map(|command| self.engine.apply(now, command)).collect())
    }

    fn find_violations(&self, found: &mut Violations) {
        found.add_all(self.engine.check_invariants());
    }

    fn since((version, ..): &Self::Command) -> u32 {
        *version
    }

    fn check(&self, (.., batch): &Self::Command) -> Result<(), Refused> {
        let version = match batch[..] {
            [] => 2,
            [version] => version.into(),
            _ => return Ok(()),
        };
        self.requested_version.fetch_max(version, Ordering::Relaxed);
        Ok(())
    }

    fn wants_upgrade(&self) -> bool {
        self.wanted_version() > 0
    }

    fn wanted_version(&self) -> u32 {
        self.requested_version.load(Ordering::Relaxed)
    }

    fn query(&self, query: &[u8]) -> Option<QueryReply> {
        let (sender_wall_ms, waits, query): (u64, bool, Query) = minicbor::decode(query).ok()?;
        let answer = self.engine.query(self.estimate(sender_wall_ms), &query);
        let is_news = !waits || answer.is_news();
        Some(QueryReply { answer: minicbor::to_vec(&answer).ok()?, is_news })
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.wall_advanced)?;
        self.engine.snapshot(&mut |record| into.record(&ByteVec::from(record.to_vec())))
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let invalid = |record, why| SnapshotError::Unexpected { record, why: format!("{why}") };
        let wall_advanced = from.record()?;
        let (mut restore, mut record) = (Restore::default(), 0);
        while !restore.is_complete() {
            record += 1;
            restore.push(&from.record::<ByteVec>()?).map_err(|error| invalid(record, error))?;
        }
        let engine = restore.finish().map_err(|error| invalid(record, error))?;
        Ok(Self { engine, wall_advanced, changed_at: Some(Instant::now()), ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_senders_clock_is_used_while_the_groups_wall_time_stands_still() {
        let mut machine = WorkMachine::default();
        let mut stamp = |wall_ms, log_ms| machine.stamp(Now { wall_ms, log_ms }, 7).wall_ms;
        let stamps = [stamp(900, 0), stamp(900, 999), stamp(900, 1_000), stamp(901, 5_000)];
        assert_eq!(stamps, [900, 900, 7, 901]);
    }

    #[test]
    fn the_group_keeps_its_version_until_an_upgrade_is_requested() {
        let machine = WorkMachine::default();
        let tick = format::encode(&[Command::Tick]).unwrap();
        let [second, third] = [2, 3].map(|version| Vec::from(upgrade_request(version)));
        for (batch, wanted) in [(tick.clone(), 0), (second, 2), (tick, 2), (third, 3), (vec![], 3)]
        {
            machine.check(&(1, 0, batch.into())).unwrap();
            assert_eq!((machine.wants_upgrade(), machine.wanted_version()), (wanted > 0, wanted));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_ignores_a_fast_sender_just_after_a_batch() {
        let machine = WorkMachine { changed_at: Some(Instant::now()), ..WorkMachine::default() };
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!(machine.estimate(9_000), Now { wall_ms: 600, log_ms: 600 });
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!(machine.estimate(9_000), Now { wall_ms: 9_000, log_ms: 1_200 });
    }
}
