//! Feature `data`: named CRDTs and ephemeral values.

use purlin_replica::{DataCapability, ReplicaSet};

use super::Node;

impl Node {
    /// Level 4: named CRDTs, writable on every side of a partition. Guarantee: strong eventual
    /// consistency; a removal affects only the writes that it has observed. With a data dir, the
    /// state survives a restart.
    ///
    /// Each name holds one CRDT type, determined by the first write:
    ///
    /// | | methods of [`ReplicaSet`] |
    /// |---|---|
    /// | counters | [`add`](ReplicaSet::add), [`grow`](ReplicaSet::grow), [`add_resettable`](ReplicaSet::add_resettable) and [`reset`](ReplicaSet::reset) |
    /// | sets | [`set`](ReplicaSet::set), [`grow_set`](ReplicaSet::grow_set), [`remove_wins_set`](ReplicaSet::remove_wins_set) |
    /// | maps | [`map`](ReplicaSet::map); maps in maps: [`put_at`](ReplicaSet::put_at) |
    /// | registers | [`put`](ReplicaSet::put); every concurrent value: [`set_value`](ReplicaSet::set_value) |
    /// | switches | [`switch`](ReplicaSet::switch) |
    /// | text | [`insert_text`](ReplicaSet::insert_text), [`replace_text`](ReplicaSet::replace_text) |
    /// | all | [`get`](ReplicaSet::get), [`remove`](ReplicaSet::remove), [`watch`](ReplicaSet::watch): changes in order, each with its previous value and origin |
    #[must_use]
    pub fn crdt(&self) -> &ReplicaSet {
        &self.built_in::<DataCapability>().crdt
    }

    /// Level 4: small replicated values with optional expiry. Guarantee: same as [`Node::crdt`],
    /// but in memory only. Of two concurrent writes, the later hybrid timestamp wins.
    #[must_use]
    pub fn ephemeral(&self) -> &ReplicaSet {
        &self.built_in::<DataCapability>().ephemeral
    }
}
