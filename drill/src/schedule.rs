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
    /// Lose two of three machines, and recover on the third
    LoseMajority,
    /// Lose all machines, and restore the last backup into a new cluster
    Restore,
    /// Restart each node with release 2 of the shop
    Deploy,
    /// Restart each node with release 1 of the shop
    RollBack,
    /// Take a backup
    Backup,
    /// Change the number of shards
    Reshard,
    /// Kill a node, and start it again some seconds later
    Crash,
    /// Switch off all machines at once, and start them again
    PowerCut,
    /// Freeze a node for some seconds
    Pause,
    /// Cut a node off from the others for some seconds
    Partition,
    /// Fill the disk of a node for some seconds
    FullDisk,
}

/// The steps of one lane run in turn. Those of different lanes overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Machines,
    Data,
    Faults,
}

impl Action {
    pub(crate) fn lane(self) -> Lane {
        match self {
            Self::Restart
            | Self::ReplaceDisk
            | Self::ReplaceAllDisks
            | Self::ReplaceMachine
            | Self::LoseMajority
            | Self::Restore
            | Self::Deploy
            | Self::RollBack => Lane::Machines,
            Self::Backup | Self::Reshard => Lane::Data,
            Self::Crash | Self::PowerCut | Self::Pause | Self::Partition | Self::FullDisk => {
                Lane::Faults
            }
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no action is hidden").get_name())
    }
}

/// One action of a schedule. Its text is `PAUSE_MS:ACTION:CHOICES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step {
    /// The time from the beginning of the previous step. The step also waits for its lane.
    pub(crate) pause: Duration,
    pub(crate) action: Action,
    /// The seed of the step's own choices, so that removing another step changes none of them.
    pub(crate) choices: u64,
}

/// The steps of one run, in the order in which they begin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schedule(pub(crate) Vec<Step>);

impl Schedule {
    /// Draws three to six steps from `actions`, which must not be empty.
    ///
    /// A run uses only a few kinds of action. Some faults need one action several times, and a known
    /// fault of one action would hide the others (Groce et al. 2012, swarm testing).
    #[must_use]
    pub fn draw(seed: u64, actions: &[Action]) -> Self {
        let (mut rng, mut actions) = (Rng::from_seed(seed), actions.to_vec());
        rng.shuffle(&mut actions);
        actions.truncate(2 + rng.below(3));
        let count = 3 + rng.below(4);
        let mut step = || {
            let pause_max_ms = if rng.chance(0.3) { 300 } else { 4_000 };
            let pause = Duration::from_millis(rng.below(pause_max_ms) as u64);
            Step {
                pause,
                action: actions[rng.below(actions.len())],
                choices: rng.next_u64() % 1_000,
            }
        };
        Self((0..count).map(|_| step()).collect())
    }

    pub(crate) fn has(&self, action: Action) -> bool {
        self.0.iter().any(|step| step.action == action)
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
        f.write_str(&self.0.iter().map(text).collect::<Vec<_>>().join(" "))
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
                "{word:?} is not PAUSE_MS:ACTION:CHOICES, such as 500:backup:7; --help lists the actions"
            )
        };
        let words = text.split([' ', ',']).filter(|word| !word.is_empty());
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
    fn an_invalid_step_is_named() {
        let error = "5:backup:1 5:reboot:1".parse::<Schedule>().unwrap_err();
        assert!(error.starts_with("\"5:reboot:1\" is not"), "{error}");
    }

    #[test]
    fn shortening_keeps_only_the_steps_that_the_failure_needs() {
        let schedule: Schedule = "1:crash:1 2:backup:2 3:pause:3 4:restore:4".parse().unwrap();
        let short = schedule.shorten(|it| it.has(Action::Backup) && it.has(Action::Restore));
        assert_eq!(short.to_string(), "2:backup:2 4:restore:4");
    }
}
