//! Checks that every operation takes effect at one instant between its invocation and its return.
//!
//! A history of reads, writes and compare-and-sets is linearizable if its operations have a total
//! order with two properties. It respects real time: an operation that returned before another was
//! invoked comes first. And each operation returns what a single copy would have returned. Keys are
//! independent, so each is checked separately.
//!
//! An operation whose outcome is *unknown* may take effect at any time after its invocation, or
//! never. Treating it as "not done" could hide a lost write, and treating it as "done" would reject
//! correct systems.
//!
//! The search is exponential in the worst case. It memoises every visited state, a pair of
//! (linearized operations, value). At a bound on those states it stops and reports "undecided",
//! which means neither "holds" nor "violated".
//!
//! # Source
//! Herlihy and Wing 1990 (linearizability, locality); Wing and Gong 1993 and Lowe 2017 (the search
//! and its memoisation). We implement it here because the available crates lack either unknown
//! outcomes or a bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    time::Duration,
};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::Act;

/// The maximum number of search states memoised for one key before the check gives up. They take a
/// few hundred megabytes at worst.
pub const STATES_MAX: usize = 2_000_000;

/// An action on a key, with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action<V> {
    /// A read that returned this value, or `None` if the key was absent.
    Read(Option<V>),
    /// A write of this value, or `None` for a removal.
    Write(Option<V>),
    /// A write of `new` on condition that the value is `expected`.
    CompareAndSet {
        /// The value that the key must have.
        expected: Option<V>,
        /// The value to write.
        new: Option<V>,
        /// Whether the compare-and-set succeeded. Ignored if the outcome is unknown.
        done: bool,
    },
}

/// One operation of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation<K, V> {
    /// The key operated on.
    pub key: K,
    /// The action and its result.
    pub act: Action<V>,
    /// The invocation time, measured from the start of the history on one observer's clock.
    pub invoked: Duration,
    /// The return time, or `None` if the outcome is unknown: the operation timed out or the caller
    /// crashed.
    pub returned: Option<Duration>,
}

/// The reason why a history did not pass the check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation<K: Debug, V: Debug> {
    /// The operations on a key have no valid linearization.
    #[error(
        "{key:?} is not linearizable: {placed} of {operations} operations fit one order, which \
         leaves {value:?}; then operation {stuck} ({act:?}) cannot be linearized"
    )]
    NotLinearizable {
        /// The key.
        key: K,
        /// The number of operations on the key.
        operations: usize,
        /// The length of the longest partial linearization found.
        placed: usize,
        /// The key's value after that partial linearization.
        value: Option<V>,
        /// The history index of the operation that had to come next but could not.
        stuck: usize,
        /// The action of that operation.
        act: Action<V>,
    },
    /// An operation returned before it was invoked.
    #[error("operation {at} returned at {returned:?}, before it was invoked at {invoked:?}")]
    Backwards {
        /// The operation's index in the history.
        at: usize,
        /// When it was invoked.
        invoked: Duration,
        /// When it returned.
        returned: Duration,
    },
    /// The search reached its bound. The history may or may not be linearizable.
    #[error(
        "{key:?} is undecided after {states} states; check fewer concurrent operations at once"
    )]
    Undecided {
        /// The key.
        key: K,
        /// The number of states visited.
        states: usize,
    },
}

/// Checks the history of an initially empty key-value store. Operations may be listed in any order.
///
/// # Errors
/// The first [`Violation`] in key order. [`Violation::Undecided`] is returned only if no key has a
/// definite violation.
pub fn check<K, V>(history: &[Operation<K, V>]) -> Result<(), Violation<K, V>>
where
    K: Ord + Clone + Debug,
    V: Ord + Clone + Debug,
{
    check_within(history, STATES_MAX)
}

/// Like [`check`], but memoises at most `states_max` states per key.
///
/// # Errors
/// As [`check`].
pub fn check_within<K, V>(
    history: &[Operation<K, V>],
    states_max: usize,
) -> Result<(), Violation<K, V>>
where
    K: Ord + Clone + Debug,
    V: Ord + Clone + Debug,
{
    let mut keys: BTreeMap<&K, Vec<Numbered<'_, K, V>>> = BTreeMap::new();
    for (at, operation) in history.iter().enumerate() {
        let invoked = operation.invoked;
        if let Some(returned) = operation.returned.filter(|&returned| returned < invoked) {
            return Err(Violation::Backwards { at, invoked, returned });
        }
        // A read with an unknown outcome constrains nothing, so skip it.
        if operation.returned.is_some() || !matches!(operation.act, Action::Read(_)) {
            keys.entry(&operation.key).or_default().push((at, operation));
        }
    }
    let mut undecided = None;
    for (key, operations) in keys {
        match Search::new(&operations, states_max).run(key) {
            // Keep checking: another key may have a definite violation.
            Err(violation @ Violation::Undecided { .. }) => {
                undecided.get_or_insert(violation);
            }
            checked => checked?,
        }
    }
    undecided.map_or(Ok(()), Err)
}

/// An operation with its index in the history.
type Numbered<'a, K, V> = (usize, &'a Operation<K, V>);

/// Returns the value after applying `act` to `value`, or `None` if `act` cannot have happened on
/// that value.
fn apply<V: Clone + Eq>(value: &Option<V>, act: &Action<V>, is_known: bool) -> Option<Option<V>> {
    match act {
        Action::Read(seen) => (seen == value).then(|| value.clone()),
        Action::Write(new) => Some(new.clone()),
        Action::CompareAndSet { expected, new, .. } if !is_known => {
            // Consider only success: a failed attempt has the same effect as no attempt.
            (expected == value).then(|| new.clone())
        }
        Action::CompareAndSet { expected, new, done } => match (expected == value, done) {
            (true, true) => Some(new.clone()),
            (false, false) => Some(value.clone()),
            (true, false) | (false, true) => None,
        },
    }
}

/// The invocation or return of the operation with this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Call(usize),
    Return(usize),
}

/// A set of operations, one bit each.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct OperationSet(Vec<u64>);

impl OperationSet {
    fn toggle(&mut self, at: usize) {
        self.0[at / 64] ^= 1 << (at % 64);
    }
}

/// The search for an order of the operations of one key.
///
/// Events form a doubly linked list in time order. Placing an operation in the linearization
/// unlinks its events. The operation of the first return in the list must be placed before any
/// operation invoked later.
struct Search<'a, K, V> {
    operations: &'a [Numbered<'a, K, V>],
    events: Vec<Event>,
    /// For each operation, the indices of its call and its return in `events`.
    calls: Vec<usize>,
    returns: Vec<Option<usize>>,
    /// The list links of each event. The extra last element is the sentinel for both ends.
    next: Vec<usize>,
    before: Vec<usize>,
    states_max: usize,
}

impl<'a, K, V> Search<'a, K, V>
where
    K: Ord + Clone + Debug,
    V: Ord + Clone + Debug,
{
    fn new(operations: &'a [Numbered<'a, K, V>], states_max: usize) -> Self {
        let mut timed: Vec<(Duration, Event)> = Vec::new();
        for (n, (_, operation)) in operations.iter().enumerate() {
            timed.push((operation.invoked, Event::Call(n)));
            timed.extend(operation.returned.map(|at| (at, Event::Return(n))));
        }
        // At equal times calls sort before returns, so operations that touch count as concurrent.
        timed.sort();
        let events: Vec<Event> = timed.into_iter().map(|(_, event)| event).collect();
        let mut calls = vec![0; operations.len()];
        let mut returns = vec![None; operations.len()];
        for (at, event) in events.iter().enumerate() {
            match *event {
                Event::Call(n) => calls[n] = at,
                Event::Return(n) => returns[n] = Some(at),
            }
        }
        let sentinel = events.len();
        let next = (1..=sentinel).chain([0]).collect();
        let before = std::iter::once(sentinel).chain(0..sentinel).collect();
        Self { operations, events, calls, returns, next, before, states_max }
    }

    fn unlink(&mut self, at: usize) {
        let (before, next) = (self.before[at], self.next[at]);
        self.next[before] = next;
        self.before[next] = before;
    }

    fn relink(&mut self, at: usize) {
        let (before, next) = (self.before[at], self.next[at]);
        self.next[before] = at;
        self.before[next] = at;
    }

    fn linearize(&mut self, n: usize) {
        self.unlink(self.calls[n]);
        if let Some(at) = self.returns[n] {
            self.unlink(at);
        }
    }

    fn backtrack(&mut self, n: usize) {
        if let Some(at) = self.returns[n] {
            self.relink(at);
        }
        self.relink(self.calls[n]);
    }

    fn run(mut self, key: &K) -> Result<(), Violation<K, V>> {
        let sentinel = self.events.len();
        let mut placed = OperationSet(vec![0; self.operations.len().div_ceil(64)]);
        let mut value: Option<V> = None;
        let mut seen: BTreeSet<(OperationSet, Option<V>)> = BTreeSet::new();
        let mut order: Vec<(usize, Option<V>)> = Vec::new();
        let mut longest: Option<(usize, Option<V>, usize)> = None;
        let mut at = self.next[sentinel];
        // At the end of the list, only operations with unknown outcomes remain. They need not have
        // happened.
        while at != sentinel {
            match self.events[at] {
                Event::Call(n) => {
                    let operation = self.operations[n].1;
                    let is_known = operation.returned.is_some();
                    let after = apply(&value, &operation.act, is_known);
                    placed.toggle(n);
                    if let Some(after) = after
                        && seen.insert((placed.clone(), after.clone()))
                    {
                        if seen.len() > self.states_max {
                            let states = seen.len();
                            return Err(Violation::Undecided { key: key.clone(), states });
                        }
                        order.push((n, std::mem::replace(&mut value, after)));
                        self.linearize(n);
                        at = self.next[sentinel];
                    } else {
                        placed.toggle(n);
                        at = self.next[at];
                    }
                }
                Event::Return(stuck) => {
                    if longest.as_ref().is_none_or(|(length, ..)| order.len() > *length) {
                        longest = Some((order.len(), value.clone(), stuck));
                    }
                    let Some((n, was)) = order.pop() else {
                        let (length, value, stuck) = longest.expect("`longest` was set above");
                        let (index, operation) = self.operations[stuck];
                        return Err(Violation::NotLinearizable {
                            key: key.clone(),
                            operations: self.operations.len(),
                            placed: length,
                            value,
                            stuck: index,
                            act: operation.act.clone(),
                        });
                    };
                    self.backtrack(n);
                    placed.toggle(n);
                    value = was;
                    at = self.next[self.calls[n]];
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Op = Operation<&'static str, u8>;

    fn op(key: &'static str, act: Action<u8>, invoked: u64, returned: Option<u64>) -> Op {
        let at = Duration::from_millis;
        Operation { key, act, invoked: at(invoked), returned: returned.map(at) }
    }

    fn write(value: u8, invoked: u64, returned: u64) -> Op {
        op("k", Action::Write(Some(value)), invoked, Some(returned))
    }

    fn read(seen: Option<u8>, invoked: u64, returned: u64) -> Op {
        op("k", Action::Read(seen), invoked, Some(returned))
    }

    fn swap(from: Option<u8>, to: u8, done: bool, invoked: u64, returned: u64) -> Op {
        let act = Action::CompareAndSet { expected: from, new: Some(to), done };
        op("k", act, invoked, Some(returned))
    }

    fn stuck_at(history: &[Op]) -> usize {
        match check(history) {
            Err(Violation::NotLinearizable { stuck, .. }) => stuck,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn concurrent_reads_may_see_either_side_of_a_write_in_real_time_order() {
        let history = [
            write(1, 0, 10),
            write(2, 20, 50),
            read(Some(1), 25, 30),
            read(Some(2), 35, 40),
            read(Some(2), 60, 70),
        ];
        assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn a_forged_stale_read_is_reported() {
        let history = [write(1, 0, 10), write(2, 20, 30), read(Some(1), 40, 50)];
        assert_eq!(
            check(&history).unwrap_err().to_string(),
            "\"k\" is not linearizable: 2 of 3 operations fit one order, which leaves Some(2); \
             then operation 2 (Read(Some(1))) cannot be linearized"
        );
    }

    #[test]
    fn a_forged_read_that_goes_back_in_time_is_caught() {
        // Each read may see either value, but the old value must not follow the new one.
        let history =
            [write(1, 0, 10), write(2, 20, 90), read(Some(2), 30, 40), read(Some(1), 50, 60)];
        assert_eq!(stuck_at(&history), 3);
    }

    #[test]
    fn a_forged_lost_write_is_caught() {
        assert_eq!(stuck_at(&[write(1, 0, 10), read(None, 20, 30)]), 1);
    }

    #[test]
    fn a_value_that_was_never_written_is_caught() {
        assert_eq!(stuck_at(&[write(1, 0, 10), read(Some(7), 5, 30)]), 1);
    }

    #[test]
    fn two_forged_winners_of_one_compare_and_set_are_caught() {
        let history = [swap(None, 1, true, 0, 50), swap(None, 2, true, 0, 50)];
        assert!(check(&history).is_err());
        let history = [swap(None, 1, true, 0, 50), swap(None, 2, false, 0, 50)];
        assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn a_refused_compare_and_set_must_have_had_a_reason() {
        assert!(check(&[write(1, 0, 10), swap(Some(1), 2, false, 20, 30)]).is_err());
    }

    #[test]
    fn an_unknown_write_may_happen_late_or_never_but_only_once() {
        let lost = op("k", Action::Write(Some(9)), 5, None);
        let with = |rest: &[Op]| {
            let mut history = vec![write(1, 0, 10), lost.clone()];
            history.extend_from_slice(rest);
            check(&history)
        };
        assert_eq!(with(&[read(Some(1), 20, 30)]), Ok(()));
        assert_eq!(with(&[read(Some(1), 20, 30), read(Some(9), 40, 50)]), Ok(()));
        assert!(with(&[read(Some(9), 20, 30), read(Some(1), 40, 50)]).is_err());
        let twice = [read(Some(9), 20, 30), write(2, 40, 50), read(Some(9), 60, 70)];
        assert!(with(&twice).is_err());
    }

    #[test]
    fn an_unknown_compare_and_set_happens_only_where_it_could() {
        let act = Action::CompareAndSet { expected: Some(1), new: Some(2), done: false };
        let lost = op("k", act, 5, None);
        assert_eq!(check(&[write(1, 0, 10), lost.clone(), read(Some(2), 20, 30)]), Ok(()));
        assert!(check(&[write(3, 0, 10), lost, read(Some(2), 20, 30)]).is_err());
    }

    #[test]
    fn keys_are_checked_independently() {
        let other = |act, invoked, returned| op("j", act, invoked, Some(returned));
        let mut history = vec![write(1, 0, 10), other(Action::Write(Some(5)), 0, 10)];
        history.extend([read(Some(1), 20, 30), other(Action::Read(Some(5)), 20, 30)]);
        assert_eq!(check(&history), Ok(()));
        history.push(other(Action::Read(Some(1)), 40, 50));
        assert!(matches!(check(&history), Err(Violation::NotLinearizable { key: "j", .. })));
    }

    #[test]
    fn a_return_before_its_invocation_is_rejected() {
        assert!(matches!(check(&[write(1, 10, 5)]), Err(Violation::Backwards { at: 0, .. })));
    }

    #[test]
    fn the_search_reports_undecided_at_its_state_limit() {
        let mut history: Vec<Op> = (0..20).map(|n| write(n, 0, 100)).collect();
        history.push(read(Some(200), 200, 300));
        let undecided = check_within(&history, 1_000).unwrap_err();
        assert_eq!(
            undecided.to_string(),
            "\"k\" is undecided after 1001 states; check fewer concurrent operations at once"
        );
    }

    #[test]
    fn a_key_that_is_undecided_hides_no_violation_of_another() {
        let mut history: Vec<Op> =
            (0..40).map(|n| op("a", Action::Write(Some(n)), 0, Some(1_000))).collect();
        history.push(op("a", Action::Read(Some(200)), 2_000, Some(2_001)));
        assert!(matches!(check_within(&history, 1_000), Err(Violation::Undecided { .. })));
        history.push(op("b", Action::Read(Some(1)), 0, Some(1)));
        let violation = check_within(&history, 1_000).unwrap_err();
        assert!(matches!(violation, Violation::NotLinearizable { key: "b", .. }), "{violation}");
    }

    #[test]
    fn thousands_of_sequential_operations_are_decided() {
        let mut history = Vec::new();
        for n in 0..5_000_u64 {
            let value = u8::try_from(n % 200).unwrap();
            history.push(write(value, 10 * n, 10 * n + 4));
            history.push(read(Some(value), 10 * n + 5, 10 * n + 9));
        }
        assert_eq!(check(&history), Ok(()));
        history.push(read(Some(201), 60_000, 60_001));
        assert!(check(&history).is_err());
    }

    fn acts() -> impl Strategy<Value = Action<u8>> {
        let value = || prop::option::weighted(0.8, 0..3_u8);
        prop_oneof![
            value().prop_map(Action::Read),
            value().prop_map(Action::Write),
            (value(), value(), any::<bool>())
                .prop_map(|(expected, new, done)| Action::CompareAndSet { expected, new, done }),
        ]
    }

    fn operations() -> impl Strategy<Value = Vec<Op>> {
        let operation = (acts(), 0..12_u64, prop::option::weighted(0.8, 0..8_u64));
        let operation = operation.prop_map(|(act, invoked, lasts)| {
            op("k", act, invoked, lasts.map(|lasts| invoked + lasts))
        });
        prop::collection::vec(operation, 0..6)
    }

    /// Tries every order of the operations, with and without each operation whose outcome is
    /// unknown.
    fn by_brute_force(left: &[Op], value: &Option<u8>) -> bool {
        if left.iter().all(|op| op.returned.is_none()) {
            return true;
        }
        (0..left.len()).any(|n| {
            let first = &left[n];
            let others = || left.iter().enumerate().filter(|(m, _)| *m != n).map(|(_, op)| op);
            let may_be_first =
                others().all(|op| op.returned.is_none_or(|returned| returned >= first.invoked));
            let rest: Vec<Op> = others().cloned().collect();
            let after = apply(value, &first.act, first.returned.is_some());
            let reads_nothing = first.returned.is_none() && matches!(first.act, Action::Read(_));
            let is_linearizable = |value: &Option<u8>| by_brute_force(&rest, value);
            may_be_first && !reads_nothing && after.is_some_and(|after| is_linearizable(&after))
                || first.returned.is_none() && is_linearizable(value)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

        #[test]
        fn the_search_agrees_with_brute_force(history in operations()) {
            prop_assert_eq!(check(&history).is_ok(), by_brute_force(&history, &None));
        }
    }
}
