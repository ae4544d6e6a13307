//! The machine as one shard of a store. For `purlin-shards` only.
//!
//! A shard refuses the names of other shards, so a client with a stale shard table cannot write to
//! the wrong one. Its [`Stage`] lets a store be copied to other shards: `copy` reads and writes the
//! state.
//!
//! [`Command`] is exhaustive, so a [`Control`] is encoded as a write of a key that is invalid
//! otherwise. Only shards receive it, and no earlier release has shards. The machine's version
//! therefore stays, and `main` can still be rolled back.

mod copy;

use std::num::NonZeroU32;

use minicbor::{Decode, Encode};
use purlin_consensus::hosted::{decode_whole, encoded};
use purlin_services::{
    error::Refused,
    kv::{Condition, Operation, Txn},
    validate,
};

pub use self::copy::{Batch, CopiedLease, Export, Import, Position};
use super::{Command, Coordination, Reply, numbers::Numbers};

/// The most shards of one store. It is also the distance between two lease ids of a shard.
pub const SHARDS_MAX: u32 = 256;
/// The answer to any ordinary query while the shard serves no reads.
pub(crate) const UNREADABLE: &[u8] = &[];

const CONTROL_KEY: &str = "\0shard";
// These texts are stored in sessions, so they must not change.
const CLOSED: &str = "is not open";
const OTHER_SHARD: &str = "may be in another shard: give all names of the request the same {tag}";
const OUTDATED: &str = "belongs to an earlier copy";

/// Returns the text between the first `{` of `name` and the next `}`, unless that is empty.
#[must_use]
pub fn tag(name: &str) -> Option<&str> {
    let (tag, _) = name.split_once('{')?.1.split_once('}')?;
    (!tag.is_empty()).then_some(tag)
}

/// Returns the shard of `name`, the same in every release. Only its tag counts if it has one.
#[must_use]
pub fn shard_of(name: &str, count: u32) -> u32 {
    let hash = purlin_ring::key_hash(tag(name).unwrap_or(name).as_bytes());
    purlin_ring::jump(hash, NonZeroU32::new(count).unwrap_or(NonZeroU32::MIN))
}

/// Returns the shard that has granted `lease`.
#[must_use]
pub fn shard_of_lease(lease: u64) -> u32 {
    u32::try_from(lease % u64::from(SHARDS_MAX)).expect("the remainder is below a u32")
}

/// Lists the keys and locks that `txn` uses.
pub fn names_in(txn: &Txn) -> impl Iterator<Item = &str> {
    let tested = txn.conditions.iter().map(|condition| match condition {
        Condition::Version { key, .. }
        | Condition::Modified { key, .. }
        | Condition::Value { key, .. } => key,
        Condition::Held { resource, .. } => &resource.name,
    });
    let used = txn.then.iter().chain(&txn.otherwise).map(|operation| match operation {
        Operation::Get { key } | Operation::Put { key, .. } | Operation::Delete { key } => key,
    });
    tested.chain(used).map(String::as_str)
}

/// The refusal of a name that is not in the shard of its request.
#[must_use]
pub fn other_shard(name: &str) -> Refused {
    validate::malformed("name", name, OTHER_SHARD)
}

pub(crate) fn is_closed(refused: &Refused) -> bool {
    matches!(refused, Refused::Malformed { why, .. } if why == CLOSED)
}

/// Whether a shard has refused a [`Control`] because of its stage or its step.
#[must_use]
pub fn is_outdated(refused: &Refused) -> bool {
    matches!(refused, Refused::Malformed { why, .. } if why == OUTDATED)
}

/// What a shard serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Stage {
    /// Only imports. Entering this stage empties the shard.
    #[n(0)]
    Filling,
    /// Everything.
    #[n(1)]
    Open,
    /// Only reads, while the last changes are copied.
    #[n(2)]
    Frozen,
    /// Nothing, because other shards may have accepted writes.
    #[n(3)]
    Retired,
}

/// A shard's part of its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Shard {
    /// The shard's number, from 0.
    #[n(0)]
    pub index: u32,
    /// The number of shards.
    #[n(1)]
    pub count: u32,
    /// What the shard serves.
    #[n(2)]
    pub stage: Stage,
    /// Grows with each change of the stage, so that a delayed command has no effect.
    #[n(3)]
    pub step: u64,
}

/// A command that only the owner of a store sends.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Control {
    /// Changes the stage, unless the shard has seen a later step.
    #[n(0)]
    Become(#[n(0)] Shard),
    /// Writes copied state.
    #[n(1)]
    Import(#[n(0)] Import),
    /// Follows a recovery. A shard that may lack old keys is lost, so that nothing can open it.
    /// Release 0.1.2 ignores this command, which matters only for such a shard.
    #[n(2)]
    Recovered,
}

impl Control {
    pub(crate) fn is_in(command: &Command) -> bool {
        matches!(command, Command::Put { key, .. } if key == CONTROL_KEY)
    }

    pub(super) fn decode(command: &Command) -> Option<Self> {
        match command {
            Command::Put { key, value, .. } if key == CONTROL_KEY => decode_whole(value).ok(),
            _ => None,
        }
    }

    pub(crate) fn command(&self) -> Command {
        let (key, value) = (CONTROL_KEY.to_owned(), encoded(self).into());
        Command::Put { key, value, if_version: None, ttl_ms: None, lease: None }
    }
}

impl Shard {
    /// The highest step that the owner of a store can send.
    pub const LAST_STEP: u64 = u64::MAX - 1;
    const LOST: Self = Self { index: 0, count: 1, stage: Stage::Retired, step: u64::MAX };

    /// Whether a recovery has found the shard without all its keys.
    #[must_use]
    pub fn is_lost(self) -> bool {
        self == Self::LOST
    }

    pub(super) fn is_open(self) -> bool {
        self.stage == Stage::Open
    }

    pub(super) fn number_step(shard: Option<Self>) -> u64 {
        shard.map_or(1, |_| SHARDS_MAX.into())
    }

    pub(super) fn admit(self, command: &Command) -> Result<(), Refused> {
        if !self.is_open() {
            return Err(validate::malformed("shard", self.index, CLOSED));
        }
        match command {
            Command::Put { key, .. } | Command::Delete { key, .. } => self.check_name(key),
            Command::Txn { txn } => names_in(txn).try_for_each(|name| self.check_name(name)),
            Command::Claim { resource, .. } => self.check_name(&resource.name),
            _ => Ok(()),
        }
    }

    fn check_name(self, name: &str) -> Result<(), Refused> {
        if shard_of(name, self.count) == self.index { Ok(()) } else { Err(other_shard(name)) }
    }
}

impl Coordination {
    /// Returns the machine's part of its store, if it has been given one.
    #[doc(hidden)]
    #[must_use]
    pub fn shard(&self) -> Option<Shard> {
        self.shard
    }

    pub(crate) fn is_readable(&self) -> bool {
        self.shard.is_none_or(|shard| matches!(shard.stage, Stage::Open | Stage::Frozen))
    }

    pub(super) fn control(&mut self, control: Control) -> Result<Reply, Refused> {
        match control {
            Control::Become(next) => self.change_stage(next),
            Control::Import(import) => self.import(import),
            Control::Recovered if self.has_old_keys() => Ok(()),
            Control::Recovered => {
                self.empty(Shard::LOST);
                Ok(())
            }
        }
        .map(|()| Reply::Noted)
    }

    fn change_stage(&mut self, next: Shard) -> Result<(), Refused> {
        let is_allowed = match self.shard {
            Some(now) if now == next => return Ok(()),
            Some(now) => {
                let is_emptied = next.stage == Stage::Filling && now.stage != Stage::Filling;
                now.step < next.step && now.stage != Stage::Retired && !is_emptied
            }
            None => self.revision() == 0 && self.numbers.last == 0,
        };
        if !is_allowed {
            return Err(validate::malformed("step", next.step, OUTDATED));
        }
        if self.shard.is_none() || next.stage == Stage::Filling {
            self.empty(next);
        }
        self.shard = Some(next);
        Ok(())
    }

    fn empty(&mut self, shard: Shard) {
        let (last, shard) = (shard.index.into(), Some(shard));
        let numbers = Numbers { last, step: Shard::number_step(shard) };
        *self = Self { numbers, shard, armed: self.armed, now: self.now, ..Self::default() };
    }

    /// Answers an export, and any other query while the shard serves no reads.
    pub(super) fn answer_as_shard(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (shard, export) = (self.shard?, Export::from_query(query));
        let is_wanted = export.as_ref().is_some_and(|it| it.if_retired == Some(true));
        let is_copied = is_wanted && shard.stage == Stage::Retired && !shard.is_lost();
        let is_filled = export.as_ref().is_some_and(|it| it.if_filling == Some(true));
        if !(self.is_readable() || is_copied || (is_filled && shard.stage == Stage::Filling)) {
            return Some(UNREADABLE.to_vec());
        }
        Some(encoded(&self.export(export?)))
    }
}
