//! Limits how fast each caller without full authority can fill the audit log.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// The most callers with budgets of their own. Further ones share one.
const CALLERS_MAX: usize = 1_024;

/// What a request is charged to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Budget {
    /// Any request, including one that is refused or changes nothing.
    Requests,
    /// A change after `Requests` is used up. Failed requests therefore cannot hide a change.
    Changes,
}

impl Budget {
    fn burst(self) -> u32 {
        match self {
            Self::Requests => 100,
            Self::Changes => 1_000,
        }
    }

    /// The time in which the budget regains one request. Refused requests need no authority, so
    /// they must not fill the log within months.
    fn refill_every(self) -> Duration {
        match self {
            Self::Requests => Duration::from_mins(15),
            Self::Changes => Duration::from_mins(1),
        }
    }
}

/// The budgets of the callers that have used them recently.
#[derive(Debug, Default)]
pub(super) struct Budgets(BTreeMap<String, Account>);

#[derive(Debug)]
struct Account {
    /// When each budget is full again.
    full_at: [Instant; 2],
    omitted: u64,
}

impl Budgets {
    /// Charges one request to `budget` of `who`. Returns `false` if that is used up.
    pub(super) fn take(&mut self, who: &str, budget: Budget, now: Instant) -> bool {
        let full_at = &mut self.account(who, now).full_at[budget as usize];
        let next = (*full_at).max(now) + budget.refill_every();
        let is_within = next <= now + budget.refill_every() * budget.burst();
        if is_within {
            *full_at = next;
        }
        is_within
    }

    /// Returns the count of the requests of `who` that have no entry and are not reported yet.
    pub(super) fn omitted(&mut self, who: &str, now: Instant) -> &mut u64 {
        &mut self.account(who, now).omitted
    }

    fn account(&mut self, who: &str, now: Instant) -> &mut Account {
        if !self.0.contains_key(who) && self.0.len() >= CALLERS_MAX {
            self.0.retain(|_, account| account.full_at.iter().any(|at| *at > now));
        }
        let who = if self.0.contains_key(who) || self.0.len() < CALLERS_MAX { who } else { "" };
        self.0.entry(who.to_owned()).or_insert(Account { full_at: [now; 2], omitted: 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_up_budget_affects_no_other() {
        let (mut budgets, now) = (Budgets::default(), Instant::now());
        let mut left =
            |who, budget, at| (0..).take_while(|_| budgets.take(who, budget, at)).count();
        assert_eq!(left("a", Budget::Requests, now), 100);
        assert_eq!(left("a", Budget::Changes, now), 1_000);
        assert_eq!(left("b", Budget::Requests, now), 100);
        assert_eq!(left("a", Budget::Requests, now + Duration::from_hours(1)), 4);
    }
}
