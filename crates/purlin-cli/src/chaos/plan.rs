//! The fault schedule, generated from a seed independently of how the cluster behaves.

use std::time::Duration;

use clap::ValueEnum;
use purlin::core::Rng;

/// The range of the fault-free pause before each step. It is long enough for an election to finish,
/// but short enough for the next fault to hit one sometimes.
const QUIET: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(1500));
/// The range of a step's duration. Elections take tenths of a second, and client leases last 2 s.
const LASTS: (Duration, Duration) = (Duration::from_millis(1000), Duration::from_millis(4000));
/// The probability that a step draws a second, simultaneous fault.
const SECOND_FAULT_PROBABILITY: f64 = 0.25;
/// The range of the datagram loss rate, in percent.
const LOST_PERCENT: (u32, u32) = (10, 50);

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Kind {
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
    pub(crate) fn as_str(self) -> &'static str {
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

/// One fault to inject. Nodes are numbered from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill(Vec<usize>),
    Pause(usize),
    Cut { one: Vec<usize>, other: Vec<usize> },
    OneWay { from: Vec<usize>, to: Vec<usize> },
    Loss { percent: u32 },
    Disk(usize),
}

impl Fault {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Kill(_) => Kind::Kill,
            Self::Pause(_) => Kind::Pause,
            Self::Cut { .. } => Kind::Cut,
            Self::OneWay { .. } => Kind::OneWay,
            Self::Loss { .. } => Kind::Loss,
            Self::Disk(_) => Kind::Disk,
        }
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = |nodes: &[usize]| {
            let names: Vec<String> = nodes.iter().map(|node| format!("n{node}")).collect();
            names.join(" ")
        };
        match self {
            Self::Kill(nodes) => write!(f, "{} killed", names(nodes)),
            Self::Pause(node) => write!(f, "n{node} paused"),
            Self::Cut { one, other } => {
                write!(f, "{} partitioned from {}", names(one), names(other))
            }
            Self::OneWay { from, to } => {
                write!(f, "packets from {} to {} dropped", names(from), names(to))
            }
            Self::Loss { percent } => write!(f, "{percent} % of all datagrams lost"),
            Self::Disk(node) => write!(f, "disk of n{node} full"),
        }
    }
}

/// A fault-free pause, followed by faults that begin and end together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) quiet: Duration,
    pub(crate) faults: Vec<Fault>,
    pub(crate) lasts: Duration,
}

/// An infinite sequence of steps, determined by the seed, the node count and the kinds of fault.
#[derive(Debug)]
pub(crate) struct Plan {
    rng: Rng,
    nodes: usize,
    kinds: Vec<Kind>,
    /// The kinds left to draw, shuffled. Each kind is drawn once before any repeats.
    deck: Vec<Kind>,
}

impl Plan {
    /// # Panics
    /// If `kinds` is empty or there are fewer than two nodes.
    pub(crate) fn new(seed: u64, nodes: usize, kinds: Vec<Kind>) -> Self {
        assert!(!kinds.is_empty() && nodes >= 2, "{kinds:?} on {nodes} nodes");
        Self { rng: Rng::from_seed(seed), nodes, kinds, deck: Vec::new() }
    }

    pub(crate) fn next(&mut self) -> Step {
        let mut faults = vec![self.fault()];
        if self.rng.chance(SECOND_FAULT_PROBABILITY) {
            let second = self.fault();
            // Two faults of the same kind could undo each other.
            if second.kind() != faults[0].kind() {
                faults.push(second);
            }
        }
        let mut between =
            |(least, most): (Duration, Duration)| least + self.rng.jitter(most - least);
        Step { quiet: between(QUIET), lasts: between(LASTS), faults }
    }

    fn fault(&mut self) -> Fault {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.rng.shuffle(&mut self.deck);
        }
        match self.deck.pop().expect("the deck was just refilled") {
            Kind::Kill => {
                // Sometimes kill all nodes at once, which loses all state held only in memory.
                let many = if self.rng.chance(0.2) { self.nodes } else { 1 };
                Fault::Kill(self.some(many).0)
            }
            Kind::Pause => Fault::Pause(1 + self.rng.below(self.nodes)),
            Kind::Cut => {
                let many = 1 + self.rng.below(self.nodes - 1);
                let (one, other) = self.some(many);
                Fault::Cut { one, other }
            }
            Kind::OneWay => {
                let many = 1 + self.rng.below(self.nodes - 1);
                let (from, to) = self.some(many);
                Fault::OneWay { from, to }
            }
            Kind::Loss => {
                let (least, most) = LOST_PERCENT;
                let more = self.rng.below((most - least) as usize + 1);
                Fault::Loss {
                    percent: least + u32::try_from(more).expect("a percentage fits in u32"),
                }
            }
            Kind::Disk => Fault::Disk(1 + self.rng.below(self.nodes)),
        }
    }

    /// Picks `many` nodes at random. Returns them and the remaining nodes.
    fn some(&mut self, many: usize) -> (Vec<usize>, Vec<usize>) {
        let mut nodes: Vec<usize> = (1..=self.nodes).collect();
        self.rng.shuffle(&mut nodes);
        let mut others = nodes.split_off(many);
        nodes.sort_unstable();
        others.sort_unstable();
        (nodes, others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(seed: u64) -> Vec<Step> {
        let mut plan = Plan::new(seed, 3, Kind::value_variants().to_vec());
        (0..200).map(|_| plan.next()).collect()
    }

    #[test]
    fn the_seed_determines_the_faults() {
        assert_eq!(steps(7), steps(7));
        assert_ne!(steps(7), steps(8));
    }

    #[test]
    fn every_kind_comes_up_before_any_comes_twice() {
        let kinds = Kind::value_variants();
        let drawn = steps(3).into_iter().flat_map(|step| step.faults).map(|fault| fault.kind());
        let mut first: Vec<Kind> = drawn.take(kinds.len()).collect();
        first.sort_unstable();
        assert_eq!(first, kinds);
    }

    #[test]
    fn a_partition_divides_all_nodes_into_two_sides() {
        for fault in steps(5).into_iter().flat_map(|step| step.faults) {
            if let Fault::Cut { one, other } | Fault::OneWay { from: one, to: other } = fault {
                let mut all = [one.clone(), other.clone()].concat();
                all.sort_unstable();
                assert!(!one.is_empty() && !other.is_empty());
                assert_eq!(all, [1, 2, 3]);
            }
        }
    }
}
