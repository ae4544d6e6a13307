//! The record of one group. Format 1.
//!
//! It is one line: the format, the cluster's history, the group's epoch, the index of its members'
//! entry, then each voter as `NAME=LOG` and each learner as `NAME`. Histories and logs are hexadecimal.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use purlin_consensus::node::Replica;
use purlin_core::NodeName;

pub(super) const PREFIX: &str = "raft/catalogue/groups/";
const FORMAT: &str = "1";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// A number of the cluster's history, or 0 if the cluster had none yet.
    pub(super) history: u64,
    /// The group's epoch, and the index of the entry that set these members.
    pub(super) position: (u32, u64),
    pub(super) voters: BTreeMap<NodeName, u64>,
    pub(super) learners: BTreeSet<NodeName>,
}

pub(super) fn key(group: &str) -> String {
    format!("{PREFIX}{group}")
}

impl Record {
    /// Returns the members that `replica` knows, unless they are changing or it has none.
    pub(super) fn of(replica: &Replica, history: &[u64]) -> Option<Self> {
        let [voters] = &replica.voters[..] else { return None };
        Some(Self {
            history: history.first().copied().unwrap_or(0),
            position: (replica.epoch, replica.members_index?),
            voters: voters.iter().map(|(name, log, _)| (name.clone(), *log)).collect(),
            learners: replica.learners.clone(),
        })
    }

    /// Returns `None` for a record of a later release.
    pub(super) fn decode(text: &str) -> Option<Self> {
        let (mut words, hex) = (text.split(' '), |word| u64::from_str_radix(word, 16).ok());
        words.next().filter(|format| *format == FORMAT)?;
        let history = hex(words.next()?)?;
        let position = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let mut record = Self { history, position, ..Self::default() };
        for word in words {
            match word.split_once('=') {
                Some((name, log)) => {
                    _ = record.voters.insert(NodeName::recorded(name).ok()?, hex(log)?)
                }
                None => _ = record.learners.insert(NodeName::recorded(word).ok()?),
            }
        }
        Some(record)
    }

    pub(super) fn encode(&self) -> String {
        let mut text =
            format!("{FORMAT} {:x} {} {}", self.history, self.position.0, self.position.1);
        for (name, log) in &self.voters {
            write!(text, " {name}={log:x}").expect("a string accepts any write");
        }
        text.extend(self.learners.iter().flat_map(|name| [" ", name.as_str()]));
        text
    }

    /// Whether another cluster wrote it. A backup of release 0.1.2 or earlier includes such records.
    pub(super) fn is_foreign(&self, history: &[u64]) -> bool {
        self.history != 0 && !history.is_empty() && !history.contains(&self.history)
    }

    /// In a group without entries, this is the only node that initializes it.
    pub(super) fn first_voter(&self) -> Option<&NodeName> {
        self.voters.keys().next()
    }

    pub(super) fn lists(&self, node: &NodeName) -> bool {
        self.voters.contains_key(node) || self.learners.contains(node)
    }

    /// Whether more than half of the voters' logs pass `test`.
    pub(super) fn has_majority(&self, test: impl Fn(&NodeName, u64) -> bool) -> bool {
        self.voters.iter().filter(|(name, log)| test(name, **log)).count() * 2 > self.voters.len()
    }
}
