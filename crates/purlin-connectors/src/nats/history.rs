//! Notices a stream that uses its positions again, as after a restore or the loss of its newest messages.
//!
//! Sinks drop a message whose partition and position they know, so each such history is another partition:
//! `STREAM@CREATED`, and then `STREAM@CREATED#2`. The ledger's mark is `POSITION:TIME` of a recent delivery.

use purlin_pipeline_engine::{Failure, Feed, Ledger, Numbering, Partition};

use super::message::Metadata;

pub(super) struct History {
    first_name: String,
    number: u64,
    /// A position that was delivered before this session, and the time of its message.
    known: Option<(u64, u64)>,
}

impl History {
    /// Finds the current history of a stream whose newest position is `last`.
    pub(super) fn find(ledgers: Vec<(String, Ledger)>, first_name: String, last: u64) -> Self {
        let number = |name: &str| match name.strip_prefix(&first_name)? {
            "" => Some(1),
            rest => rest.strip_prefix('#')?.parse().ok(),
        };
        let ledgers = ledgers.into_iter();
        let ledgers = ledgers.filter_map(|(name, ledger)| Some((number(&name)?, ledger)));
        let (number, mark) = match ledgers.max_by_key(|(number, _)| *number) {
            Some((number, ledger)) if last + 1 < ledger.read_end => (number + 1, None),
            Some((number, ledger)) => (number, ledger.mark),
            None => (1, None),
        };
        let known = mark.as_ref().and_then(|mark| mark.split_once(':'));
        let known = known.and_then(|(position, time)| position.parse().ok().zip(time.parse().ok()));
        Self { first_name, number, known }
    }

    pub(super) async fn assign(&self, feed: &Feed) -> Result<Partition, Failure> {
        let suffix = if self.number > 1 { format!("#{}", self.number) } else { String::new() };
        feed.assign(&format!("{}{suffix}", self.first_name), Numbering::Queue).await
    }

    /// Whether the position of this delivery had another message before.
    pub(super) fn is_reused(&self, metadata: Metadata) -> bool {
        self.known.is_some_and(|(known, time)| metadata.position <= known && metadata.time > time)
    }

    /// Creates the ledger of the next history, which the next session finds.
    pub(super) async fn begin_next(&mut self, feed: &Feed) -> Result<(), Failure> {
        self.number += 1;
        self.assign(feed).await.map(drop)
    }

    pub(super) fn mark(metadata: Metadata) -> String {
        format!("{}:{}", metadata.position, metadata.time)
    }
}
