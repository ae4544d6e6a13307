//! Finds the direct messages that were lost with a connection, while the overlay is on.
//!
//! A failed dial or a broken connection does not make a member down, so the membership cannot reveal
//! such a loss. The publisher therefore counts its messages to each peer, and each frame carries the
//! count before it. After a failure, the publisher sends a [`Tally`], which names the topics.
//!
//! A connection loses only its last frames. So a topic has lost a message exactly if its last one
//! lies beyond the receiver's count.
//!
//! [`Ledger`] is the publisher's side, and [`Arrivals`] the receiver's (both pure).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{plumtree::Losses, topic::Topic};

/// A ledger keeps at least this many of the most recent topics, and at most twice as many.
const TOPICS_KEPT: usize = 128;

/// A point in the direct messages from one node to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Grows when the publisher starts a new ledger, because it had forgotten the peer.
    pub(crate) epoch: u64,
    /// The messages so far in this epoch.
    pub(crate) count: u64,
}

/// The messages of one topic in a ledger.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Sent {
    /// The ledger's count after the last one.
    last: u64,
    messages: u64,
}

/// The messages that this node has sent to one peer.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    position: Position,
    topics: BTreeMap<Topic, Sent>,
    /// The greatest [`Sent::last`] of the topics that were removed.
    forgotten: u64,
}

/// A copy of a [`Ledger`] for its peer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Tally {
    position: Position,
    topics: Vec<(String, Sent)>,
    forgotten: u64,
}

impl Ledger {
    pub(crate) fn new(epoch: u64) -> Self {
        Self { position: Position { epoch, count: 0 }, ..Self::default() }
    }

    pub(crate) fn position(&self) -> Position {
        self.position
    }

    pub(crate) fn record(&mut self, topic: &Topic, messages: u64) {
        self.position.count += messages;
        let last = self.position.count;
        if let Some(sent) = self.topics.get_mut(topic) {
            *sent = Sent { last, messages: sent.messages + messages };
            return;
        }
        if self.topics.len() == 2 * TOPICS_KEPT {
            let mut lasts: Vec<u64> = self.topics.values().map(|sent| sent.last).collect();
            self.forgotten = *lasts.select_nth_unstable(TOPICS_KEPT - 1).1;
            self.topics.retain(|_, sent| sent.last > self.forgotten);
        }
        self.topics.insert(topic.clone(), Sent { last, messages });
    }

    /// `None` if nothing was sent.
    pub(crate) fn tally(&self) -> Option<Tally> {
        let topics = self.topics.iter().map(|(topic, sent)| (topic.as_str().to_owned(), *sent));
        (self.position.count > 0).then(|| Tally {
            position: self.position,
            topics: topics.collect(),
            forgotten: self.forgotten,
        })
    }
}

/// How far the direct messages of one publisher have arrived, or were reported as lost.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(Position);

impl Arrivals {
    /// Counts a frame that stands for `messages` after `before`. Returns what was lost before it, or
    /// `None` if the frame is a repeat or was already reported as lost.
    pub(crate) fn on_frame(&mut self, before: Position, messages: u64) -> Option<Losses> {
        let arrived = self.advance(before)?;
        self.0.count = before.count.saturating_add(messages);
        // The frame has overtaken the tally, so the topics are unknown.
        Some(Losses { unlabelled: before.count - arrived, ..Losses::default() })
    }

    /// Returns what was lost. If that includes several topics, their counts are upper bounds.
    pub(crate) fn on_tally(&mut self, tally: &Tally) -> Option<Losses> {
        let arrived = self.advance(tally.position)?;
        let lost = tally.topics.iter().filter(|(_, sent)| sent.last > arrived);
        let labelled = lost
            .map(|(topic, sent)| (topic.as_str().into(), sent.messages.min(sent.last - arrived)));
        let unlabelled = tally.forgotten.saturating_sub(arrived);
        Some(Losses { labelled: labelled.collect(), unlabelled })
    }

    /// Moves to `position`, unless that is in the past. Returns the previous count in its epoch.
    fn advance(&mut self, position: Position) -> Option<u64> {
        let before = (self.0 <= position).then(|| std::mem::replace(&mut self.0, position))?;
        Some(if before.epoch == position.epoch { before.count } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a message of `topic`, and returns the position that its frame carries.
    fn send(ledger: &mut Ledger, topic: &str) -> Position {
        let before = ledger.position();
        ledger.record(&Topic::parse(topic).unwrap(), 1);
        before
    }

    fn unlabelled(unlabelled: u64) -> Option<Losses> {
        Some(Losses { unlabelled, ..Losses::default() })
    }

    #[test]
    fn a_tally_names_only_the_topics_that_lost_a_message() {
        let (mut ledger, mut arrivals) = (Ledger::new(1), Arrivals::default());
        for topic in ["a", "b"] {
            assert_eq!(arrivals.on_frame(send(&mut ledger, topic), 1), unlabelled(0));
        }
        let _lost = ["b", "b", "c"].map(|topic| send(&mut ledger, topic));
        let tally = ledger.tally().unwrap();
        let labelled = BTreeMap::from([("b".into(), 2), ("c".into(), 1)]);
        assert_eq!(arrivals.on_tally(&tally), Some(Losses { labelled, unlabelled: 0 }));
        assert_eq!(arrivals.on_tally(&tally), unlabelled(0), "a repeat reports nothing");
    }

    #[test]
    fn a_loss_without_a_tally_is_reported_once_and_without_topics() {
        let (mut ledger, mut arrivals) = (Ledger::new(1), Arrivals::default());
        let [late, next] = ["a", "a"].map(|topic| send(&mut ledger, topic));
        assert_eq!(arrivals.on_frame(next, 1), unlabelled(1));
        assert_eq!(arrivals.on_frame(late, 1), None);
        assert_eq!(arrivals.on_tally(&ledger.tally().unwrap()), unlabelled(0));
    }

    #[test]
    fn a_new_ledger_counts_from_zero() {
        let mut arrivals = Arrivals::default();
        arrivals.on_frame(Position { epoch: 1, count: 0 }, 50);
        assert_eq!(arrivals.on_frame(Position { epoch: 2, count: 3 }, 1), unlabelled(3));
    }

    #[test]
    fn the_losses_of_forgotten_topics_are_counted_without_a_name() {
        let mut ledger = Ledger::new(1);
        for number in 0..1_000 {
            send(&mut ledger, &number.to_string());
        }
        let losses = Arrivals::default().on_tally(&ledger.tally().unwrap()).unwrap();
        assert!((TOPICS_KEPT..=2 * TOPICS_KEPT).contains(&losses.labelled.len()));
        assert_eq!(losses.labelled.values().sum::<u64>() + losses.unlabelled, 1_000);
    }
}
