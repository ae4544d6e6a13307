//! Counters that are stored under dots. Unlike those of [`crate::counter`], they can be removed
//! from a map.

use purlin_core::Dot;

use super::{Effect, assign, under_key};
use crate::{
    Replica,
    context::Dots,
    store::{DotFun, DotMap, DotStore},
};

/// Returns the count that `replica` has contributed. Only `replica` itself may call this.
pub fn own_count<R: Replica, V: Copy + Default>(counter: &DotFun<R, V>, replica: &R) -> V {
    counter
        .iter()
        .find(|(dot, _)| dot.node == *replica)
        .map_or_else(V::default, |(_, &count)| count)
}

/// Sets the writer's count. One dot is enough, because the count includes earlier increments.
pub fn set_count<R: Replica, V: Copy>(
    counter: &mut DotFun<R, V>,
    dot: Dot<R>,
    count: V,
) -> Effect<R, DotFun<R, V>> {
    (DotFun::one(dot.clone(), count), counter.replace_own(dot, count))
}

/// Returns each writer's latest count. An earlier count can still be stored if the latest arrived
/// by another route, ahead of the writes between the two.
pub fn counts<R: Replica, V: Copy>(counter: &DotFun<R, V>) -> impl Iterator<Item = V> {
    let mut counts = counter.iter().peekable();
    std::iter::from_fn(move || {
        loop {
            let (dot, &count) = counts.next()?;
            if counts.peek().is_none_or(|(next, _)| next.node != dot.node) {
                return Some(count);
            }
        }
    })
}

/// The store of a resettable counter.
///
/// An account is one writer's contribution, identified by its first dot. After its contribution is
/// removed, a writer starts a new account, which resets of the old account cannot affect.
pub type Accounts<R> = DotMap<(R, u64), Tallies<R>>;

/// An account's totals, and the totals that a reset has observed. Both only grow.
pub type Tallies<R> = (DotFun<R, Tally>, DotFun<R, Tally>);

/// The sum of increments and the sum of decrements.
pub type Tally = (u64, u64);

/// A validated addition to a resettable counter.
#[derive(Debug, Clone, Copy)]
pub struct Addition {
    /// The counter of the account's first dot, or `None` for a new account.
    account: Option<u64>,
    total: Tally,
}

impl Addition {
    /// Validates that `replica` can add `by`.
    ///
    /// # Errors
    /// Returns the writer's current sum of increments or decrements if it would exceed `i64::MAX`.
    pub fn new<R: Replica>(accounts: &Accounts<R>, replica: &R, by: i64) -> Result<Self, u64> {
        let own = accounts
            .iter()
            .find(|((writer, _), (total, _))| writer == replica && !total.is_empty());
        let mut total = own.map_or((0, 0), |(_, tallies)| totals(tallies).0);
        let sum = if by < 0 { &mut total.1 } else { &mut total.0 };
        *sum = sum
            .checked_add(by.unsigned_abs())
            .filter(|&sum| i64::try_from(sum).is_ok())
            .ok_or(*sum)?;
        Ok(Self { account: own.map(|(account, _)| account.1), total })
    }

    /// Applies the addition to the accounts that it was validated for.
    pub fn apply<R: Replica>(
        self,
        accounts: &mut Accounts<R>,
        dot: Dot<R>,
    ) -> Effect<R, Accounts<R>> {
        let account = (dot.node.clone(), self.account.unwrap_or(dot.counter));
        under_key(accounts, account, |(total, _)| {
            let (written, replaced) = assign(total, dot, self.total);
            ((written, DotFun::default()), replaced)
        })
    }
}

/// Cancels all observed changes of a resettable counter. Concurrent changes survive.
pub fn reset<R: Replica>(accounts: &mut Accounts<R>, dot: &Dot<R>) -> Effect<R, Accounts<R>> {
    let observed: Vec<_> =
        accounts.iter().map(|(account, tallies)| (account.clone(), totals(tallies).0)).collect();
    let mut replaced = Dots::default();
    let baselines = observed.into_iter().map(|(account, total)| {
        let (baseline, dots) = assign(&mut accounts.entry(account.clone()).1, dot.clone(), total);
        replaced.join(&dots);
        (account, (DotFun::default(), baseline))
    });
    (baselines.collect(), replaced)
}

/// Returns the net change of a resettable counter since its last reset.
#[must_use]
pub fn since_reset<R: Replica>(accounts: &Accounts<R>) -> i128 {
    let totals = accounts.iter().map(|(_, tallies)| totals(tallies));
    totals.map(|(total, reset)| i128::from(total.0 - reset.0) - i128::from(total.1 - reset.1)).sum()
}

/// Returns an account's total and the part of it that a reset has observed. If a reset arrives
/// before the increments that it observed, the total is raised to match it.
fn totals<R: Replica>((total, reset): &Tallies<R>) -> (Tally, Tally) {
    let max = |a: Tally, b: &Tally| (a.0.max(b.0), a.1.max(b.1));
    let reset = reset.values().fold((0, 0), max);
    (total.values().fold(reset, max), reset)
}
