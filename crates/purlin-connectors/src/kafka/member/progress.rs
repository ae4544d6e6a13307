//! Asks the brokers for the ends of a member's partitions, on a thread that may wait for them.

use std::thread;

use purlin_pipeline_engine::{PROGRESS_EVERY, Progress};
use rdkafka::{Offset, consumer::Consumer as _, error::KafkaResult};

use super::{ANSWER_WITHIN, Consumer, DELETED, Member, replaced};

impl Member {
    pub(super) fn report_progress(&self, consumer: &Consumer) {
        while self.is_running() {
            let ids = Vec::from_iter(self.assigned.lock().keys().copied());
            if ids.is_empty() {
                // Joining a group can take longer than the pipeline waits for a connection.
                let metadata = consumer.fetch_metadata(Some(&self.source.topic), ANSWER_WITHIN);
                if metadata.is_ok_and(|it| it.topics().iter().all(|topic| topic.error().is_none()))
                {
                    self.feed.connected();
                }
            } else if let Err(error) = self.report_ends(consumer, &ids) {
                tracing::debug!(%error, "cannot read the ends of the partitions");
            }
            thread::park_timeout(PROGRESS_EVERY);
        }
    }

    fn report_ends(&self, consumer: &Consumer, ids: &[i32]) -> KafkaResult<()> {
        // Offsets that were read after the question could exceed its answer.
        let before = |id| self.assigned.lock().get(id).map(|it| (it.next, it.is_reset()));
        let before = Vec::from_iter(ids.iter().map(before));
        let is_any_reset = before.iter().flatten().any(|(_, is_reset)| *is_reset);
        let oldest =
            is_any_reset.then(|| self.ask(consumer, ids, Offset::Beginning)).transpose()?;
        let ends = self.ask(consumer, ids, Offset::End)?;
        let mut readers = self.assigned.lock();
        for (at, id) in ids.iter().enumerate() {
            let (Some(reader), Some(end), Some((next, _))) =
                (readers.get_mut(id), ends[at], before[at])
            else {
                continue;
            };
            if end < next {
                self.failure.get_or_init(|| replaced(&reader.partition));
            } else if reader.is_reset() && oldest.as_ref().is_some_and(|it| it[at] == Some(end)) {
                // The partition is empty, so no record will show what is missing.
                reader.partition.lost(reader.next..end, DELETED);
                reader.next = reader.next.max(end);
            }
            reader
                .partition
                .progress(Progress::new().end(end).lag(end.saturating_sub(reader.next)));
        }
        Ok(())
    }
}
