//! Decides which phase an agent is in. It performs no I/O.

use std::time::Duration;

use purlin_core::Instant;

use crate::{
    experiment::NAME_BYTES_MAX,
    fault::{CONCURRENT_MAX, PAUSE_MS_MAX},
    protocol::{Command, LEASE, Phase},
};

/// How many ended runs are remembered. The oldest is dropped.
const ENDED_MAX: usize = 16;

/// The right of one run to inject faults on this node.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    /// The current phase and its expiry.
    pub(crate) held: Option<(Phase, Instant)>,
    ended: Vec<u64>,
}

/// What the agent must do. Each change first removes the faults of the previous phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Starts the faults and the probes of the phase.
    Inject,
    /// Starts only the probes. A node that did not hold the lease may have had this fault already:
    /// it has restarted, or its lease has expired.
    Observe,
    Release,
}

impl Lease {
    pub(crate) fn step(&mut self, now: Instant, command: &Command) -> Option<Change> {
        let expired = self.held.take_if(|(_, expiry)| *expiry <= now).map(|_| Change::Release);
        let change = match command {
            Command::Status => None,
            Command::Hold(phase) => self.hold(now, phase),
            Command::End(run) => self.end(*run),
        };
        change.or(expired)
    }

    fn hold(&mut self, now: Instant, phase: &Phase) -> Option<Change> {
        let is_valid = phase.faults.len() <= CONCURRENT_MAX
            && phase.experiment.len() <= NAME_BYTES_MAX
            && phase.faults.iter().all(|fault| fault.action.is_within_bounds());
        let change = match &self.held {
            _ if !is_valid || self.ended.contains(&phase.run) => return None,
            None => Some(Change::Observe),
            Some((held, _)) if held == phase => None,
            Some((held, _)) if held.run == phase.run && held.number < phase.number => {
                Some(Change::Inject)
            }
            Some(_) => return None,
        };
        // A one-shot fault may stop the relaying node. The probes must continue meanwhile, and the
        // longer lease prolongs no fault.
        let is_one_shot = matches!(&phase.faults[..], [fault] if fault.action.is_one_shot());
        let extra = Duration::from_millis(if is_one_shot { PAUSE_MS_MAX } else { 0 });
        self.held = Some((phase.clone(), now + LEASE + extra));
        change
    }

    fn end(&mut self, run: Option<u64>) -> Option<Change> {
        let run = run.or_else(|| Some(self.held.as_ref()?.0.run))?;
        self.ended.insert(0, run);
        self.ended.truncate(ENDED_MAX);
        self.held.take_if(|(held, _)| held.run == run).map(|_| Change::Release)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::{Action, Fault};

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn hold(run: u64, number: u64) -> Command {
        Command::Hold(Phase { run, number, ..Phase::default() })
    }

    fn injecting() -> Lease {
        let mut lease = Lease::default();
        assert_eq!(lease.step(at(0), &hold(7, 1)), Some(Change::Observe));
        assert_eq!(lease.step(at(0), &hold(7, 2)), Some(Change::Inject));
        lease
    }

    #[test]
    fn a_fault_ends_one_lease_after_its_last_renewal() {
        let mut lease = injecting();
        assert_eq!(lease.step(at(4), &hold(7, 2)), None);
        assert_eq!(lease.step(at(8), &Command::Status), None);
        assert_eq!(lease.step(at(9), &Command::Status), Some(Change::Release));
    }

    #[test]
    fn an_expired_fault_is_not_injected_again() {
        assert_eq!(injecting().step(at(5), &hold(7, 2)), Some(Change::Observe));
    }

    #[test]
    fn late_commands_and_other_runs_do_not_change_the_lease() {
        let mut lease = injecting();
        for command in [hold(7, 1), hold(8, 3), Command::End(Some(8))] {
            assert_eq!(lease.step(at(4), &command), None);
        }
        assert_eq!(lease.step(at(5), &Command::Status), Some(Change::Release));
    }

    #[test]
    fn a_healed_run_cannot_continue() {
        let mut lease = injecting();
        assert_eq!(lease.step(at(1), &Command::End(None)), Some(Change::Release));
        assert_eq!(lease.step(at(1), &hold(7, 3)), None);
    }

    #[test]
    fn an_agent_refuses_a_fault_that_could_not_heal() {
        for action in [Action::Clock(60_000), Action::Pause(60_000)] {
            let faults = vec![Fault { action, targets: Vec::new(), peers: Vec::new() }];
            let phase = Phase { run: 7, number: 3, faults, ..Phase::default() };
            assert_eq!(injecting().step(at(1), &Command::Hold(phase)), None);
        }
    }
}
