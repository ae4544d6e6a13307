//! Notices a stream that uses its positions again: it was created anew, restored, or lost its newest messages.
//!
//! The first history is `STREAM@CREATED`. The ledger's mark is `POSITION:TIME CREATED`: a recent delivery, and
//! the time of creation that the server reported last.

use purlin_pipeline_engine::{Failure, Feed, Ledger, Numbering, Partition};

use super::{
    api::{ConsumerInfo, StreamInfo},
    message::Metadata,
};
use crate::history::History;

pub(super) struct StreamHistory {
    history: History,
    pub(super) created: String,
    /// A position that was delivered before this session, and the time of its message.
    known: Option<(u64, u64)>,
}

impl StreamHistory {
    /// Finds the current history. Read `consumer` first, then `ledgers`, then `stream`.
    pub(super) fn find(
        name: &str,
        consumer: &ConsumerInfo,
        ledgers: &[(String, Ledger)],
        stream: &StreamInfo,
    ) -> Self {
        let created = stream.created.clone();
        let newest = |created: &str| History::newest(ledgers, &format!("{name}@{created}"));
        let mut found = newest(&created);
        // The server can change the time of a stream that it has kept.
        if found.1.is_none() {
            let times = ledgers.iter().filter_map(|(partition, _)| {
                partition.strip_prefix(name)?.strip_prefix('@')?.split('#').next()
            });
            let latest = times.max_by_key(|time| time.trim_end_matches('Z')).map(newest);
            let is_same = |ledger: &Ledger| {
                // A new stream has a new consumer. One that has passed all that was read repeats no position.
                let passed = &consumer.delivered;
                mark(ledger).1 == created
                    || (passed.consumer_seq > 0 && passed.stream_seq + 1 >= ledger.read_end)
            };
            found = latest.filter(|(_, ledger)| ledger.is_some_and(is_same)).unwrap_or(found);
        }
        let (history, known) = match found {
            (history, Some(it)) if stream.state.last_seq + 1 < it.read_end => {
                (history.next(), None)
            }
            (history, ledger) => (history, ledger.and_then(|it| mark(it).0)),
        };
        Self { history, created, known }
    }

    pub(super) async fn assign(&self, feed: &Feed) -> Result<Partition, Failure> {
        let partition = feed.assign(&self.history.name, Numbering::Queue).await?;
        if !self.history.name.contains(&self.created) {
            let (position, time) = self.known.unwrap_or_default();
            partition.mark(self.mark(position, time));
        }
        Ok(partition)
    }

    /// Whether the position of this delivery had another message before.
    pub(super) fn is_reused(&self, metadata: Metadata) -> bool {
        self.known.is_some_and(|(known, time)| metadata.position <= known && metadata.time > time)
    }

    /// Creates the ledger of the next history, which the next session finds.
    pub(super) async fn begin_next(&mut self, feed: &Feed) -> Result<(), Failure> {
        (self.history, self.known) = (self.history.next(), None);
        self.assign(feed).await.map(drop)
    }

    pub(super) fn mark(&self, position: u64, time: u64) -> String {
        format!("{position}:{time} {}", self.created)
    }
}

/// Reads a mark. A stored one may lack the time of creation.
fn mark(ledger: &Ledger) -> (Option<(u64, u64)>, &str) {
    let mark = ledger.mark.as_deref().unwrap_or_default();
    let (delivery, created) = mark.split_once(' ').unwrap_or((mark, ""));
    let numbers = |(position, time): (&str, &str)| position.parse().ok().zip(time.parse().ok());
    (delivery.split_once(':').and_then(numbers), created)
}
