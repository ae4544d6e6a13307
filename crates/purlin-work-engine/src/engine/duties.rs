//! The query on which an idle runner waits.

use super::{Engine, enqueue::estimate_bytes, runners::Runner, tenants::earliest};
use crate::{Duties, Now, RunnerId, Timers};

/// The due cron entries in one answer.
const CRON_PAGE: usize = 100;

impl Engine {
    pub(super) fn duties(
        &self,
        now: Now,
        runner: Option<&RunnerId>,
        cancelling: &[u64],
        known: Timers,
        archives: bool,
    ) -> Duties {
        let leases = self.runners.iter().filter_map(Runner::expires_at).min();
        let mut timers = Timers {
            wall_ms: self.index.timers.first().map(|(at, _)| *at),
            log_ms: earliest(leases, self.tenants.blocked.first().map(|(at, _)| *at)),
        };
        let mut archive = false;
        match (self.header.retention.archive, self.next_expiry()) {
            (true, _) if !archives => {}
            (true, Some(at)) if at <= now.wall_ms => archive = true,
            (_, expiry) => timers.wall_ms = earliest(timers.wall_ms, expiry),
        }
        let tick = timers.wait_ms(now) == Some(0)
            || !self.notifying.is_empty()
            || self.header.rematch_from.is_some();
        let mut duties = Duties { tick, archive, timers, now, ..Duties::default() };
        match self.runners.iter().find(|known| Some(&known.id) == runner) {
            Some(runner) => {
                duties.cancel = runner
                    .cancelling
                    .iter()
                    .copied()
                    .filter(|token| !cancelling.contains(token))
                    .collect();
                self.add_claim_duty(runner, &mut duties);
                self.add_cron_duties(runner, &mut duties);
            }
            None => duties.register = runner.is_some(),
        }
        duties.timers_earlier = earliest(duties.timers.wall_ms, known.wall_ms) != known.wall_ms
            || earliest(duties.timers.log_ms, known.log_ms) != known.log_ms;
        duties
    }

    fn add_claim_duty(&self, runner: &Runner, duties: &mut Duties) {
        duties.claim = runner.probed;
        for (class, _) in self.offers_for(runner) {
            match self.queue(class.queue).block(duties.now.log_ms) {
                Some(block) => duties.timers.log_ms = earliest(duties.timers.log_ms, block.until),
                None => duties.claim = true,
            }
        }
    }

    fn add_cron_duties(&self, runner: &Runner, duties: &mut Duties) {
        for entry in &self.cron {
            let job = &entry.spec.job;
            if !self.kind_names.number(&job.kind).is_some_and(|kind| runner.fits(kind, &[])) {
                continue;
            }
            if entry.next_at.is_none_or(|at| at > duties.now.wall_ms) {
                duties.timers.wall_ms = earliest(duties.timers.wall_ms, entry.next_at);
            } else if duties.cron.len() < CRON_PAGE
                && self.check_not_draining(job).is_ok()
                && self.check_capacity(1, estimate_bytes(job)).is_ok()
            {
                duties.cron.push(self.cron_view(entry));
            }
        }
    }
}
