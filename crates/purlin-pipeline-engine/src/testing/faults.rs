//! The faults that a test injects into a source, a sink or the store.

use std::{collections::VecDeque, time::Duration};

use purlin_core::watch;

use crate::Failure;

/// What happens to one call: a write of a sink or of the store, or a connection of a source.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// It has no effect, and fails with [`Failure::unavailable`].
    Unavailable,
    /// It has no effect, and fails in this way.
    Fail(Failure),
    /// It has its effect, and then fails with [`Failure::unavailable`], as if the reply were lost.
    Unknown,
    /// It waits for [`Faults::clear`], and then succeeds.
    Hang,
    /// It waits for this time, and then succeeds.
    Slow(Duration),
}

/// The faults of the coming calls, in order.
#[derive(Debug)]
pub struct Faults(watch::Sender<Plan>);

#[derive(Debug, Default)]
struct Plan {
    /// Each fault with the number of calls that it still affects.
    faults: VecDeque<(Fault, usize)>,
    clears: u64,
}

impl Faults {
    /// Applies `fault` to this many calls, after those that earlier faults affect.
    pub fn next(&self, calls: usize, fault: Fault) {
        self.0.send_modify(|plan| plan.faults.extend((calls > 0).then_some((fault, calls))));
    }

    /// Applies `fault` to all further calls, until [`Faults::clear`].
    pub fn always(&self, fault: Fault) {
        self.next(usize::MAX, fault);
    }

    /// Removes all faults. Calls that hang continue.
    pub fn clear(&self) {
        self.0.send_modify(|plan| *plan = Plan { clears: plan.clears + 1, ..Plan::default() });
    }

    /// Makes one call, whose effect is `effect`.
    pub(crate) async fn apply<T>(&self, effect: impl FnOnce() -> T) -> Result<T, Failure> {
        let (mut fault, mut clears) = (None, 0);
        self.0.send_if_modified(|plan| {
            (fault, clears) = (plan.take(), plan.clears);
            false
        });
        match fault {
            None => {}
            Some(Fault::Unavailable) => return Err(Failure::unavailable("injected fault")),
            Some(Fault::Fail(failure)) => return Err(failure),
            Some(Fault::Unknown) => {
                effect();
                return Err(Failure::unavailable("injected fault: the reply was lost"));
            }
            Some(Fault::Hang) => drop(self.0.subscribe().wait_for(|it| it.clears > clears).await),
            Some(Fault::Slow(delay)) => tokio::time::sleep(delay).await,
        }
        Ok(effect())
    }
}

impl Default for Faults {
    fn default() -> Self {
        Self(watch::Sender::new(Plan::default()))
    }
}

impl Plan {
    fn take(&mut self) -> Option<Fault> {
        let (fault, calls) = self.faults.pop_front()?;
        if calls > 1 {
            self.faults.push_front((fault.clone(), calls - 1));
        }
        Some(fault)
    }
}
