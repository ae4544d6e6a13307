//! The outcomes of the clients' requests, which are kept outside the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use serde_json::Value;

use crate::{
    shop::{lists::List, routes::Reply},
    site::Name,
};

/// The outcome of a request, as its client has seen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// With the time of the reply, from the beginning of the run.
    Done(Duration),
    NotDone,
    /// Also while the request is in flight.
    Unknown,
}

impl Outcome {
    pub(crate) fn of<T>(reply: &Reply<T>, now: Duration) -> Self {
        match reply {
            Ok(_) => Self::Done(now),
            Err(refusal) if refusal.is_unknown => Self::Unknown,
            Err(_) => Self::NotDone,
        }
    }
}

/// A ticket with the time from its request to its reply.
#[derive(Debug, Clone)]
pub(crate) struct Ticket {
    pub(crate) number: u64,
    pub(crate) issued: Range<Duration>,
}

/// The writes of a node that had not reached the others when it stopped.
#[derive(Debug, Clone)]
pub(crate) struct Loss {
    pub(crate) node: Name,
    pub(crate) period: Range<Duration>,
    /// Whether those that it had flushed are lost too.
    pub(crate) includes_disk: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Record {
    /// The entries of each list, each with the node that was asked to add it.
    pub(crate) lists: BTreeMap<List, BTreeMap<u64, (Outcome, Name)>>,
    pub(crate) losses: Vec<Loss>,
    /// The operations on keys, as lines of a history of `purlin chaos`.
    pub(crate) history: Vec<Value>,
    pub(crate) orders: BTreeMap<u64, Outcome>,
    /// The outcomes of registering and of forgetting each customer.
    pub(crate) registered: BTreeMap<u64, Outcome>,
    pub(crate) forgotten: BTreeMap<u64, Outcome>,
    /// In the order of their requests, which do not overlap.
    pub(crate) tickets: Vec<Ticket>,
    /// The orders that the reader of the event stream has received.
    pub(crate) read: BTreeSet<u64>,
    /// Each order that was looked up through the cache, with the item that came back.
    pub(crate) lookups: Vec<(u64, String)>,
    /// The periods whose writes a restore has discarded: from the beginning of its backup.
    pub(crate) restored: Vec<Range<Duration>>,
    /// The periods whose writes a recovery may have lost, as its command reports.
    pub(crate) recovered: Vec<Range<Duration>>,
}

impl Record {
    /// Whether a write with this outcome must still exist.
    pub(crate) fn must_exist(&self, outcome: Outcome) -> bool {
        matches!(outcome, Outcome::Done(at) if !self.may_be_lost(&(at..at)))
    }

    /// Whether an entry that `node` was asked to add to `list` must still exist.
    pub(crate) fn must_be_listed(&self, list: List, (outcome, node): (Outcome, Name)) -> bool {
        let Outcome::Done(at) = outcome else { return false };
        // The start of a child or a program does not wait for the disk.
        let is_flushed = matches!(list, List::Wishes | List::Promotions);
        let is_lost = |it: &Loss| {
            it.node == node && it.period.contains(&at) && (it.includes_disk || !is_flushed)
        };
        match list {
            List::Invoices => self.must_exist(outcome),
            // A backup has no children of supervisors.
            List::Tills if self.restored.iter().any(|period| at <= period.end) => false,
            _ => !self.losses.iter().any(is_lost),
        }
    }

    /// Counts the restores and recoveries. Keys are linearizable only between two of them.
    pub(crate) fn era(&self) -> usize {
        self.restored.len() + self.recovered.len()
    }

    /// Whether the operator has given up some of the writes of `period`.
    pub(crate) fn may_be_lost(&self, period: &Range<Duration>) -> bool {
        overlaps(&self.restored, period) || overlaps(&self.recovered, period)
    }
}

pub(crate) fn overlaps(periods: &[Range<Duration>], period: &Range<Duration>) -> bool {
    periods.iter().any(|it| it.start <= period.end && period.start <= it.end)
}

/// Returns the item that an order is for.
pub(crate) fn item_of(order: u64) -> String {
    format!("tea-{}", order % 5)
}
