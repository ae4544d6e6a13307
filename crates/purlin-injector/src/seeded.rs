//! Draws a schedule from a seed, independently of how the cluster behaves.

use std::time::Duration;

use clap::ValueEnum;
use purlin_chaos::run::{Action, DATAGRAMS, Fault, Step, Traffic};
use purlin_core::Rng;

use crate::injector::millis;

/// The longest run. The schedule and the report hold about 25,000 steps for each day.
pub const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The range of the fault-free pause before each step. It is long enough for an election to finish,
/// but short enough for the next fault to hit one sometimes.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(1500));
/// The range of a step's duration. Elections take tenths of a second, and client leases last 2 s.
const LASTS: (Duration, Duration) = (Duration::from_millis(1000), Duration::from_millis(4000));
/// The probability that a step draws a second, simultaneous fault.
const SECOND_FAULT_PROBABILITY: f64 = 0.25;
/// The range of the datagram loss rate, in percent.
const LOST_PERCENT: (usize, usize) = (10, 50);

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// Nodes are killed with `kill -9` and started again
    Kill,
    /// A node is paused with SIGSTOP and later resumed
    Pause,
    /// The network is partitioned in two, in both directions
    Cut,
    /// Packets between two sets of nodes are dropped in one direction only
    OneWay,
    /// A share of all datagrams is lost
    Loss,
    /// The disk of a node fills up
    Disk,
}

impl Kind {
    /// Classifies a fault of a seeded schedule.
    pub(crate) fn of(fault: &Fault) -> Self {
        match &fault.action {
            Action::Kill => Self::Kill,
            Action::Pause(_) => Self::Pause,
            Action::Drop(_, Traffic { channel: Some(_), .. }) => Self::Loss,
            Action::Drop(_, Traffic { received: true, .. }) => Self::Cut,
            Action::Drop(..) => Self::OneWay,
            Action::FailWrites => Self::Disk,
            other => unreachable!("no seed draws {other:?}"),
        }
    }

    /// Returns the name in `--faults` and in reports.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Cut => "cut",
            Self::OneWay => "one-way",
            Self::Loss => "loss",
            Self::Disk => "disk",
        }
    }
}

/// Draws steps until their pauses and durations add up to `duration`.
///
/// # Panics
/// If `kinds` is empty, there are fewer than two nodes, or `duration` exceeds [`DURATION_MAX`].
pub(crate) fn schedule(seed: u64, nodes: usize, kinds: Vec<Kind>, duration: Duration) -> Vec<Step> {
    assert!(!kinds.is_empty() && nodes >= 2, "{kinds:?} on {nodes} nodes");
    assert!(duration <= DURATION_MAX, "{duration:?} exceeds limit {DURATION_MAX:?}");
    let mut generator = Generator { rng: Rng::from_seed(seed), nodes, kinds, deck: Vec::new() };
    // Count planned time, so that a seed gives the same faults on a busy machine.
    let (mut steps, mut left) = (Vec::new(), duration);
    while !left.is_zero() {
        let mut faults = generator.faults();
        let (pause, lasts) = (generator.between(PAUSE), generator.between(LASTS));
        for fault in &mut faults {
            if let Action::Pause(ms) = &mut fault.action {
                *ms = millis(lasts);
            }
        }
        let duration = Duration::from_millis(millis(lasts));
        steps.push(Step { pause: pause.min(left), faults, duration });
        left = left.saturating_sub(pause + lasts);
    }
    steps
}

struct Generator {
    rng: Rng,
    nodes: usize,
    kinds: Vec<Kind>,
    /// The kinds left to draw, shuffled. Each kind is drawn once before any repeats.
    deck: Vec<Kind>,
}

impl Generator {
    fn faults(&mut self) -> Vec<Fault> {
        let mut faults = vec![self.fault()];
        if self.rng.chance(SECOND_FAULT_PROBABILITY) {
            let second = self.fault();
            // Two faults of the same kind could undo each other.
            if Kind::of(&second) != Kind::of(&faults[0]) {
                faults.push(second);
            }
        }
        faults
    }

    fn between(&mut self, (least, most): (Duration, Duration)) -> Duration {
        least + self.rng.jitter(most - least)
    }

    fn fault(&mut self) -> Fault {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.rng.shuffle(&mut self.deck);
        }
        let on = |action, targets| Fault { action, targets, peers: Vec::new() };
        match self.deck.pop().expect("the deck was just refilled") {
            Kind::Kill => {
                // Sometimes kill all nodes at once, which loses all state held only in memory.
                let many = if self.rng.chance(0.2) { self.nodes } else { 1 };
                on(Action::Kill, self.some(many).0)
            }
            // The length is drawn later, with the step.
            Kind::Pause => on(Action::Pause(0), self.one()),
            kind @ (Kind::Cut | Kind::OneWay) => {
                let many = 1 + self.rng.below(self.nodes - 1);
                let (targets, peers) = self.some(many);
                let traffic = Traffic { sent: true, received: kind == Kind::Cut, channel: None };
                Fault { action: Action::Drop(100, traffic), targets, peers }
            }
            Kind::Loss => {
                let (least, most) = LOST_PERCENT;
                let percent = least + self.rng.below(most - least + 1);
                let channel = Some(DATAGRAMS.to_owned());
                let traffic = Traffic { sent: true, received: true, channel };
                let all = names((1..=self.nodes).collect());
                Fault {
                    action: Action::Drop(percent as u64, traffic),
                    targets: all.clone(),
                    peers: all,
                }
            }
            Kind::Disk => on(Action::FailWrites, self.one()),
        }
    }

    fn one(&mut self) -> Vec<String> {
        names(vec![1 + self.rng.below(self.nodes)])
    }

    /// Picks `many` nodes at random. Returns them and the remaining nodes.
    fn some(&mut self, many: usize) -> (Vec<String>, Vec<String>) {
        let mut nodes: Vec<usize> = (1..=self.nodes).collect();
        self.rng.shuffle(&mut nodes);
        let others = nodes.split_off(many);
        (names(nodes), names(others))
    }
}

fn names(mut nodes: Vec<usize>) -> Vec<String> {
    nodes.sort_unstable();
    nodes.iter().map(|node| format!("n{node}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(seed: u64) -> Vec<Step> {
        schedule(seed, 3, Kind::value_variants().to_vec(), Duration::from_secs(700))
    }

    #[test]
    fn the_seed_determines_the_faults() {
        assert_eq!(steps(7), steps(7));
        assert_ne!(steps(7), steps(8));
    }

    #[test]
    fn a_seed_gives_the_faults_that_it_gave_in_the_last_release() {
        let describe = |step: &Step| {
            let faults: Vec<_> = step.faults.iter().map(Fault::to_string).collect();
            format!("{:.1} s: {}", step.duration.as_secs_f64(), faults.join("; "))
        };
        let steps = schedule(7, 3, Kind::value_variants().to_vec(), Duration::from_secs(22));
        assert_eq!(
            steps.iter().map(describe).collect::<Vec<_>>(),
            [
                "2.6 s: fail disk writes on n1",
                "2.4 s: kill n3",
                "1.3 s: drop all traffic between n2 and n1, n3",
                "3.6 s: drop 13 % of the traffic between n1, n2, n3 and n1, n2, n3 (datagrams only)",
                "2.9 s: drop all traffic from n2 to n1, n3",
                "1.7 s: pause n1; drop all traffic between n1 and n2, n3",
                "1.8 s: pause n3",
            ]
        );
    }

    #[test]
    fn every_kind_comes_up_before_any_comes_twice() {
        let kinds = Kind::value_variants();
        let drawn = steps(3).into_iter().flat_map(|step| step.faults).map(|fault| Kind::of(&fault));
        let mut first: Vec<Kind> = drawn.take(kinds.len()).collect();
        first.sort_unstable();
        assert_eq!(first, kinds);
    }

    #[test]
    fn a_partition_divides_all_nodes_into_two_sides() {
        for fault in steps(5).into_iter().flat_map(|step| step.faults) {
            if matches!(Kind::of(&fault), Kind::Cut | Kind::OneWay) {
                assert!(!fault.targets.is_empty() && !fault.peers.is_empty());
                let mut all = [fault.targets, fault.peers].concat();
                all.sort_unstable();
                assert_eq!(all, ["n1", "n2", "n3"]);
            }
        }
    }
}
