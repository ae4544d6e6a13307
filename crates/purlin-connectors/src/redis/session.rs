//! One session of a source: reads new entries, claims those of stopped consumers, and acknowledges.
//!
//! Most ids belong to no entry. A delivery therefore covers the ids since the entry before it, and a loss is
//! always reported before a delivery or a floor that passes it.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use purlin_pipeline_engine::{
    Acks, CHUNK_BYTES, CHUNK_MESSAGES, Delivery, Failure, Feed, Ledger, Numbering, PROGRESS_EVERY,
    Partition, Progress,
};
use redis::aio::MultiplexedConnection;
use tokio::time::sleep;

use super::{
    RedisSource, Sent, client, connect,
    group::{Entry, Group, Loss, Start, Survey, id},
};

/// How long an idle reader waits for a new entry before it looks for abandoned ones.
const WAIT_FOR: Duration = Duration::from_millis(500);
/// The reads that Redis works on while a backlog of small entries is delivered.
const READS_AHEAD: usize = 2;
const IDS_PER_ACK: usize = 10_000;

const FORGOTTEN: &str =
    "Redis no longer has these entries: they were deleted, or lost in a restart or failover";

struct Session<'a> {
    source: &'a RedisSource,
    feed: Feed,
    partition: Partition,
    group: Group,
}

pub(super) async fn run(source: &RedisSource, feed: Feed, mut acks: Acks) -> Result<(), Failure> {
    let client = client(&source.connection).await?;
    // A command that waits for an entry would delay all others on its connection.
    let (redis, waiter) = (connect(&client).await?, connect(&client).await?);
    let name = source.group.as_deref().unwrap_or_else(|| feed.pipeline());
    let group = Group::new(redis, &source.stream, name, feed.node(), source.claim_after);
    let ledger = ledger(&feed, &source.stream).await?;
    let start = match (ledger.start, source.start_at_end) {
        (Some(_), _) => Start::Again,
        (None, true) => Start::End,
        (None, false) => Start::Oldest,
    };
    let (survey, _) = group.read(start, 0).await?;
    let partition = feed.assign(&source.stream, Numbering::Queue).await?;
    let session = Session { source, feed, partition, group };
    session.report(&survey.losses);
    // A Redis that has restarted from an older file lacks its newest entries, and has no trace of them.
    if let Some(end) = ledger.source_end.filter(|end| *end > survey.deleted + 1) {
        let emptied = (survey.newest + 1 < end).then_some(survey.newest);
        if let Some(newest) = session.group.newest_before(end).await?.or(emptied) {
            session.partition.lost(newest + 1..end, FORGOTTEN);
        }
    }
    session.progress(&survey);
    tokio::select! {
        biased;
        closed = session.acknowledge(&mut acks) => closed?,
        Err(failure) = session.stay_alive() => return Err(failure),
        Err(failure) = session.read(survey, waiter) => return Err(failure),
    }
    session.group.close().await
}

impl Session<'_> {
    async fn read(
        &self,
        mut survey: Survey,
        mut waiter: MultiplexedConnection,
    ) -> Result<Infallible, Failure> {
        // Redis limits a read only by its number of entries, so that number follows their size.
        let (mut count, mut reported) = (1, 0);
        let mut ahead = VecDeque::<Sent<'_, _>>::new();
        loop {
            if survey.has_abandoned && ahead.is_empty() {
                self.claim(survey.deleted).await?;
            }
            let read = match ahead.pop_front() {
                Some(read) => read.answer().await,
                None => self.group.read(Start::Again, count).await.map(Some),
            };
            let Some((state, entries)) = read? else { continue };
            survey = state;
            self.report(&survey.losses);
            let fields = entries.iter().flat_map(|(_, fields)| fields);
            let bytes = fields.map(|(name, value)| name.len() + value.len()).sum::<usize>();
            let (mut after, read) = (survey.delivered, entries.len());
            if read > 0 {
                count = (CHUNK_BYTES * read / bytes.max(1)).clamp(1, CHUNK_MESSAGES.min(count * 8));
                while read == CHUNK_MESSAGES && !survey.has_abandoned && ahead.len() < READS_AHEAD {
                    ahead.push_back(Sent::new(self.group.try_read(Start::Again, count)).await);
                }
                let delivery = |entry: Entry| {
                    self.delivery(std::mem::replace(&mut after, entry.0), entry, survey.deleted)
                };
                self.partition.deliver(entries.into_iter().map(delivery).collect()).await;
                continue;
            }
            if std::mem::replace(&mut reported, survey.deleted) != survey.deleted {
                self.report_deleted(after, u64::MAX, survey.deleted);
            }
            if ahead.is_empty() {
                self.group.wait(after, WAIT_FOR).exec_async(&mut waiter).await?;
            }
        }
    }

    async fn claim(&self, deleted: u64) -> Result<(), Failure> {
        let mut cursor = Some(0);
        while let Some(after) = cursor {
            let page = self.group.claim(after).await?;
            self.report(&page.losses);
            let delivery = |(after, entry)| self.delivery(after, entry, deleted).repeated(true);
            self.partition.deliver(page.entries.into_iter().map(delivery).collect()).await;
            cursor = page.cursor;
        }
        Ok(())
    }

    /// Returns the delivery of the entry that follows the one at `after`.
    fn delivery(&self, after: u64, (position, fields): Entry, deleted: u64) -> Delivery {
        let after = self.report_deleted(after, position, deleted);
        Delivery::new(self.source.fields.read(fields), position).covering(after + 1..position)
    }

    /// Reports what `XDEL` has removed between two neighbours. Returns the last position that is accounted for.
    fn report_deleted(&self, after: u64, before: u64, deleted: u64) -> u64 {
        if deleted <= after || before <= deleted {
            return after;
        }
        let cause = format!(
            "XDEL deleted {} before it was read; Redis records only the newest deleted id, so earlier \
             entries may be missing too",
            id(deleted)
        );
        self.partition.lost(after + 1..deleted + 1, cause);
        deleted
    }

    /// Keeps other consumers from claiming this one's entries, also while the pipeline is full.
    async fn stay_alive(&self) -> Result<Infallible, Failure> {
        loop {
            sleep(PROGRESS_EVERY.min(self.source.claim_after / 4)).await;
            let (survey, _) = self.group.read(Start::Again, 0).await?;
            self.report(&survey.losses);
            self.progress(&survey);
            if !survey.losses.is_empty() {
                self.forget_recorded(&survey.losses).await?;
            }
        }
    }

    async fn forget_recorded(&self, losses: &[Loss]) -> Result<(), Failure> {
        let ledger = ledger(&self.feed, &self.source.stream).await?;
        for loss in losses {
            let (start, end) = (loss.positions.start.max(ledger.floor), loss.positions.end);
            let mut closed = ledger.closed.as_slice().iter();
            if end <= start || closed.any(|it| it.start <= start && end <= it.end) {
                self.group.forget(loss).await?;
            }
        }
        Ok(())
    }

    async fn acknowledge(&self, acks: &mut Acks) -> Result<(), Failure> {
        while let Some(ack) = acks.next().await {
            for positions in ack.receipts.chunks(IDS_PER_ACK) {
                self.group.acknowledge(positions).await?;
            }
        }
        Ok(())
    }

    fn report(&self, losses: &[Loss]) {
        losses.iter().for_each(|loss| self.partition.lost(loss.positions.clone(), &loss.cause));
    }

    fn progress(&self, survey: &Survey) {
        let progress = Progress::new().floor(survey.settled + 1).end(survey.newest + 1);
        self.partition.progress(survey.lag.map_or(progress, |lag| progress.lag(lag)));
    }
}

async fn ledger(feed: &Feed, stream: &str) -> Result<Ledger, Failure> {
    let ledger = feed.ledgers().await?.into_iter().find(|(name, _)| name == stream);
    Ok(ledger.map(|(_, ledger)| ledger).unwrap_or_default())
}
