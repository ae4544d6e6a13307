//! Finds the messages that were lost with a connection in a full mesh.
//!
//! A number in each frame, as in `ledger`, would slow every message. Here both sides only count, and the
//! publisher sends its [`Count`] after a failure, and each second in which it has grown. A frame is counted
//! after it is sent, so a count can be too low but never too high. The next one then reports the rest.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{plumtree::Losses, topic::Topic};

/// With more topics, a loss concerns every subscription.
const TOPICS_MAX: usize = 128;

/// The messages that one node has sent to another without numbers.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Count {
    /// Changes when the publisher counts from zero, because it had forgotten the peer.
    epoch: u64,
    messages: u64,
    /// Their topics. Empty unless a connection has failed, and if there are too many.
    topics: Vec<String>,
}

/// The publisher's side.
#[derive(Debug, Default)]
pub(crate) struct SentCount {
    epoch: u64,
    messages: AtomicU64,
    topics: Mutex<BTreeSet<Topic>>,
}

impl SentCount {
    pub(crate) fn new(epoch: u64) -> Self {
        Self { epoch, ..Self::default() }
    }

    #[inline]
    pub(crate) fn add(&self, messages: u64) {
        self.messages.fetch_add(messages, Ordering::Release);
    }

    pub(crate) fn messages(&self) -> u64 {
        self.messages.load(Ordering::Acquire)
    }

    pub(crate) fn add_topic(&self, topic: &Topic) {
        let mut topics = self.topics.lock();
        if topics.len() <= TOPICS_MAX && !topics.contains(topic) {
            topics.insert(topic.clone());
        }
    }

    pub(crate) fn count(&self, has_failed: bool) -> Count {
        let (messages, topics) = (self.messages(), self.topics.lock());
        let names = topics.iter().filter(|_| has_failed && topics.len() <= TOPICS_MAX);
        Count {
            epoch: self.epoch,
            messages,
            topics: names.map(|it| it.as_str().to_owned()).collect(),
        }
    }
}

/// The receiver's side.
#[derive(Debug, Default)]
pub(crate) struct ReceivedCount {
    /// The messages that have arrived, or were reported as lost.
    messages: AtomicU64,
    /// The publisher's epoch, and the topics that it last named.
    known: Mutex<Option<(u64, Vec<String>)>>,
}

impl ReceivedCount {
    #[inline]
    pub(crate) fn add(&self, messages: u64) {
        self.messages.fetch_add(messages, Ordering::Relaxed);
    }

    /// Returns what was lost. Each topic may have lost all of it.
    pub(crate) fn on_count(&self, Count { epoch, messages, topics }: Count) -> Losses {
        let mut known = self.known.lock();
        if known.take_if(|(known, _)| *known != epoch).is_some() {
            self.messages.store(0, Ordering::Relaxed);
        }
        let lost = messages.saturating_sub(self.messages.fetch_max(messages, Ordering::Relaxed));
        // The topics also apply to the next count, which reports the rest of the same loss.
        let earlier = known.replace((epoch, topics.clone())).map(|(_, topics)| topics);
        let topics = if topics.is_empty() { earlier.unwrap_or_default() } else { topics };
        let labelled = topics.iter().filter(|_| lost > 0).map(|it| (it.as_str().into(), lost));
        Losses {
            labelled: labelled.collect(),
            unlabelled: if topics.is_empty() { lost } else { 0 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_reported_once_for_the_topics_that_were_sent() {
        let (sent, received) = (SentCount::new(1), ReceivedCount::default());
        sent.add_topic(&Topic::parse("a").unwrap());
        sent.add(5);
        received.add(3);
        let labelled = [("a".into(), 2)].into();
        assert_eq!(received.on_count(sent.count(true)), Losses { labelled, unlabelled: 0 });
        assert_eq!(received.on_count(sent.count(true)), Losses::default());
    }

    #[test]
    fn a_new_epoch_counts_from_zero() {
        let (sent, received) = (SentCount::new(2), ReceivedCount::default());
        received.on_count(SentCount::new(1).count(false));
        received.add(50);
        sent.add(3);
        assert_eq!(received.on_count(sent.count(true)).unlabelled, 3);
    }
}
