//! A test helper that checks whether a machine is deterministic.
//!
//! Diverged members silently give different answers after a leader change. Applying the same
//! commands to two replicas quickly exposes the usual causes: a clock, a random number, hash map
//! order, or a field missing from the snapshot.
//!
//! # Source
//! Ra requires machines to be pure, but does not check it.

use std::{collections::VecDeque, fmt, time::Duration};

use purlin_core::WallTime;

use crate::{
    erased::{Applied, ErasedMachine, Position},
    hosted::{Hosted, Request, Response, Stamp},
    machine::{Effect, LogTime, Machine},
};

/// The term in which everything is applied.
const TERM: u64 = 1;

/// Maximum number of entries applied per command, because a machine may append follow-up commands
/// endlessly. The rest are applied with the next command.
const ENTRIES_MAX: usize = 1_000;

/// A defect that a replay found in a machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// Two members that applied the same entries differ.
    #[error("command {command} leaves two members with different {what}")]
    Differs {
        /// The command's position, from 0. The cause may also be a timer that was due before it, or
        /// a follow-up of an earlier command.
        command: usize,
        /// What differs.
        what: Difference,
    },
    /// A command panics, which would halt the group.
    #[error("command {command} panics: {why}")]
    Panics {
        /// The command's position, from 0.
        command: usize,
        /// The panic message.
        why: String,
    },
    /// A command cannot be decoded from its own encoding.
    #[error("command {command} cannot be read back: {why}")]
    Undecodable {
        /// The command's position, from 0.
        command: usize,
        /// The decoding error.
        why: String,
    },
    /// A snapshot cannot be written or read back.
    #[error("the snapshot after command {command} cannot be used: {why}")]
    Snapshot {
        /// The position of the command after which the snapshot was taken, from 0.
        command: usize,
        /// The error from writing or restoring the snapshot.
        why: String,
    },
}

/// What differs between two members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Difference {
    /// The replies to the command.
    Replies,
    /// The issued effects.
    Effects,
    /// The contents of their snapshots.
    States,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Replies => "replies",
            Self::Effects => "effects",
            Self::States => "states",
        })
    }
}

/// Applies `commands` to two members and compares them after each. Each `Duration` is the time that
/// passes before its command. One member is restored from a snapshot every time. Returns the final
/// machine.
///
/// The group runs the machine's newest version. Timers fire, follow-up commands are applied, and
/// messages are discarded. Each entry costs two snapshots and a restore, so keep the state small.
///
/// # Errors
/// [`ReplayError`] for the first command that shows a defect.
///
/// # Example
/// ```
/// # mod purlin { pub use purlin_consensus as consensus; }
/// # use std::time::Duration;
/// # use purlin::consensus::{Effects, Machine, Meta, snapshot::{SnapshotError, SnapshotReader, SnapshotWriter}};
/// # #[derive(Debug, Default)]
/// # struct Counter(u64);
/// # impl Machine for Counter {
/// #     const NAME: &'static str = "counter";
/// #     const VERSION: u32 = 1;
/// #     type Command = u64;
/// #     type Reply = u64;
/// #     fn apply(&mut self, _: &Meta, by: u64, _: &mut Effects) -> u64 {
/// #         self.0 += by;
/// #         self.0
/// #     }
/// #     fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> std::io::Result<()> {
/// #         into.record(&self.0)
/// #     }
/// #     fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
/// #         Ok(Self(from.record()?))
/// #     }
/// # }
/// use purlin::consensus::replay::replay;
///
/// let every = Duration::from_millis(10);
/// let counter = replay::<Counter>((1..=4).map(|by| (every, by)))?;
/// assert_eq!(counter.0, 10);
/// # Ok::<(), purlin::consensus::replay::ReplayError>(())
/// ```
pub fn replay<M: Machine>(
    commands: impl IntoIterator<Item = (Duration, M::Command)>,
) -> Result<M, ReplayError> {
    let mut members = Members::<M>::default();
    members.apply(0, Request::Upgrade { to: M::VERSION })?;
    for (number, (pause, command)) in commands.into_iter().enumerate() {
        members.time = members.time.after(pause);
        members.apply(number, Hosted::<M>::request(&command, None))?;
    }
    Ok(members.one.into_machine())
}

/// Two members of one group.
struct Members<M> {
    one: Hosted<M>,
    other: Hosted<M>,
    index: u64,
    time: LogTime,
    /// The requests that the leader has yet to append.
    waiting: VecDeque<Request>,
}

impl<M: Machine> Default for Members<M> {
    fn default() -> Self {
        let (one, other) = (Hosted::new(), Hosted::new());
        Self { one, other, index: 0, time: LogTime::ZERO, waiting: VecDeque::new() }
    }
}

impl<M: Machine> Members<M> {
    /// Applies `request` for command `number`, and whatever is appended because of it.
    fn apply(&mut self, number: usize, request: Request) -> Result<(), ReplayError> {
        self.waiting.push_back(request);
        for _ in 0..ENTRIES_MAX {
            let Some(request) = self.waiting.pop_front() else { break };
            for issued in self.apply_one(number, &request)?.effects {
                self.waiting.push_back(match issued.effect {
                    Effect::Append => Request::Appended { key: issued.key },
                    Effect::Send { .. } => Request::Ran { through: issued.key },
                });
            }
        }
        Ok(())
    }

    fn apply_one(&mut self, number: usize, request: &Request) -> Result<Applied, ReplayError> {
        self.index += 1;
        let at = Position { group: 1, index: self.index, term: TERM };
        let wall = WallTime::from_millis(self.time.as_millis());
        let entry = Stamp { term: TERM, time: self.time, wall }.entry(&request.encode());
        let apply = |member: &mut Hosted<M>| {
            member.apply(at, &entry).expect("this release wrote the entry and supports its version")
        };
        let (applied, other) = (apply(&mut self.one), apply(&mut self.other));
        if let Some((_, why)) = self.one.status().halted {
            return Err(ReplayError::Panics { command: number, why });
        }
        if let Ok(Response::Undecodable { why }) = Response::decode(&applied.answer) {
            return Err(ReplayError::Undecodable { command: number, why });
        }
        let differs = |what| Err(ReplayError::Differs { command: number, what });
        if applied.answer != other.answer {
            return differs(Difference::Replies);
        }
        if applied.effects != other.effects {
            return differs(Difference::Effects);
        }
        let unusable = |why: String| ReplayError::Snapshot { command: number, why };
        let (mut kept, mut others) = (Vec::new(), Vec::new());
        self.one.snapshot(&mut kept).map_err(|error| unusable(error.to_string()))?;
        self.other.snapshot(&mut others).map_err(|error| unusable(error.to_string()))?;
        if kept != others {
            return differs(Difference::States);
        }
        self.other.restore(&mut kept.as_slice()).map_err(|cut| unusable(cut.to_string()))?;
        Ok(applied)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use minicbor::{Decode, Encode};

    use super::*;
    use crate::{
        machine::{Effects, Meta},
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    };

    /// A machine whose commands break each of the rules.
    #[derive(Debug, Default)]
    struct Nondeterministic {
        /// Written to snapshots in hash map order.
        seen: HashMap<u64, u64>,
        /// Missing from snapshots.
        lost: u64,
        sum: u64,
    }

    #[derive(Debug, Clone, Encode, Decode)]
    enum TestCommand {
        #[n(0)]
        Add(#[n(0)] u64),
        #[n(1)]
        See(#[n(0)] u64),
        #[n(2)]
        AddLost,
        #[n(3)]
        Panic,
        #[n(4)]
        Again,
        #[n(5)]
        Later,
    }

    impl Machine for Nondeterministic {
        const NAME: &'static str = "careless";
        const VERSION: u32 = 2;
        type Command = TestCommand;
        type Reply = u64;

        fn apply(&mut self, _: &Meta, act: TestCommand, effects: &mut Effects) -> u64 {
            match act {
                TestCommand::Add(by) => self.sum += by,
                TestCommand::See(what) => *self.seen.entry(what).or_default() += 1,
                TestCommand::AddLost => {
                    self.lost += 1;
                    self.sum += self.lost;
                }
                TestCommand::Panic => panic!("no"),
                TestCommand::Again => {
                    self.sum += 1;
                    effects.append(&TestCommand::Again).unwrap();
                }
                TestCommand::Later => effects.timer("later", Duration::from_secs(1)).unwrap(),
            }
            self.sum
        }

        fn since(act: &TestCommand) -> u32 {
            if matches!(act, TestCommand::Add(_)) { 2 } else { 1 }
        }

        fn timeout(&mut self, _: &Meta, _: &str, _: &mut Effects) {
            self.sum += 100;
        }

        fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> std::io::Result<()> {
            into.record(&self.sum)?;
            into.many(self.seen.iter().map(|(what, times)| (*what, *times)))
        }

        fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
            let mut machine = Self { sum: from.record()?, ..Self::default() };
            from.many(|(what, times)| {
                machine.seen.insert(what, times);
            })?;
            Ok(machine)
        }
    }

    fn replayed(acts: impl IntoIterator<Item = TestCommand>) -> Result<u64, ReplayError> {
        let every = Duration::from_millis(600);
        replay::<Nondeterministic>(acts.into_iter().map(|act| (every, act)))
            .map(|machine| machine.sum)
    }

    #[test]
    fn a_replay_applies_every_entry_that_its_commands_cause() {
        assert_eq!(replayed([TestCommand::Add(2), TestCommand::Add(3)]), Ok(5));
        assert_eq!(replayed([TestCommand::Later, TestCommand::Add(2)]), Ok(2));
        assert_eq!(
            replayed([TestCommand::Later, TestCommand::Add(2), TestCommand::Add(3)]),
            Ok(105)
        );
        let entries = ENTRIES_MAX as u64;
        assert_eq!(replayed([TestCommand::Again]), Ok(entries));
        assert_eq!(replayed([TestCommand::Again, TestCommand::Add(0)]), Ok(2 * entries - 1));
    }

    #[test]
    fn a_replay_detects_hash_map_order_in_a_snapshot() {
        let differs = replayed((0..64).map(TestCommand::See)).unwrap_err();
        assert!(
            matches!(differs, ReplayError::Differs { what: Difference::States, .. }),
            "{differs}"
        );
    }

    #[test]
    fn a_replay_detects_a_field_missing_from_the_snapshot() {
        let differs = ReplayError::Differs { command: 2, what: Difference::Replies };
        assert_eq!(
            replayed([TestCommand::AddLost, TestCommand::Add(1), TestCommand::AddLost]),
            Err(differs)
        );
    }

    #[test]
    fn a_replay_names_the_command_that_panicked() {
        let panics = ReplayError::Panics { command: 1, why: "no".to_owned() };
        assert_eq!(replayed([TestCommand::Add(1), TestCommand::Panic]), Err(panics));
    }
}
