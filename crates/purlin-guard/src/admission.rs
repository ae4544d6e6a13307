//! Combines the parts that admit or refuse an attempt, and counts the results. No I/O.

use purlin_core::Instant;

use crate::{
    BreakerState, Completion, GuardSnapshot, Policy, Priority, Reason, breaker::Circuit,
    rate::TokenBucket, shedding::AdaptiveLimit,
};

/// The mutable state of a guard.
#[derive(Debug)]
pub(crate) struct Admission {
    bulkhead: Option<u32>,
    adaptive: Option<AdaptiveLimit>,
    circuit: Option<Circuit>,
    pub(crate) bucket: Option<TokenBucket>,
    pub(crate) counts: GuardSnapshot,
}

/// The record of an admitted attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket {
    pub(crate) started: Instant,
    breaker_generation: u32,
}

impl Admission {
    pub(crate) fn new(name: &str, policy: &Policy, now: Instant) -> Self {
        Self {
            bulkhead: policy.bulkhead,
            adaptive: policy.shedding.map(AdaptiveLimit::new),
            circuit: policy.breaker.map(Circuit::new),
            bucket: policy.rate.map(|rate| TokenBucket::new(rate, now)),
            counts: GuardSnapshot {
                name: name.to_owned(),
                attempts_max: policy.attempts_max(),
                has_budget: policy.budget.is_some(),
                ..GuardSnapshot::default()
            },
        }
    }

    /// Checks the concurrency limits. They need no clock reading, which keeps shedding cheap.
    pub(crate) fn check_limits(&self, priority: Priority) -> Result<(), Reason> {
        let in_flight = self.counts.in_flight;
        if let Some(limit) = self.bulkhead.filter(|limit| in_flight >= *limit) {
            return Err(Reason::BulkheadFull { limit });
        }
        self.adaptive.as_ref().map_or(Ok(()), |adaptive| adaptive.check(in_flight, priority))
    }

    /// Starts an attempt that passed `check_limits`. A refusal uses neither a probe nor a token.
    pub(crate) fn start(&mut self, now: Instant) -> Result<Ticket, Reason> {
        if let Some(circuit) = &self.circuit {
            circuit.check(now)?;
        }
        if let Some(bucket) = &mut self.bucket {
            bucket.take(now)?;
        }
        self.counts.attempts += 1;
        self.counts.in_flight += 1;
        let breaker_generation = self.circuit.as_mut().map_or(0, |circuit| circuit.start(now));
        Ok(Ticket { started: now, breaker_generation })
    }

    /// Records the end of an attempt. Returns the breaker's state if it opened or closed.
    pub(crate) fn finish(
        &mut self,
        now: Instant,
        ticket: Ticket,
        completion: Completion,
    ) -> Option<BreakerState> {
        if let Some(adaptive) = &mut self.adaptive {
            adaptive.finish(ticket.started, now, self.counts.in_flight, completion);
        }
        self.counts.in_flight -= 1;
        match completion {
            Completion::Success => self.counts.successes += 1,
            Completion::Failure | Completion::Overloaded => self.counts.failures += 1,
            Completion::Late => self.counts.late += 1,
            Completion::Cancelled => {}
        }
        self.circuit.as_mut()?.finish(now, ticket.breaker_generation, completion)
    }

    pub(crate) fn snapshot(&self, now: Instant) -> GuardSnapshot {
        GuardSnapshot {
            breaker: self.circuit.as_ref().map(|circuit| circuit.state(now)),
            breaker_opened: self.circuit.as_ref().map_or(0, |circuit| circuit.opened),
            limit: self.adaptive.iter().map(|adaptive| adaptive.limit).chain(self.bulkhead).min(),
            rate_per_second: self.bucket.as_ref().map(TokenBucket::per_second),
            ..self.counts.clone()
        }
    }
}
