//! Starts and ends the partitions of a member, inside the client's callback.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use purlin_pipeline_engine::{Failure, Ledger, Numbering, Progress};
use rdkafka::{
    Offset, TopicPartitionList,
    consumer::{CommitMode, Consumer as _, ConsumerContext, RebalanceProtocol},
    error::KafkaResult,
    types::RDKafkaRespErr,
};

use super::{ANSWER_WITHIN, Consumer, DELETED, Member, Reader};
use crate::{
    history::History,
    kafka::{
        KafkaSource,
        start::{self, Offsets},
    },
};

const REPLACED: &str = "the topic was deleted or truncated before the pipeline read these records, \
                        unless only the group's offsets expired and the next partition has them";

impl ConsumerContext for Member {
    fn rebalance(&self, consumer: &Consumer, event: RDKafkaRespErr, list: &mut TopicPartitionList) {
        let ids = Vec::from_iter(list.elements().iter().map(|it| it.partition()));
        let is_incremental =
            matches!(consumer.rebalance_protocol(), RebalanceProtocol::Cooperative);
        let check = |result: KafkaResult<()>| {
            result.err().map(|error| self.failure.get_or_init(|| error.into()));
        };
        // A partition would stay paused when it is assigned again.
        check(self.set_paused(consumer, false));
        // The client waits for one of these four calls, also after a failure.
        if event == RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS {
            let starts = self.assign(consumer, &ids).unwrap_or_else(|why| {
                self.failure.get_or_init(|| format!("cannot start the partitions: {why}").into());
                TopicPartitionList::new()
            });
            check(if is_incremental {
                consumer.incremental_assign(&starts)
            } else {
                consumer.assign(&starts)
            });
        } else {
            check(self.revoke(consumer, &ids));
            check(if is_incremental {
                consumer.incremental_unassign(list)
            } else {
                consumer.unassign()
            });
        }
    }
}

impl Member {
    /// Claims the ledgers of `ids`, and returns the offsets at which to read them.
    fn assign(&self, consumer: &Consumer, ids: &[i32]) -> Result<TopicPartitionList, Failure> {
        if ids.is_empty() || !self.is_running() {
            return Ok(TopicPartitionList::new());
        }
        let committed = self.ask(consumer, ids, Offset::Stored)?;
        let oldest = self.ask(consumer, ids, Offset::Beginning)?;
        let ends = self.ask(consumer, ids, Offset::End)?;
        let (topic, mut count) = (&self.source.topic, 0);
        if self.source.start_at_end {
            let metadata = consumer.fetch_metadata(Some(topic), ANSWER_WITHIN)?;
            count = metadata.topics().iter().map(|it| it.partitions().len()).sum();
        }
        let claims = async {
            let ledgers = self.feed.ledgers().await?;
            let ledgers = &ledgers;
            let claim = async |at: usize| {
                let (start, end) = oldest[at].zip(ends[at]).ok_or("a broker has sent no offset")?;
                self.claim(
                    ids[at],
                    Offsets { committed: committed[at], stored: start..end },
                    ledgers,
                    start::first_count(ledgers).unwrap_or(count),
                )
                .await
            };
            try_join_all((0..ids.len()).map(claim)).await
        };
        let readers = self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.chunks.closed() => Err("the session has ended".into()),
                readers = claims => readers,
            }
        })?;
        let starts =
            ids.iter().zip(&readers).map(|(id, it)| (*id, Offset::Offset(it.next.cast_signed())));
        let starts = self.list(starts)?;
        // The ledger forgets a rewind with the first settled message, so the group must know it before.
        if readers.iter().zip(&committed).any(|(reader, committed)| *committed != Some(reader.next))
        {
            consumer.commit(&starts, CommitMode::Sync)?;
        }
        self.assigned.lock().extend(ids.iter().copied().zip(readers));
        Ok(starts)
    }

    async fn claim(
        &self,
        id: i32,
        offsets: Offsets,
        ledgers: &[(String, Ledger)],
        first_count: usize,
    ) -> Result<Reader, Failure> {
        let KafkaSource { topic, start_at_end, .. } = &self.source;
        // A partition that was added later has no record from before the pipeline.
        let start_at_end = *start_at_end && usize::try_from(id).is_ok_and(|id| id < first_count);
        let assign = async |log: History| self.feed.assign(&log.name, Numbering::Log).await;
        let (partition, wanted) = match History::newest(ledgers, &format!("{topic}/{id}")) {
            (log, Some(ledger)) if offsets.is_new_log(ledger) => {
                let (old, known_end) = (assign(log.clone()).await?, ledger.source_end.unwrap_or(0));
                old.lost(ledger.floor..known_end, REPLACED);
                old.finish(0);
                (assign(log.next()).await?, offsets.stored.start)
            }
            (log, _) => {
                let partition = assign(log).await?;
                let wanted =
                    offsets.wanted(partition.resume(), partition.is_rewound(), start_at_end);
                (partition, wanted)
            }
        };
        let (next, end) = (wanted.max(offsets.stored.start), offsets.stored.end);
        if start_at_end {
            partition.mark(first_count.to_string());
        }
        partition.lost(wanted..next, DELETED);
        partition.progress(Progress::new().floor(next).end(end).lag(end.saturating_sub(next)));
        Ok(Reader { partition, next, acknowledged: next, committed: next, resets: BTreeSet::new() })
    }

    fn revoke(&self, consumer: &Consumer, ids: &[i32]) -> KafkaResult<()> {
        // Another member may already read a partition that was lost.
        // After a failure, the client could not close until the commit has reached a broker or timed out.
        let may_commit = !consumer.assignment_lost() && self.failure.get().is_none();
        let committed = if may_commit { self.commit(consumer, true) } else { Ok(()) };
        let mut readers = self.assigned.lock();
        ids.iter().filter_map(|id| readers.remove(id)).for_each(|it| it.partition.revoke());
        committed
    }
}
