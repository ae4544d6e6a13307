//! What happens during a drill, and when: drawn from a seed, or read from its text.

use std::{fmt, str::FromStr, time::Duration};

use clap::ValueEnum;
use purlin::core::Rng;

/// An operator's action, or a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Action {
    /// Drain one node, and start it again
    Restart,
    /// Replace the disk of one node
    ReplaceDisk,
    /// Replace the disks of all nodes, one after the other
    ReplaceAllDisks,
    /// Add a node, and remove another
    ReplaceMachine,
    /// Add a node and destroy another, whose votes the autopilot must move
    LoseMachine,
    /// Lose two of three machines, and recover on the third
    LoseMajority,
    /// As lose-majority, but the third machine has missed a re-shard, and the lost ones return with their disks
    LoseAndReturn,
    /// Lose all machines, and restore the last backup into a new cluster
    Restore,
    /// Restart each node with release 2 of the shop
    Deploy,
    /// Restart each node with release 1 of the shop
    RollBack,
    /// Restart each node with this Purlin; needs --earlier
    Upgrade,
    /// Restart each node with the earlier Purlin; needs --earlier
    Downgrade,
    /// Replace the authority, all certificates and the gossip key; only on processes
    RotateKeys,
    /// Take a backup
    Backup,
    /// Change the number of shards
    Reshard,
    /// Hand the tenant over to the other cell. Only a run with this action has cells
    Handover,
    /// Kill a node, and start it again some seconds later
    Crash,
    /// Switch off all machines at once, and start them again
    PowerCut,
    /// Freeze a node for some seconds
    Pause,
    /// Cut a node off from the others for some seconds
    Partition,
    /// Let a node receive nothing from the others for some seconds
    OneWay,
    /// Let a node lose a share of its packets for some seconds
    PacketLoss,
    /// Fill the disk of a node for some seconds
    FullDisk,
    /// Slow the flushes of a node for some seconds; only in the simulator
    SlowDisk,
    /// Fail a flush of a node, and restart it some seconds later; only in the simulator
    FailedFlush,
    /// Set the wall clock of a node off for some seconds; only in the simulator
    ClockJump,
    /// Take all streams of a node without reading them, and write without a pause
    GreedyClient,
}

/// The steps of one lane run in turn. Those of different lanes overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Machines,
    Data,
    Tenants,
    Faults,
}

impl Action {
    pub(crate) fn lane(self) -> Lane {
        match self {
            Self::Restart
            | Self::ReplaceDisk
            | Self::ReplaceAllDisks
            | Self::ReplaceMachine
            | Self::LoseMachine
            | Self::LoseMajority
            | Self::LoseAndReturn
            | Self::Restore
            | Self::Deploy
            | Self::RollBack
            | Self::Upgrade
            | Self::Downgrade
            | Self::RotateKeys => Lane::Machines,
            Self::Backup | Self::Reshard => Lane::Data,
            Self::Handover => Lane::Tenants,
            Self::Crash
            | Self::PowerCut
            | Self::Pause
            | Self::Partition
            | Self::OneWay
            | Self::PacketLoss
            | Self::FullDisk
            | Self::SlowDisk
            | Self::FailedFlush
            | Self::ClockJump
            | Self::GreedyClient => Lane::Faults,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no action is hidden").get_name())
    }
}

/// One action of a schedule. Its text is `PAUSE_MS:ACTION:SEED`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step {
    /// The time from the beginning of the previous step. The step also waits for its lane.
    pub(crate) pause: Duration,
    pub(crate) action: Action,
    /// The seed of the step's own choices, so that removing another step changes none of them.
    pub(crate) choices: u64,
}

/// A schedule that is drawn from at most this many actions has each of them.
const FEW: usize = 4;

/// The text of a schedule without steps. Empty text is refused, because it is usually a mistake.
const NO_STEPS: &str = "none";

/// The steps of one run, in the order in which they begin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schedule(pub(crate) Vec<Step>);

impl Schedule {
    /// Draws up to seven steps from `actions`, which must not be empty.
    ///
    /// A run uses at most two kinds of action of each lane. Some faults need one action several times, and
    /// a known fault of one action would hide the others (Groce et al. 2012, swarm testing).
    #[must_use]
    pub fn draw(seed: u64, actions: &[Action]) -> Self {
        let (mut rng, mut all, mut drawn) = (Rng::from_seed(seed), actions.to_vec(), Vec::new());
        rng.shuffle(&mut all);
        for lanes in [&[Lane::Machines][..], &[Lane::Data, Lane::Tenants], &[Lane::Faults]] {
            let count = if lanes == [Lane::Faults] || lanes == [Lane::Machines] {
                1 + rng.below(2)
            } else {
                rng.below(2)
            };
            // A user who names a few actions wants all of them.
            let count = if all.len() <= FEW { FEW } else { count };
            drawn.extend(all.iter().filter(|it| lanes.contains(&it.lane())).take(count));
        }
        let kinds = if drawn.is_empty() { all } else { drawn.clone() };
        drawn.extend((0..1 + rng.below(2)).map(|_| kinds[rng.below(kinds.len())]));
        rng.shuffle(&mut drawn);
        let step = |action| {
            let pause_max_ms = if rng.chance(0.4) { 300 } else { 4_000 };
            let pause = Duration::from_millis(rng.below(pause_max_ms) as u64);
            Step { pause, action, choices: rng.next_u64() % 1_000 }
        };
        Self(drawn.into_iter().map(step).collect())
    }

    /// Lists the action of each step.
    pub fn actions(&self) -> impl Iterator<Item = Action> {
        self.0.iter().map(|step| step.action)
    }

    pub(crate) fn has(&self, action: Action) -> bool {
        self.actions().any(|it| it == action)
    }

    /// Removes each step without which the schedule still `fails`.
    #[must_use]
    pub fn shorten(mut self, mut fails: impl FnMut(&Self) -> bool) -> Self {
        // Removing a late step does not change what happens before it, so those go first.
        for at in (0..self.0.len()).rev() {
            let mut shorter = self.clone();
            shorter.0.remove(at);
            if fails(&shorter) {
                self = shorter;
            }
        }
        self
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |it: &Step| format!("{}:{}:{}", it.pause.as_millis(), it.action, it.choices);
        let steps = self.0.iter().map(text).collect::<Vec<_>>().join(" ");
        f.write_str(if steps.is_empty() { NO_STEPS } else { &steps })
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let step = |word: &str| {
            let [pause, action, choices] = word.split(':').collect::<Vec<_>>().try_into().ok()?;
            let pause = Duration::from_millis(u32::from_str(pause).ok()?.into());
            Some(Step {
                pause,
                action: Action::from_str(action, true).ok()?,
                choices: choices.parse().ok()?,
            })
        };
        let invalid = |word| {
            format!(
                "{word:?} is not PAUSE_MS:ACTION:SEED, such as 500:backup:7, with a pause below 2^32; --help lists the actions"
            )
        };
        let words = text.split(|it: char| it.is_whitespace() || it == ',' || it == ';');
        let mut words = words.filter(|word| !word.is_empty()).peekable();
        words.peek().ok_or_else(|| {
            format!("it has no step; for a run without actions, pass the word {NO_STEPS:?}")
        })?;
        let words = words.filter(|word| *word != NO_STEPS);
        words
            .map(|word| step(word).ok_or_else(|| invalid(word)))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_schedule_gives_the_same_schedule() {
        for seed in 0..50 {
            let schedule = Schedule::draw(seed, Action::value_variants());
            assert_eq!(schedule.to_string().parse(), Ok(schedule));
        }
    }

    #[test]
    fn each_action_is_drawn_and_a_few_are_always_drawn() {
        let few = [Action::Backup, Action::Restore, Action::Crash];
        let draw = |actions| (0..100).map(move |seed| Schedule::draw(seed, actions));
        let all = Vec::from_iter(draw(Action::value_variants()));
        assert!(Action::value_variants().iter().all(|action| all.iter().any(|it| it.has(*action))));
        assert!(draw(&few).all(|schedule| few.iter().all(|action| schedule.has(*action))));
    }

    #[test]
    fn an_invalid_step_is_named() {
        let error = "5:backup:1 5:reboot:1".parse::<Schedule>().unwrap_err();
        assert!(error.starts_with("\"5:reboot:1\" is not"), "{error}");
    }

    #[test]
    fn only_the_word_none_is_a_schedule_without_steps() {
        assert!(" ".parse::<Schedule>().is_err());
        assert_eq!(Schedule::default().to_string().parse(), Ok(Schedule::default()));
    }

    #[test]
    fn shortening_keeps_only_the_steps_that_the_failure_needs() {
        let schedule: Schedule = "1:crash:1 2:backup:2 3:pause:3 4:restore:4".parse().unwrap();
        let short = schedule.shorten(|it| it.has(Action::Backup) && it.has(Action::Restore));
        assert_eq!(short.to_string(), "2:backup:2 4:restore:4");
    }
}
