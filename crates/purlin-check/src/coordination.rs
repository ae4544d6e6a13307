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
    linearizability::{self, Act, Operation, Violation},
    ownership::{self, Held},
};

/// A client's operation on a key, with its outcome.
#[derive(Debug, Clone)]
pub struct Asked<K, V> {
    /// The key operated on.
    pub key: K,
    /// The requested operation. The result inside it is ignored.
    pub act: Act<V>,
    /// The invocation time. All times in this module are measured from the start of the history on
    /// one observer's clock.
    pub invoked: Duration,
    /// The completion, or `None` if none was recorded. `None` counts as an unknown outcome.
    pub ended: Option<Ended<V>>,
}

/// The completion of an operation.
#[derive(Debug, Clone)]
pub struct Ended<V> {
    /// The time at which the operation returned.
    pub at: Duration,
    /// The outcome.
    pub how: How<V>,
}

/// The outcome of an operation.
#[derive(Debug, Clone)]
pub enum How<V> {
    /// The operation was done. Holds its result, and the store's revision if the reply had one.
    Done(Act<V>, Option<u64>),
    /// Nothing was done, and never will be.
    NotDone,
    /// The operation may have taken effect, or may still take effect.
    Unknown,
}

impl<V> From<Outcome> for How<V> {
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
pub struct Taken {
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
    pub asked: Vec<Asked<K, V>>,
    /// Locks that were held.
    pub grants: Vec<Grant>,
    /// Writes under locks.
    pub accepted: Vec<Accepted>,
    /// Numbers of one sequence.
    pub taken: Vec<Taken>,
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
    pub fn ask(&mut self, key: K, act: Act<V>, invoked: Duration) -> usize {
        self.asked.push(Asked { key, act, invoked, ended: None });
        self.asked.len() - 1
    }

    /// Records the outcome of the operation with index `number`.
    pub fn end(&mut self, number: usize, at: Duration, how: How<V>) {
        self.asked[number].ended = Some(Ended { at, how });
    }

    /// Counts the operations by outcome: `(done, not done, unknown)`.
    #[must_use]
    pub fn ends(&self) -> (u64, u64, u64) {
        let mut ends = (0, 0, 0);
        for asked in &self.asked {
            match &asked.ended {
                Some(Ended { how: How::Done(..), .. }) => ends.0 += 1,
                Some(Ended { how: How::NotDone, .. }) => ends.1 += 1,
                Some(Ended { how: How::Unknown, .. }) | None => ends.2 += 1,
            }
        }
        ends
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
        let operation = |asked: &Asked<K, V>| {
            let (act, returned) = match &asked.ended {
                Some(Ended { how: How::NotDone, .. }) => return None,
                Some(Ended { at, how: How::Done(act, _) }) => (act.clone(), Some(*at)),
                Some(Ended { how: How::Unknown, .. }) | None => (asked.act.clone(), None),
            };
            let (key, invoked) = (asked.key.clone(), asked.invoked);
            Some(Operation { key, act, invoked, returned })
        };
        self.asked.iter().filter_map(operation).collect()
    }

    /// Checks, across all keys, that no operation returns a revision below one returned before its
    /// invocation.
    fn check_revisions(&self) -> Result<(), String> {
        let mut told = Vec::new();
        for asked in &self.asked {
            if let Some(Ended { at, how: How::Done(act, Some(revision)) }) = &asked.ended {
                told.push((asked, *at, act, *revision));
            }
        }
        let known = Known::of(told.iter().map(|(_, at, _, revision)| (*at, *revision)));
        told.iter().try_for_each(|(asked, at, act, revision)| match known.before(asked.invoked) {
            Some(newest) if *revision < newest => Err(format!(
                "{act:?} of {:?} from {:?} to {at:?} was told revision {revision}, when {newest} had \
                 been told before it began",
                asked.key, asked.invoked
            )),
            _ => Ok(()),
        })
    }

    /// Checks that sequence numbers are unique and increase in real-time order.
    fn check_numbers(&self) -> Result<(), String> {
        let known = Known::of(self.taken.iter().map(|taken| (taken.heard, taken.number)));
        let mut seen = BTreeSet::new();
        self.taken.iter().try_for_each(|taken| {
            if !seen.insert(taken.number) {
                return Err(format!("a sequence gave out {taken:?}, and the same number before"));
            }
            match known.before(taken.asked) {
                Some(before) if taken.number < before => {
                    Err(format!("a sequence gave out {taken:?} after {before}"))
                }
                _ => Ok(()),
            }
        })
    }

    /// Checks that a lock has one holder at a time, that tokens increase, and that no stale token
    /// is accepted.
    fn check_locks(&self) -> Result<(), String> {
        let held: Vec<Held<&str, (&str, u64)>> = self
            .grants
            .iter()
            .map(|grant| Held {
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
            let known = Known::of(grants.iter().map(|grant| (grant.from, grant.token)));
            for late in grants {
                if let Some(before) = known.before(late.asked)
                    && late.token <= before
                {
                    return Err(format!("{late:?} was granted after token {before}"));
                }
            }
        }
        fencing::check(&self.story()).map_err(|violation| violation.to_string())
    }

    /// Builds the history for the fencing checker: the recorded grants in token order, then the
    /// accepted writes in revision order. The service must have processed each kind in that order.
    /// Tokens may have gaps, because a grant may never have reached its client.
    fn story(&self) -> Vec<fencing::Event<&str>> {
        let mut tokens: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        let heard = self.grants.iter().map(|grant| (grant.lock.as_str(), grant.token));
        for (lock, token) in heard {
            tokens.entry(lock).or_default().push(token);
        }
        let mut story = Vec::new();
        for (resource, mut tokens) in tokens {
            tokens.sort_unstable();
            story.extend(
                tokens.into_iter().map(|token| fencing::Event::Granted { resource, token }),
            );
        }
        let mut accepted: Vec<&Accepted> = self.accepted.iter().collect();
        accepted.sort_by_key(|accepted| accepted.revision);
        story.extend(accepted.into_iter().map(|accepted| {
            let (resource, token) = (accepted.lock.as_str(), accepted.token);
            fencing::Event::Accepted { resource, token }
        }));
        story
    }
}

/// The running maximum of the numbers received, sorted by time of receipt.
struct Known(Vec<(Duration, u64)>);

impl Known {
    fn of(heard: impl Iterator<Item = (Duration, u64)>) -> Self {
        let mut heard: Vec<_> = heard.collect();
        heard.sort_unstable();
        let mut greatest = 0;
        for (_, number) in &mut heard {
            greatest = greatest.max(*number);
            *number = greatest;
        }
        Self(heard)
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

    type Book = History<&'static str, u32>;

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn done(book: &mut Book, key: &'static str, act: Act<u32>, from: u64, to: u64, revision: u64) {
        let number = book.ask(key, act.clone(), at(from));
        book.end(number, at(to), How::Done(act, Some(revision)));
    }

    #[test]
    fn a_read_of_the_past_is_caught_by_its_value_and_by_its_revision() {
        let mut book = Book::default();
        done(&mut book, "a", Act::Write(Some(1)), 0, 10, 1);
        done(&mut book, "a", Act::Read(Some(1)), 11, 20, 1);
        assert_eq!(book.check(), Ok(None));
        done(&mut book, "b", Act::Read(None), 21, 30, 0);
        assert!(book.check().unwrap_err().contains("was told revision 0"));
        book.asked.pop();
        done(&mut book, "a", Act::Read(None), 21, 30, 1);
        assert!(book.check().unwrap_err().contains("not linearizable"));
    }

    #[test]
    fn what_nobody_can_tell_explains_what_was_read_and_what_was_not_done_does_not() {
        let mut book = Book::default();
        let number = book.ask("a", Act::Write(Some(1)), at(0));
        book.end(number, at(5), How::Unknown);
        done(&mut book, "a", Act::Read(Some(1)), 11, 20, 1);
        assert_eq!(book.check(), Ok(None));
        book.end(number, at(5), How::NotDone);
        assert!(book.check().is_err());
    }

    #[test]
    fn numbers_that_come_twice_or_shrink_are_caught() {
        let taken = |number, asked, heard| Taken { number, asked: at(asked), heard: at(heard) };
        let of = |taken: Vec<Taken>| Book { taken, ..Book::default() }.check();
        assert_eq!(of(vec![taken(2, 0, 10), taken(1, 5, 9), taken(3, 11, 12)]), Ok(None));
        assert!(of(vec![taken(2, 0, 10), taken(2, 5, 9)]).is_err());
        assert!(of(vec![taken(2, 0, 10), taken(1, 11, 12)]).is_err());
    }

    #[test]
    fn two_holders_at_once_and_tokens_of_the_past_are_caught() {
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
            Book { grants, accepted, ..Book::default() }.check()
        };
        let apart = vec![grant(1, 0, 5, 10), grant(2, 3, 11, 20)];
        assert_eq!(of(apart.clone(), vec![accepted(1, 1), accepted(2, 2)]), Ok(None));
        assert!(of(apart.clone(), vec![accepted(1, 2), accepted(2, 1)]).is_err());
        assert!(of(apart, vec![accepted(3, 1)]).is_err());
        assert!(of(vec![grant(1, 0, 5, 10), grant(2, 3, 10, 20)], Vec::new()).is_err());
        assert!(of(vec![grant(2, 0, 5, 10), grant(1, 6, 11, 20)], Vec::new()).is_err());
    }
}
