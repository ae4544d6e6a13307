//! The invariants, as functions of the record and of what the cluster holds.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use clap::ValueEnum;

use crate::{
    record::{Outcome, Record, item_of, overlaps},
    shop::{lists::List, outside::Effect, routes::Report},
};

/// The most orders or other numbers that a finding lists.
const LISTED_MAX: usize = 8;

/// A way in which an invariant can be violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Violation {
    /// An acknowledged write is missing, although it was neither after a restored backup nor reported
    LostWrite,
    /// A request that was "not done" has had its effect
    RefusedButDone,
    /// A read has returned a value that was never written, or a ticket was issued twice
    WrongValue,
    /// The operations on a key have no order that explains their results
    NotLinearizable,
    /// An order has no saga
    EventWithoutJob,
    /// The saga of an order does not complete
    UnfinishedJob,
    /// A saga has completed, but its row or key is missing
    JobWithoutEffect,
    /// A row or key exists for an order that does not
    EffectWithoutEvent,
    /// An order was counted or booked twice
    CountedTwice,
    /// The projection lacks an order
    ProjectionSkipped,
    /// The accounts lack an order
    SinkSkipped,
    /// The reader of the stream has missed an order without a gap
    ReaderSkipped,
    /// The versions of a stream have a hole
    TornStream,
    /// A fencing token is not above an earlier one
    FallingToken,
    /// Personal data is readable after it was forgotten
    Unforgotten,
    /// All nodes are ready, but the cluster would not survive the loss of one
    FalseReadiness,
    /// The audit of the pipeline disagrees with the accounts
    FalseAudit,
    /// A command or the shop does not work long after the last fault, or a node is refused without cause
    Outage,
    /// A node has panicked, or a state machine has violated its own invariants
    Panic,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no violation is hidden").get_name())
    }
}

/// A violation with its evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// What was violated.
    pub violation: Violation,
    /// The orders, tokens or messages that show it.
    pub evidence: String,
}

impl Finding {
    /// Whether it is of `violation`, and its evidence contains `part`.
    #[must_use]
    pub fn has(&self, (violation, part): (Violation, &str)) -> bool {
        self.violation == violation && self.evidence.contains(part)
    }
}

/// The part of a stored event that the checks need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) id: String,
    /// Its stream and version.
    pub(crate) place: Option<(String, u64)>,
    pub(crate) is_forgotten: bool,
}

/// Returns the number in the id `KIND-NUMBER`.
pub(crate) fn number_in(id: &str, kind: &str) -> Option<u64> {
    id.strip_prefix(kind)?.strip_prefix('-')?.parse().ok()
}

/// Collects findings, at most one for each call.
#[derive(Debug, Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add<T: fmt::Debug>(
        &mut self,
        violation: Violation,
        what: &str,
        all: impl Iterator<Item = T>,
    ) {
        let all: Vec<T> = all.collect();
        if !all.is_empty() {
            let evidence =
                format!("{what} ({}): {:?}", all.len(), &all[..all.len().min(LISTED_MAX)]);
            self.0.push(Finding { violation, evidence });
        }
    }
}

/// Checks what needs no working cluster.
pub(crate) fn of_record(record: &Record, effects: &[Effect]) -> Vec<Finding> {
    let mut found = Findings::default();
    found.add(Violation::FallingToken, "tokens, each with an earlier one", falling_tokens(effects));
    let pairs = record.tickets.iter().zip(record.tickets.iter().skip(1));
    let repeated = pairs.filter(|(one, next)| {
        next.number <= one.number && !record.may_be_lost(&(one.issued.start..next.issued.end))
    });
    let repeated = repeated.map(|(one, next)| (one.number, next.number));
    found.add(Violation::WrongValue, "tickets, each with the next one", repeated);
    let wrong = record.lookups.iter().filter(|(order, item)| *item != item_of(*order));
    found.add(Violation::WrongValue, "cached items", wrong);
    // The operator never runs a name twice.
    let exits = effects.iter().filter(|it| matches!(it, Effect::Superseded { .. })).take(1);
    found.add(Violation::Outage, "the first node that was refused without cause", exits);
    found.0
}

/// Returns each token that is not above all those that were granted before its request.
fn falling_tokens(effects: &[Effect]) -> impl Iterator<Item = (u64, u64)> {
    let (mut highest, mut at_request) = (0, BTreeMap::new());
    effects.iter().filter_map(move |effect| match effect {
        Effect::LockRequested { request } => {
            at_request.insert(request, highest);
            None
        }
        Effect::LockGranted { request, token } => {
            highest = highest.max(*token);
            at_request.remove(request).filter(|earlier| token <= earlier).map(|it| (*token, it))
        }
        _ => None,
    })
}

/// Checks that each stream has consecutive versions. A truncation removes only the oldest.
pub(crate) fn of_streams(events: &[Stored]) -> Vec<Finding> {
    let (mut found, mut last) = (Findings::default(), BTreeMap::new());
    let places = events.iter().filter_map(|event| event.place.as_ref());
    let holes = places.filter_map(|(stream, version)| {
        let before = last.insert(stream, *version).filter(|before| before + 1 != *version)?;
        Some(format!("{stream}: {before}, {version}"))
    });
    found.add(Violation::TornStream, "consecutive versions", holes);
    found.0
}

/// Checks a cluster in which all work has ended.
pub(crate) fn of_cluster(
    record: &Record,
    effects: &[Effect],
    events: &[Stored],
    report: &Report,
) -> Vec<Finding> {
    let mut found = Findings(of_streams(events));
    let orders: BTreeSet<u64> = events.iter().filter_map(|it| number_in(&it.id, "order")).collect();
    of_outcomes(record, ("orders", &record.orders), &orders, &mut found);
    of_sagas(record, &orders, report, &mut found);
    of_consumers(record, effects, &orders, report, &mut found);
    of_customers(record, events, &mut found);
    found.0
}

/// The entries of each list, as each member sees them.
pub(crate) type Listed = BTreeMap<List, Vec<BTreeSet<u64>>>;

/// Checks that each member has all entries that must exist, and none that was refused.
pub(crate) fn of_lists(record: &Record, listed: &Listed) -> Vec<Finding> {
    let mut found = Findings::default();
    for (list, views) in listed {
        let (what, none) = (format!("{list:?}").to_lowercase(), BTreeMap::new());
        let entries = record.lists.get(list).unwrap_or(&none);
        let required = entries.iter().filter(|(_, entry)| record.must_be_listed(*list, **entry));
        let lost = required.map(|(id, _)| id).filter(|id| !views.iter().all(|it| it.contains(id)));
        found.add(Violation::LostWrite, &what, lost);
        let present = BTreeSet::from_iter(views.iter().flatten()).into_iter();
        let refused =
            present.filter(|id| entries.get(id).is_none_or(|it| it.0 == Outcome::NotDone));
        found.add(Violation::RefusedButDone, &what, refused);
    }
    found.0
}

/// Checks that the audit reports a hole exactly if `found` shows that the accounts lack an order.
pub(crate) fn of_audit(has_hole: bool, found: &[Finding]) -> Option<Finding> {
    let evidence = match (has_hole, found.iter().any(|it| it.violation == Violation::SinkSkipped)) {
        (false, true) => "it says \"no hole\", but the accounts lack orders",
        (true, false) => "it reports a hole, but the accounts have all orders",
        _ => return None,
    };
    Some(Finding { violation: Violation::FalseAudit, evidence: evidence.to_owned() })
}

fn of_outcomes(
    record: &Record,
    (what, outcomes): (&str, &BTreeMap<u64, Outcome>),
    stored: &BTreeSet<u64>,
    found: &mut Findings,
) {
    let lost = outcomes.iter().filter(|(id, it)| record.must_exist(**it) && !stored.contains(id));
    found.add(Violation::LostWrite, what, lost.map(|(id, _)| id));
    let refused =
        stored.iter().filter(|id| outcomes.get(id).is_none_or(|it| *it == Outcome::NotDone));
    found.add(Violation::RefusedButDone, what, refused);
}

fn of_sagas(record: &Record, orders: &BTreeSet<u64>, report: &Report, found: &mut Findings) {
    let Report { sagas, reserved, counted, indexed, .. } = report;
    let is_in_lost_period = |order: &&u64| match record.orders.get(order) {
        Some(Outcome::Done(at)) => overlaps(&record.recovered, &(*at..*at)),
        _ => false,
    };
    let (in_lost_period, others): (Vec<u64>, Vec<u64>) =
        orders.iter().filter(|it| !sagas.contains_key(it)).partition(is_in_lost_period);
    found.add(Violation::EventWithoutJob, "orders", others.into_iter());
    found.add(
        Violation::EventWithoutJob,
        "orders just before a recovery",
        in_lost_period.into_iter(),
    );
    found.add(Violation::UnfinishedJob, "sagas", sagas.iter().filter(|(_, it)| *it != "completed"));
    let completed = || sagas.iter().filter(|(_, it)| *it == "completed").map(|(order, _)| order);
    let precedes_recovery = |order: &&u64| {
        record.recovered.last().is_some_and(
            |last| !matches!(record.orders.get(order), Some(Outcome::Done(at)) if *at > last.end),
        )
    };
    for (what, stored) in [("rows", reserved), ("sharded keys", indexed)] {
        let (earlier, others): (Vec<u64>, Vec<u64>) =
            completed().filter(|it| !stored.contains(it)).partition(precedes_recovery);
        found.add(Violation::JobWithoutEffect, what, others.into_iter());
        let earlier_what = format!("{what} of orders before a recovery");
        found.add(Violation::JobWithoutEffect, &earlier_what, earlier.into_iter());
        found.add(Violation::EffectWithoutEvent, what, stored.difference(orders));
    }
    let miscounted = (*counted != reserved.len() as u64).then_some((counted, reserved.len()));
    found.add(Violation::CountedTwice, "the stock's count and the rows", miscounted.into_iter());
}

fn of_consumers(
    record: &Record,
    effects: &[Effect],
    orders: &BTreeSet<u64>,
    report: &Report,
    found: &mut Findings,
) {
    let unprojected = orders.iter().filter(|it| !report.sales.contains_key(it));
    found.add(Violation::ProjectionSkipped, "orders", unprojected);
    found.add(Violation::CountedTwice, "sales", report.sales.iter().filter(|(_, it)| **it != 1));
    found.add(Violation::ReaderSkipped, "orders", orders.difference(&record.read));
    let (mut keys, mut entries) = (BTreeSet::new(), BTreeMap::<u64, u32>::new());
    for effect in effects {
        if let Effect::Booked { key, order } = effect
            && keys.insert(key)
        {
            *entries.entry(*order).or_default() += 1;
        }
    }
    let skipped = orders.iter().filter(|it| !entries.contains_key(it));
    let (unknown, others): (Vec<u64>, Vec<u64>) =
        skipped.partition(|it| record.orders.get(it) == Some(&Outcome::Unknown));
    found.add(Violation::SinkSkipped, "orders", others.into_iter());
    found.add(Violation::SinkSkipped, "orders with an unknown outcome", unknown.into_iter());
    found.add(Violation::CountedTwice, "booked orders", entries.iter().filter(|(_, it)| **it > 1));
}

fn of_customers(record: &Record, events: &[Stored], found: &mut Findings) {
    let customer = |event: &Stored| Some((number_in(&event.id, "customer")?, event.is_forgotten));
    let stored: BTreeMap<u64, bool> = events.iter().filter_map(customer).collect();
    of_outcomes(
        record,
        ("customers", &record.registered),
        &stored.keys().copied().collect(),
        found,
    );
    let forgetting = |customer| record.forgotten.get(customer).copied().unwrap_or(Outcome::NotDone);
    // A restore must not bring personal data back, although it discards other writes.
    let is_erased = |customer| matches!(forgetting(customer), Outcome::Done(at) if !overlaps(&record.recovered, &(at..at)));
    let readable =
        stored.iter().filter(|(customer, is_forgotten)| !**is_forgotten && is_erased(customer));
    found.add(Violation::Unforgotten, "customers", readable.map(|(customer, _)| customer));
    let erased = stored.iter().filter(|(customer, is_forgotten)| {
        **is_forgotten && forgetting(customer) == Outcome::NotDone
    });
    found.add(Violation::LostWrite, "the keys of customers", erased.map(|(customer, _)| customer));
}
