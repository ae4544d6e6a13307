//! The shard table: one JSON record in `main` for each store. Format 1.
//!
//! A shard's Raft group decides who its members are. The record follows it, and tells other nodes
//! where to look.

use std::fmt;

use purlin_consensus::{Raft, node::GROUP_NAME_BYTES_MAX};
pub(crate) use purlin_coordination::catalogue::plan::{Names, VoterRecord as Shard};
use purlin_core::Fnv1a;
use serde::{Deserialize, Serialize};

use crate::ShardError;

/// The start of the records' keys in `main`.
pub(crate) const KEY_PREFIX: &str = "raft/shards/";
/// A longer name would not fit into the name of a Raft group.
const NAME_BYTES_MAX: usize = 32;
const FORMAT: u32 = 1;

/// What the shards of a store hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Kind {
    /// Keys and locks.
    Keys,
    /// The tables of the store with the same name.
    Tables,
    /// One scope of the event store.
    Events,
}

impl Kind {
    /// Returns `keys`, `tables` or `events`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Tables => "tables",
            Self::Events => "events",
        }
    }
}

/// Identifies a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StoreId {
    pub(crate) name: String,
    pub(crate) kind: Kind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    format: u32,
    pub(crate) id: StoreId,
    /// The number of voters that each shard should have.
    pub(crate) replicas: usize,
    /// The shards that clients use. `None` until the first have formed.
    pub(crate) current: Option<Generation>,
    /// Whether `current` accepts requests.
    pub(crate) is_open: bool,
    /// The shards that are being formed or filled.
    pub(crate) next: Option<Generation>,
    /// The shards that `current` replaces. They must be retired before it opens.
    pub(crate) previous: Option<Generation>,
    /// The shards whose groups must be ended.
    pub(crate) discarded: Vec<Generation>,
    /// Counts the attempts to fill `next`. Only the latest can finish.
    pub(crate) attempt: u64,
    /// Why the last re-shard was abandoned.
    pub(crate) failure: Option<String>,
    pub(crate) is_removed: bool,
    /// The revision of `main` at which the store was removed, or its shards were found working after a recovery.
    /// No copy from before it replaces this record. Release 0.1.2 ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) confirmed_at: Option<u64>,
}

/// A set of shards. A re-shard copies a store from one generation to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    /// A revision of `main`, so no earlier generation with this store's name had it.
    pub(crate) number: u64,
    /// Whether every group has had a leader. No node founds one afterwards, unless a recovery has lost it.
    pub(crate) is_formed: bool,
    pub(crate) shards: Vec<Shard>,
}

impl StoreId {
    pub(crate) fn new(kind: Kind, name: &str) -> Self {
        Self { name: name.to_owned(), kind }
    }

    /// As [`StoreId::new`], for a name that a user has given to a store.
    pub(crate) fn checked(kind: Kind, name: &str) -> Result<Self, ShardError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.len() <= NAME_BYTES_MAX
            && name.bytes().all(is_allowed);
        // The event store has its own rule for the names of scopes.
        if is_valid || kind == Kind::Events {
            return Ok(Self::new(kind, name));
        }
        Err(ShardError::Invalid(format!(
            "invalid store name {name:.80?}: begin with a letter or digit, and use at most \
             {NAME_BYTES_MAX} lower-case letters, digits, `-` or `_`"
        )))
    }

    pub(crate) fn key(&self) -> String {
        format!("{KEY_PREFIX}{}/{}", self.kind.as_str(), self.name)
    }

    /// Returns the name of a shard's Raft group.
    pub(crate) fn group(&self, generation: u64, index: usize) -> String {
        let name = match self.name.len() {
            ..=NAME_BYTES_MAX => self.name.clone(),
            _ => format!("{:.23}_{:08x}", self.name, Fnv1a::hash(self.name.as_bytes()) >> 32),
        };
        let group = format!(
            "{}{name}.{:.1}{generation:x}.{index}",
            Raft::PLACED_PREFIX,
            self.kind.as_str()
        );
        // After a recovery, revisions have up to 14 digits. The generation alone is then unique enough.
        match group.len().saturating_sub(GROUP_NAME_BYTES_MAX) {
            0 => group,
            excess => group.replacen(&name, &name[excess..], 1),
        }
    }

    pub(crate) fn not_found(&self) -> ShardError {
        ShardError::NotFound(self.name.clone())
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Keys => write!(f, "the store {}", self.name),
            Kind::Tables => write!(f, "the tables of the store {}", self.name),
            Kind::Events => write!(f, "the event scope {}", self.name),
        }
    }
}

impl Layout {
    pub(crate) fn new(id: StoreId, replicas: usize, first: Generation) -> Self {
        Self {
            format: FORMAT,
            id,
            replicas,
            current: None,
            is_open: false,
            next: Some(first),
            previous: None,
            discarded: Vec::new(),
            attempt: 0,
            failure: None,
            is_removed: false,
            confirmed_at: None,
        }
    }

    /// Returns `None` for a record of a later release.
    pub(crate) fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().filter(|layout: &Self| layout.format == FORMAT)
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).expect("a layout is plain data")
    }

    /// Returns the shards that clients use now or will use first.
    pub(crate) fn shown(&self) -> Option<&Generation> {
        self.current.as_ref().or(self.next.as_ref())
    }

    /// Returns the shards that clients may use.
    pub(crate) fn usable(&self) -> Option<&Generation> {
        self.current.as_ref().filter(|_| !self.is_removed)
    }

    pub(crate) fn generations(&self) -> impl Iterator<Item = &Generation> {
        self.current.iter().chain(&self.next).chain(&self.previous).chain(&self.discarded)
    }

    pub(crate) fn groups(&self, generation: &Generation) -> Vec<String> {
        (0..generation.shards.len()).map(|at| self.id.group(generation.number, at)).collect()
    }

    /// Returns the latest revision of `main` that this record names.
    pub(crate) fn last_revision(&self) -> u64 {
        self.generations().map(|it| it.number).chain(self.confirmed_at).max().unwrap_or(0)
    }

    /// Whether a copy from before the recovery of `main` at revision `recovery` can replace the current shards.
    pub(crate) fn is_unconfirmed(&self, recovery: u64) -> bool {
        self.usable().is_some_and(|it| it.number.max(self.confirmed_at.unwrap_or(0)) < recovery)
    }

    /// Whether the store needs no forming, copying or ending.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_open && self.next.is_none() && self.discarded.is_empty() && !self.is_removed
    }

    /// Returns the record that replaces `main`'s, if this copy is from before the recovery at revision
    /// `recovery` and has progress that the recovery has lost. The shards that it had replaced are discarded.
    pub(crate) fn restored_over(&self, main: Option<&Self>, recovery: u64) -> Option<Self> {
        let progress =
            |it: &Self| (it.current.as_ref().map(|it| it.number), it.attempt, it.last_revision());
        let is_ahead = main.map_or(!self.is_removed, |main| match main.is_removed {
            _ if main.confirmed_at > Some(self.last_revision()) => false,
            // The store was created again after its removal.
            true => {
                !self.is_removed
                    && self
                        .generations()
                        .all(|new| main.generations().all(|old| old.number < new.number))
            }
            false => progress(main) < progress(self),
        });
        let mut restored = (is_ahead && self.last_revision() < recovery).then(|| self.clone())?;
        let replaced = main.into_iter().flat_map(Self::generations);
        restored.discarded.extend(
            replaced.filter(|old| self.generations().all(|it| it.number != old.number)).cloned(),
        );
        Some(restored)
    }

    /// Gives up `next`. The current shards may be frozen, so they are opened again.
    pub(crate) fn abandon_next(&mut self) {
        self.discarded.extend(self.next.take());
        (self.attempt, self.is_open) = (self.attempt + 1, false);
    }
}

impl Generation {
    pub(crate) fn new(number: u64, voters: Vec<Names>) -> Self {
        let shard = |voters| Shard { voters, target: None, is_pinned: false };
        Self { number, is_formed: false, shards: voters.into_iter().map(shard).collect() }
    }

    /// Returns a new generation with the same voters.
    pub(crate) fn renewed(&self, number: u64) -> Self {
        Self::new(number, self.shards.iter().map(|shard| shard.voters.clone()).collect())
    }

    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.shards.len()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written_unchanged() {
        let stored = concat!(
            r#"{"format":1,"id":{"name":"orders","kind":"keys"},"replicas":1,"current":{"number":26,"#,
            r#""is_formed":true,"shards":[{"voters":["n1"]},{"voters":["n2"],"target":["n3"],"#,
            r#""is_pinned":true}]},"is_open":true,"next":null,"previous":null,"discarded":[],"#,
            r#""attempt":1,"failure":null,"is_removed":false}"#
        );
        let layout = Layout::decode(stored.as_bytes()).unwrap();
        assert_eq!(layout.encode(), stored);
        assert_eq!(layout.groups(layout.usable().unwrap())[1], "purlin.shard.orders.k1a.1");
        assert_eq!(Layout::decode(stored.replace(r#"mat":1"#, r#"mat":2"#).as_bytes()), None);
    }

    #[test]
    fn only_a_copy_that_is_ahead_replaces_the_record_of_a_recovered_main() {
        let open = |number| {
            let mut layout =
                Layout::new(StoreId::new(Kind::Keys, "a"), 1, Generation::new(number, Vec::new()));
            layout.current = layout.next.take();
            layout
        };
        let restored = open(20).restored_over(Some(&open(10)), 1_000).unwrap();
        assert_eq!(Vec::from_iter(restored.generations().map(|it| it.number)), [20, 10]);
        assert_eq!(open(20).restored_over(None, 1_000), Some(open(20)));
        assert_eq!(open(10).restored_over(Some(&open(20)), 1_000), None);
        assert_eq!(open(1_005).restored_over(None, 1_000), None, "removed after the recovery");
        let in_use = Layout { confirmed_at: Some(1_002), ..open(10) };
        assert_eq!(open(20).restored_over(Some(&in_use), 2_000), None);
        assert!(open(1_005).restored_over(Some(&in_use), 2_000).is_some());
        let removed = Layout { is_removed: true, ..open(10) };
        assert_eq!(open(10).restored_over(Some(&removed), 1_000), None);
        assert!(open(20).restored_over(Some(&removed), 1_000).is_some_and(|it| !it.is_removed));
    }

    #[test]
    fn the_longest_names_fit_into_the_name_of_a_group() {
        for name in ["a".repeat(NAME_BYTES_MAX), "a".repeat(48)] {
            let group = StoreId::new(Kind::Events, &name).group((1 << 53) - 1, 255);
            assert!(group.len() <= GROUP_NAME_BYTES_MAX, "{group}");
        }
    }
}
