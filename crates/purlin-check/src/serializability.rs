//! Checks that transactions take effect one at a time, in an order that respects real time.
//!
//! A history is strictly serializable if the transactions that took effect have a total order with
//! two properties. A transaction that returned before another was invoked comes first. And each read
//! returns what a single copy would have returned, also the read of a range or a predicate.
//!
//! Finding such an order is NP-complete, so the history gives the [position](Transaction::position)
//! of each writer, such as its revision in the store. The checker does not trust it. It replays the
//! writers in that order on its own copy, repeats their reads, and searches a position for each
//! read-only transaction. Wrong positions can therefore fail a correct history, but cannot pass an
//! incorrect one.
//!
//! Write a different value each time, so that a read identifies its writer. End the history with a
//! read of all rows, so that every write is checked.
//!
//! # Source
//! Papadimitriou 1979 (strict serializability, and its complexity); Adya 1999 (the anomalies, and
//! reads of predicates).

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    time::Duration,
};

/// A read or write of a transaction, with its result. `Q` describes a query.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step<K, V, Q> {
    /// A read of a key that returned this value, or `None` if the key was absent.
    Read(K, Option<V>),
    /// A read of a range or a predicate that returned these values.
    Query(Q, Vec<V>),
    /// A write of this value, or `None` for a removal.
    Write(K, Option<V>),
}

/// The outcome that the caller of a transaction observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Completion {
    /// The transaction committed, and returned at this time.
    Committed(Duration),
    /// The transaction must have no effect. Its reads are not checked.
    Aborted,
    /// The transaction may take effect at any time after its invocation, or never.
    Unknown,
}

/// One attempt of a transaction. A retry is another transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transaction<K, V, Q> {
    /// The invocation time, measured from the start of the history on one observer's clock.
    pub invoked: Duration,
    /// The reads and writes, in their order. A read sees the writes before it.
    pub steps: Vec<Step<K, V, Q>>,
    /// The outcome.
    pub completion: Completion,
    /// Its rank among the writers that the store has applied, or `None` if it is not one of them.
    pub position: Option<u64>,
}

/// The reason why a history did not pass the check. Numbers are indexes in the history.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// The store has not applied a committed writer.
    #[error("transaction {0} committed, but its writes are lost")]
    Lost(usize),
    /// The store has applied an aborted transaction.
    #[error("transaction {0} was aborted, but its writes were applied")]
    AbortedButApplied(usize),
    /// A read of a writer differs from the state at the writer's position.
    #[error("transaction {0} {1}")]
    WrongRead(usize, String),
    /// No state during a read-only transaction explains all of its reads.
    #[error("transaction {0} read no state that existed while it ran: {1}")]
    NoSuchState(usize, String),
    /// The first writer was applied before the second, but was invoked after the second returned.
    #[error("transaction {0} was applied before {1}, which had returned before it was invoked")]
    RealTime(usize, usize),
}

impl<K, V, Q> Transaction<K, V, Q> {
    /// Returns a transaction without steps, whose outcome is unknown.
    #[must_use]
    pub fn new(invoked: Duration) -> Self {
        Self { invoked, steps: Vec::new(), completion: Completion::Unknown, position: None }
    }

    fn writes(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Write(..)))
    }
}

/// Checks the history of an initially empty store. Transactions may be listed in any order.
/// `answer` returns the correct result of a query in a state.
///
/// Each writer costs one copy of the state, so use few keys.
///
/// # Errors
/// The first [`Violation`].
pub fn check<K, V, Q>(
    history: &[Transaction<K, V, Q>],
    answer: impl Fn(&Q, &BTreeMap<K, V>) -> Vec<V>,
) -> Result<(), Violation>
where
    K: Ord + Clone + Debug,
    V: PartialEq + Clone + Debug,
    Q: Debug,
{
    // `unplaced` holds the return times of the committed transactions that are not yet in the order.
    let (mut writers, mut readers, mut unplaced) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (at, transaction) in history.iter().enumerate() {
        match (transaction.completion, transaction.position) {
            (Completion::Aborted, Some(_)) => return Err(Violation::AbortedButApplied(at)),
            (_, Some(position)) => writers.push((position, at)),
            (Completion::Committed(_), None) if transaction.writes() => {
                return Err(Violation::Lost(at));
            }
            (Completion::Committed(_), None) => readers.push(at),
            (Completion::Aborted | Completion::Unknown, None) => {}
        }
        unplaced.extend(returned(history, at));
    }
    writers.sort_unstable();
    readers.sort_by_key(|at| history[*at].invoked);
    let must_precede = |unplaced: &BTreeSet<(Duration, usize)>, at: usize| {
        unplaced.first().filter(|(time, _)| *time < history[at].invoked).map(|(_, other)| *other)
    };
    let no_state = |at: usize| Violation::NoSuchState(at, format!("{:?}", history[at].steps));
    let (mut state, mut writers) = (BTreeMap::new(), writers.into_iter());
    loop {
        // A reader changes nothing, so its earliest possible position is always the best one.
        readers.retain(|&at| {
            let fits = must_precede(&unplaced, at).is_none()
                && replay(&history[at].steps, &state, &answer).is_ok();
            !(fits && returned(history, at).is_some_and(|it| unplaced.remove(&it)))
        });
        let Some((_, at)) = writers.next() else {
            return unplaced.first().map_or(Ok(()), |(_, reader)| Err(no_state(*reader)));
        };
        match must_precede(&unplaced, at) {
            Some(other) if readers.contains(&other) => return Err(no_state(other)),
            Some(other) => return Err(Violation::RealTime(at, other)),
            None => {}
        }
        let next = replay(&history[at].steps, &state, &answer);
        state = next.map_err(|why| Violation::WrongRead(at, why))?.into_owned();
        if let Some(returned) = returned(history, at) {
            unplaced.remove(&returned);
        }
    }
}

fn returned<K, V, Q>(history: &[Transaction<K, V, Q>], at: usize) -> Option<(Duration, usize)> {
    match history[at].completion {
        Completion::Committed(time) => Some((time, at)),
        Completion::Aborted | Completion::Unknown => None,
    }
}

/// Returns the state after `steps`, or describes their first wrong read.
fn replay<'a, K: Ord + Clone + Debug, V: PartialEq + Clone + Debug, Q: Debug>(
    steps: &[Step<K, V, Q>],
    state: &'a BTreeMap<K, V>,
    answer: impl Fn(&Q, &BTreeMap<K, V>) -> Vec<V>,
) -> Result<Cow<'a, BTreeMap<K, V>>, String> {
    let mut state = Cow::Borrowed(state);
    for step in steps {
        match step {
            Step::Read(key, seen) if state.get(key) == seen.as_ref() => {}
            Step::Read(key, seen) => {
                return Err(format!("read {seen:?} at the key {key:?}, not {:?}", state.get(key)));
            }
            Step::Query(query, seen) => {
                let correct = answer(query, &state);
                if correct != *seen {
                    return Err(format!("read {seen:?} from the query {query:?}, not {correct:?}"));
                }
            }
            Step::Write(key, Some(value)) => {
                drop(state.to_mut().insert(key.clone(), value.clone()))
            }
            Step::Write(key, None) => drop(state.to_mut().remove(key)),
        }
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use std::ops::RangeFrom;

    use super::{
        Step::{Query, Read, Write},
        *,
    };

    /// A query selects the values in a range.
    type Forged = Transaction<char, u8, RangeFrom<u8>>;
    type Steps<const N: usize> = [Step<char, u8, RangeFrom<u8>>; N];

    /// Returns a transaction that runs from second `from` to second `to`.
    fn during<const N: usize>(from: u64, to: u64, steps: Steps<N>) -> Forged {
        let completion = Completion::Committed(Duration::from_secs(to));
        Forged { steps: steps.into(), completion, ..Forged::new(Duration::from_secs(from)) }
    }

    fn reader<const N: usize>(steps: Steps<N>) -> Forged {
        during(2, 9, steps)
    }

    fn writer<const N: usize>(position: u64, steps: Steps<N>) -> Forged {
        Forged { position: Some(position), ..reader(steps) }
    }

    /// Checks `history` after a transaction that writes x = 1 and y = 2. That one is listed last.
    fn checked<const N: usize>(history: [Forged; N]) -> Result<(), Violation> {
        let first = during(0, 1, [Write('x', Some(1)), Write('y', Some(2))]);
        let history = [&history[..], &[Forged { position: Some(0), ..first }]].concat();
        check(&history, |range, state| {
            state.values().copied().filter(|value| range.contains(value)).collect()
        })
    }

    /// Requires that two concurrent writers fail the check in both orders.
    fn assert_no_order<const N: usize>(one: Steps<N>, other: Steps<N>) {
        for (first, second) in [(one.clone(), other.clone()), (other, one)] {
            let result = checked([writer(1, first), writer(2, second)]);
            assert!(matches!(result, Err(Violation::WrongRead(1, _))), "{result:?}");
        }
    }

    #[test]
    fn concurrent_readers_may_see_any_state_between_the_writers() {
        let history = [
            reader([Query(0.., vec![2, 7])]),
            writer(2, [Write('x', None), Read('x', None), Write('z', Some(7))]),
            writer(1, [Read('x', Some(1)), Write('x', Some(5)), Query(3.., vec![5])]),
            reader([Read('x', Some(5)), Read('z', None)]),
            reader([Query(0.., vec![1, 2])]),
        ];
        assert_eq!(checked(history), Ok(()));
    }

    #[test]
    fn a_lost_update_is_caught() {
        let update = |value| [Read('x', Some(1)), Write('x', Some(value))];
        assert_no_order(update(3), update(4));
    }

    #[test]
    fn write_skew_is_caught() {
        assert_no_order(
            [Read('x', Some(1)), Write('y', Some(3))],
            [Read('y', Some(2)), Write('x', Some(4))],
        );
    }

    #[test]
    fn two_inserts_into_a_range_that_both_saw_empty_are_caught() {
        let insert = |key, value| [Query(3.., vec![]), Write(key, Some(value))];
        assert_no_order(insert('a', 3), insert('b', 4));
    }

    #[test]
    fn two_deletes_from_a_range_that_both_saw_complete_are_caught() {
        let delete = |key| [Query(0.., vec![1, 2]), Write(key, None)];
        assert_no_order(delete('x'), delete('y'));
    }

    #[test]
    fn a_read_of_a_state_that_never_existed_is_caught() {
        let both = writer(1, [Write('x', Some(9)), Write('x', Some(3)), Write('y', Some(4))]);
        for reads in [
            reader([Read('x', Some(1)), Read('y', Some(4))]),
            reader([Query(0.., vec![3, 2])]),
            reader([Read('x', Some(9))]),
        ] {
            assert!(matches!(checked([reads, both.clone()]), Err(Violation::NoSuchState(0, _))));
        }
    }

    #[test]
    fn a_read_that_misses_an_earlier_write_of_its_transaction_is_caught() {
        let result = checked([writer(1, [Write('x', None), Read('x', Some(1))])]);
        assert_eq!(
            result.unwrap_err().to_string(),
            "transaction 0 read Some(1) at the key 'x', not None"
        );
    }

    #[test]
    fn an_effect_of_an_aborted_transaction_is_caught() {
        let aborted = Forged { completion: Completion::Aborted, ..writer(1, [Write('x', None)]) };
        assert_eq!(checked([aborted.clone()]), Err(Violation::AbortedButApplied(0)));
        let unlisted = Forged { position: None, ..aborted };
        assert_eq!(checked([unlisted.clone(), reader([Read('x', Some(1))])]), Ok(()));
        let result = checked([unlisted, reader([Read('x', None)])]);
        assert!(matches!(result, Err(Violation::NoSuchState(1, _))));
    }

    #[test]
    fn a_lost_commit_is_caught() {
        assert_eq!(checked([during(2, 3, [Write('x', None)])]), Err(Violation::Lost(0)));
    }

    #[test]
    fn an_unknown_transaction_takes_effect_once_after_its_invocation_or_never() {
        let unknown = |position| Forged {
            steps: vec![Write('x', Some(3))],
            position,
            ..Forged::new(Duration::from_secs(4))
        };
        let read = |at, value| during(at, at + 1, [Read('x', Some(value))]);
        assert_eq!(checked([unknown(None), read(5, 1), read(7, 1)]), Ok(()));
        assert_eq!(checked([unknown(Some(1)), read(5, 1), read(7, 3)]), Ok(()));
        assert!(checked([unknown(Some(1)), read(5, 3), read(7, 1)]).is_err());
        assert!(checked([unknown(Some(1)), read(2, 3)]).is_err());
        assert!(checked([unknown(None), read(5, 3)]).is_err());
    }

    #[test]
    fn a_stale_read_is_caught() {
        let result = checked([writer(1, [Write('x', None)]), during(10, 11, [Read('x', Some(1))])]);
        assert!(matches!(result, Err(Violation::NoSuchState(1, _))));
    }

    #[test]
    fn writers_that_are_applied_against_real_time_are_caught() {
        let late = Forged { position: Some(1), ..during(10, 11, [Write('y', None)]) };
        assert_eq!(checked([late, writer(2, [Write('x', None)])]), Err(Violation::RealTime(0, 1)));
    }
}
