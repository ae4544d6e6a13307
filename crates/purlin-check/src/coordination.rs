//! Checks that what clients observed of shared keys, locks and sequences is consistent.
//!
//! Each property has its own checker, but a service that offers all of them must also keep them
//! together. After a client has received a revision, it must not receive an earlier one for any
//! key. A lock holder must have a greater fencing token than all earlier holders. Clients therefore
//! record everything in one [`History`].
//!
//! # Source
//! See [`linearizability`], [`ownership`] and [`fencing`]. For revisions across keys, see Herlihy
//! and Wing 1990, §3.3 (locality): the store is one object, and every operation can read its
//! revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    time::Duration,
};

use purlin_core::Outcome;

use crate::{
    fencing,
    linearizability::{self, Action, Operation, Violation},
    ownership::{self, OwnershipPeriod},
};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::{Asked, Ended, How, Taken};

/// A client's operation on a key, with its outcome.
#[derive(Debug, Clone)]
pub struct Invocation<K, V> {
    /// The key operated on.
    pub key: K,
    /// The requested operation. The result inside it is ignored.
    pub act: Action<V>,
    /// The invocation time. All times in this module are measured from the start of the history on
    /// one observer's clock.
    pub invoked: Duration,
    /// The completion, or `None` if none was recorded. `None` counts as an unknown outcome.
    pub ended: Option<Completion<V>>,
}

/// The completion of an operation.
#[derive(Debug, Clone)]
pub struct Completion<V> {
    /// The time at which the operation returned.
    pub at: Duration,
    /// The outcome.
    pub how: OperationOutcome<V>,
}

/// The outcome of an operation.
#[derive(Debug, Clone)]
pub enum OperationOutcome<V> {
    /// The operation was done. Holds its result, and the store's revision if the reply had one.
    Done(Action<V>, Option<u64>),
    /// Nothing was done, and never will be.
    NotDone,
    /// The operation may have taken effect, or may still take effect.
    Unknown,
}

impl<V> From<Outcome> for OperationOutcome<V> {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::NotDone => Self::NotDone,
            Outcome::Unknown => Self::Unknown,
        }
    }
}

/// A period during which a client held a lock. The period includes its last instant.
#[derive(Debug, Clone)]
pub struct Grant {
    /// The lock's name.
    pub lock: String,
    /// The holder.
    pub host: String,
    /// The fencing token.
    pub token: u64,
    /// The time at which the lock was requested.
    pub asked: Duration,
    /// The time at which the holder learned of the grant.
    pub from: Duration,
    /// The last instant at which the holder saw the lock as held.
    pub last: Duration,
}

/// A write that was accepted because its lock was held.
#[derive(Debug, Clone)]
pub struct Accepted {
    /// The lock's name.
    pub lock: String,
    /// The fencing token that the write carried.
    pub token: u64,
    /// The store revision that the write created.
    pub revision: u64,
}

/// A number that a client took from a sequence.
#[derive(Debug, Clone, Copy)]
pub struct SequenceDraw {
    /// The number.
    pub number: u64,
    /// The time at which the number was requested.
    pub asked: Duration,
    /// The time at which the number was received.
    pub heard: Duration,
}

/// Everything that clients observed during a run.
#[derive(Debug, Clone)]
pub struct History<K, V> {
    /// Operations on keys.
    pub asked: Vec<Invocation<K, V>>,
    /// Locks that were held.
    pub grants: Vec<Grant>,
    /// Writes under locks.
    pub accepted: Vec<Accepted>,
    /// Numbers of one sequence.
    pub taken: Vec<SequenceDraw>,
}

impl<K, V> Default for History<K, V> {
    fn default() -> Self {
        let (asked, grants) = (Vec::new(), Vec::new());
        Self { asked, grants, accepted: Vec::new(), taken: Vec::new() }
    }
}

impl<K, V> History<K, V>
where
    K: Ord + Clone + Debug,
    V: Ord + Clone + Debug,
{
    /// Records the invocation of an operation. Returns its index, to be passed to [`History::end`].
    pub fn invoke(&mut self, key: K, act: Action<V>, invoked: Duration) -> usize {
        self.asked.push(Invocation { key, act, invoked, ended: None });
        self.asked.len() - 1
    }

    /// Records the outcome of the operation with index `number`.
    pub fn end(&mut self, number: usize, at: Duration, how: OperationOutcome<V>) {
        self.asked[number].ended = Some(Completion { at, how });
    }

    /// Counts the operations by outcome: `(done, not done, unknown)`.
    #[must_use]
    pub fn outcome_counts(&self) -> (u64, u64, u64) {
        let mut outcome_counts = (0, 0, 0);
        for asked in &self.asked {
            match &asked.ended {
                Some(Completion { how: OperationOutcome::Done(..), .. }) => outcome_counts.0 += 1,
                Some(Completion { how: OperationOutcome::NotDone, .. }) => outcome_counts.1 += 1,
                Some(Completion { how: OperationOutcome::Unknown, .. }) | None => {
                    outcome_counts.2 += 1
                }
            }
        }
        outcome_counts
    }

    /// Checks revisions, sequence numbers, locks and linearizability. Returns `Some` with an
    /// explanation if linearizability could not be decided.
    ///
    /// # Errors
    /// A description of the first violation found.
    pub fn check(&self) -> Result<Option<String>, String> {
        self.check_revisions()?;
        self.check_numbers()?;
        self.check_locks()?;
        match linearizability::check(&self.operations()) {
            Ok(()) => Ok(None),
            Err(undecided @ Violation::Undecided { .. }) => Ok(Some(undecided.to_string())),
            Err(violation) => Err(violation.to_string()),
        }
    }

    fn operations(&self) -> Vec<Operation<K, V>> {
        let operation = |asked: &Invocation<K, V>| {
            let (act, returned) = match &asked.ended {
                Some(Completion { how: OperationOutcome::NotDone, .. }) => return None,
                Some(Completion { at, how: OperationOutcome::Done(act, _) }) => {
                    (act.clone(), Some(*at))
                }
                Some(Completion { how: OperationOutcome::Unknown, .. }) | None => {
                    (asked.act.clone(), None)
                }
            };
            let (key, invoked) = (asked.key.clone(), asked.invoked);
            Some(Operation { key, act, invoked, returned })
        };
        self.asked.iter().filter_map(operation).collect()
    }

    /// Checks, across all keys, that no operation returns a revision below one returned before its
    /// invocation.
    fn check_revisions(&self) -> Result<(), String> {
        let mut revisions = Vec::new();
        for asked in &self.asked {
            if let Some(Completion { at, how: OperationOutcome::Done(act, Some(revision)) }) =
                &asked.ended
            {
                revisions.push((asked, *at, act, *revision));
            }
        }
        let known = RunningMax::of(revisions.iter().map(|(_, at, _, revision)| (*at, *revision)));
        revisions.iter().try_for_each(|(asked, at, act, revision)| match known.before(asked.invoked) {
            Some(newest) if *revision < newest => Err(format!(
                "{act:?} of {:?} from {:?} to {at:?} returned revision {revision}, but revision \
                 {newest} was returned before its invocation",
                asked.key, asked.invoked
            )),
            _ => Ok(()),
        })
    }

    /// Checks that sequence numbers are unique and increase in real-time order.
    fn check_numbers(&self) -> Result<(), String> {
        let known = RunningMax::of(self.taken.iter().map(|taken| (taken.heard, taken.number)));
        let mut seen = BTreeSet::new();
        self.taken.iter().try_for_each(|taken| {
            if !seen.insert(taken.number) {
                return Err(format!("a sequence issued a duplicate number: {taken:?}"));
            }
            match known.before(taken.asked) {
                Some(before) if taken.number < before => {
                    Err(format!("a sequence issued {taken:?} after {before}"))
                }
                _ => Ok(()),
            }
        })
    }

    /// Checks that a lock has one holder at a time, that tokens increase, and that no stale token
    /// is accepted.
    fn check_locks(&self) -> Result<(), String> {
        let held: Vec<OwnershipPeriod<&str, (&str, u64)>> = self
            .grants
            .iter()
            .map(|grant| OwnershipPeriod {
                resource: grant.lock.as_str(),
                owner: (grant.host.as_str(), grant.token),
                from: grant.from,
                // `last` is inclusive and `until` is exclusive.
                until: Some(grant.last + Duration::from_nanos(1)),
            })
            .collect();
        ownership::check(&held).map_err(|two| two.to_string())?;
        let mut locks: BTreeMap<&str, Vec<&Grant>> = BTreeMap::new();
        for grant in &self.grants {
            locks.entry(&grant.lock).or_default().push(grant);
        }
        for grants in locks.values() {
            let known = RunningMax::of(grants.iter().map(|grant| (grant.from, grant.token)));
            for late in grants {
                if let Some(before) = known.before(late.asked)
                    && late.token <= before
                {
                    return Err(format!("{late:?} was granted after token {before}"));
                }
            }
        }
        fencing::check(&self.fencing_events()).map_err(|violation| violation.to_string())
    }

    /// Builds the history for the fencing checker: the recorded grants in token order, then the
    /// accepted writes in revision order. The service must have processed each kind in that order.
    /// Tokens may have gaps, because a grant may never have reached its client.
    fn fencing_events(&self) -> Vec<fencing::Event<&str>> {
        let mut tokens: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        let received = self.grants.iter().map(|grant| (grant.lock.as_str(), grant.token));
        for (lock, token) in received {
            tokens.entry(lock).or_default().push(token);
        }
        let mut fencing_events = Vec::new();
        for (resource, mut tokens) in tokens {
            tokens.sort_unstable();
            fencing_events.extend(
                tokens.into_iter().map(|token| fencing::Event::Granted { resource, token }),
            );
        }
        let mut accepted: Vec<&Accepted> = self.accepted.iter().collect();
        accepted.sort_by_key(|accepted| accepted.revision);
        fencing_events.extend(accepted.into_iter().map(|accepted| {
            let (resource, token) = (accepted.lock.as_str(), accepted.token);
            fencing::Event::Accepted { resource, token }
        }));
        fencing_events
    }
}

/// The running maximum of the numbers received, sorted by time of receipt.
struct RunningMax(Vec<(Duration, u64)>);

impl RunningMax {
    fn of(received: impl Iterator<Item = (Duration, u64)>) -> Self {
        let mut received: Vec<_> = received.collect();
        received.sort_unstable();
        let mut greatest = 0;
        for (_, number) in &mut received {
            greatest = greatest.max(*number);
            *number = greatest;
        }
        Self(received)
    }

    /// Returns the greatest number received strictly before `moment`.
    fn before(&self, moment: Duration) -> Option<u64> {
        let many = self.0.partition_point(|(at, _)| *at < moment);
        Some(self.0[many.checked_sub(1)?].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type TestHistory = History<&'static str, u32>;

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn done(
        history: &mut TestHistory,
        key: &'static str,
        act: Action<u32>,
        from: u64,
        to: u64,
        revision: u64,
    ) {
        let number = history.invoke(key, act.clone(), at(from));
        history.end(number, at(to), OperationOutcome::Done(act, Some(revision)));
    }

    #[test]
    fn a_stale_read_is_caught_by_its_value_or_revision() {
        let mut history = TestHistory::default();
        done(&mut history, "a", Action::Write(Some(1)), 0, 10, 1);
        done(&mut history, "a", Action::Read(Some(1)), 11, 20, 1);
        assert_eq!(history.check(), Ok(None));
        done(&mut history, "b", Action::Read(None), 21, 30, 0);
        assert!(history.check().unwrap_err().contains("returned revision 0"));
        history.asked.pop();
        done(&mut history, "a", Action::Read(None), 21, 30, 1);
        assert!(history.check().unwrap_err().contains("not linearizable"));
    }

    #[test]
    fn only_a_write_that_may_have_happened_can_explain_a_read() {
        let mut history = TestHistory::default();
        let number = history.invoke("a", Action::Write(Some(1)), at(0));
        history.end(number, at(5), OperationOutcome::Unknown);
        done(&mut history, "a", Action::Read(Some(1)), 11, 20, 1);
        assert_eq!(history.check(), Ok(None));
        history.end(number, at(5), OperationOutcome::NotDone);
        assert!(history.check().is_err());
    }

    #[test]
    fn duplicate_or_decreasing_sequence_numbers_are_caught() {
        let taken =
            |number, asked, heard| SequenceDraw { number, asked: at(asked), heard: at(heard) };
        let of = |taken: Vec<SequenceDraw>| TestHistory { taken, ..TestHistory::default() }.check();
        assert_eq!(of(vec![taken(2, 0, 10), taken(1, 5, 9), taken(3, 11, 12)]), Ok(None));
        assert!(of(vec![taken(2, 0, 10), taken(2, 5, 9)]).is_err());
        assert!(of(vec![taken(2, 0, 10), taken(1, 11, 12)]).is_err());
    }

    #[test]
    fn overlapping_holders_or_stale_tokens_are_caught() {
        let grant = |token, asked, from, last| Grant {
            lock: "l".to_owned(),
            host: format!("n{token}"),
            token,
            asked: at(asked),
            from: at(from),
            last: at(last),
        };
        let accepted = |token, revision| Accepted { lock: "l".to_owned(), token, revision };
        let of = |grants: Vec<Grant>, accepted: Vec<Accepted>| {
            TestHistory { grants, accepted, ..TestHistory::default() }.check()
        };
        let apart = vec![grant(1, 0, 5, 10), grant(2, 3, 11, 20)];
        assert_eq!(of(apart.clone(), vec![accepted(1, 1), accepted(2, 2)]), Ok(None));
        assert!(of(apart.clone(), vec![accepted(1, 2), accepted(2, 1)]).is_err());
        assert!(of(apart, vec![accepted(3, 1)]).is_err());
        assert!(of(vec![grant(1, 0, 5, 10), grant(2, 3, 10, 20)], Vec::new()).is_err());
        assert!(of(vec![grant(2, 0, 5, 10), grant(1, 6, 11, 20)], Vec::new()).is_err());
    }
}
