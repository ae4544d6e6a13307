//! One replica's state, without clock or network. Writes produce deltas, and joining deltas
//! produces changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use purlin_core::{Dot, HlcTimestamp, WallTime, hlc::NodeTag};
use purlin_crdt::{
    CausalContext, Delta, DotLookup, DotMap, DotStore, Dots, TextError,
    mutator::{self, Effect, assign, counter, under_key},
    store::{DotChange, Scope, dots_of},
};
use purlin_ring::key_hash;

use crate::{
    cell::{Cell, Kind, Parts, StampedValue},
    context::{self, CausalHistory, ScopedContext},
    digest::{DigestTree, Digests, Leaf, digest},
    interest::Interest,
    leaves::Leaves,
    renumber::superseded,
    slot::{KEY_BYTES_MAX, KeyError, Slot},
};

#[doc(hidden)]
pub use crate::deprecated::Made;

/// A delta that carries one or more writes to other replicas.
pub type Update = Delta<NodeTag, DotMap<Slot, Cell>>;

/// The result of a write, which can be converted to a delta if one is needed.
#[derive(Debug)]
pub enum WriteEffect {
    /// An update.
    Update(Update),
    /// One write of a register.
    Put(Put),
}

impl From<Update> for WriteEffect {
    fn from(update: Update) -> Self {
        Self::Update(update)
    }
}

impl From<Put> for WriteEffect {
    fn from(put: Put) -> Self {
        Self::Put(put)
    }
}

impl From<WriteEffect> for Update {
    fn from(effect: WriteEffect) -> Self {
        match effect {
            WriteEffect::Update(update) => update,
            WriteEffect::Put(put) => put.into(),
        }
    }
}

/// One write of a register, from which its update can be made.
#[derive(Debug)]
pub struct Put {
    slot: Slot,
    dot: Dot<NodeTag>,
    cell: Cell,
    replaced: Cell,
}

impl From<Put> for Update {
    fn from(put: Put) -> Self {
        let mut context = dots_of(&put.replaced);
        context.insert(put.dot);
        Self::new(Entries::one(put.slot, put.cell), context)
    }
}

/// The entries of a range of slots, for transfer to another replica.
pub type Entries = DotMap<Slot, Cell>;

/// The most bytes a value, element or field may have.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// The most keys a path of a nested map may have.
pub const PATH_KEYS_MAX: usize = 32;

/// Why a write was refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The key holds a value of another kind. Remove it first, or use another key.
    #[error("key {key:?} holds a {is}, not a {asked}")]
    WrongKind {
        /// The key.
        key: Slot,
        /// The kind that the key holds.
        is: Kind,
        /// The kind that the write requires.
        asked: Kind,
    },
    /// The value is too large.
    #[error("value of {bytes} bytes exceeds limit {VALUE_BYTES_MAX}")]
    TooLarge {
        /// The value's size in bytes.
        bytes: usize,
    },
    /// This node's share of the counter would leave the range of 64 bits.
    #[error("adding {by} to this node's count of {count} overflows 64 bits")]
    Overflow {
        /// This node's count.
        count: i64,
        /// The requested increment.
        by: i64,
    },
    /// Elements cannot be removed from a grow-only set.
    #[error("key {key:?} holds a {kind}, which does not support removal")]
    OnlyGrows {
        /// The key.
        key: Slot,
        /// The kind that the key holds.
        kind: Kind,
    },
    /// The text edit is invalid.
    #[error(transparent)]
    Text(#[from] TextError),
    /// A nested map path is empty, contains an empty key, or has too many keys or bytes.
    #[error(
        "invalid path of {keys} keys and {bytes} bytes: use 1 to {PATH_KEYS_MAX} non-empty keys \
         of at most {KEY_BYTES_MAX} bytes in total"
    )]
    Path {
        /// The number of keys in the path.
        keys: usize,
        /// The total size of the path's keys in bytes.
        bytes: usize,
    },
    /// The key is outside this replica's interest. Write on a node that keeps it.
    #[error("key {key:?} is not stored on this node, which keeps {keeps}")]
    OutsideInterest {
        /// The key.
        key: Slot,
        /// This replica's interest.
        keeps: Interest,
    },
    /// The value has changed since the caller read it. Read it again.
    #[error("key {key:?} was written at {is:?}, not at {expected:?}")]
    Overwritten {
        /// The key.
        key: Slot,
        /// The version of the current value, if there is one.
        is: Option<HlcTimestamp>,
        /// The version that the caller expected.
        expected: Option<HlcTimestamp>,
    },
}

/// A key whose entry changed, with its new value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changed {
    /// The key.
    pub slot: Slot,
    /// The new value, or `None` if the entry was removed.
    pub now: Option<Cell>,
}

/// The result of a join.
#[derive(Debug)]
pub(crate) struct Joined {
    pub(crate) changed: Vec<Changed>,
    /// The entries and the context of a delta that makes the same changes, if one is wanted.
    delta: Option<(Entries, Dots<NodeTag>)>,
}

impl Joined {
    pub(crate) fn new(wants_delta: bool) -> Self {
        Self { changed: Vec::new(), delta: wants_delta.then(Default::default) }
    }

    /// Adds dots to the delta's context. Each must be in its entries, or be removed.
    pub(crate) fn add_dots(&mut self, dots: &Dots<NodeTag>) {
        self.delta.iter_mut().for_each(|(_, context)| context.join(dots));
    }

    /// Returns the delta, unless it is empty.
    pub(crate) fn take_delta(&mut self) -> Option<Update> {
        let (entries, context) = self.delta.take()?;
        (!context.is_empty()).then(|| Update::new(entries, context))
    }
}

/// One replica's whole state.
#[derive(Debug)]
pub struct Store {
    me: NodeTag,
    entries: Leaves,
    history: CausalHistory,
    /// The counter of the last local write.
    written: u64,
    /// Digest trees of the keys shared with neighbours that have a different interest.
    shared: Vec<(Interest, DigestTree)>,
    /// The number of stored dots per incarnation.
    stored_dots: BTreeMap<NodeTag, u64>,
}

impl Store {
    /// Creates an empty store that keeps every key. `me` tags its writes and must be unique across
    /// all incarnations of all nodes.
    #[must_use]
    pub fn new(me: NodeTag) -> Self {
        Self {
            me,
            entries: Leaves::default(),
            history: CausalHistory::default(),
            written: 0,
            shared: Vec::new(),
            stored_dots: BTreeMap::new(),
        }
    }

    /// Returns the cell under `slot`.
    #[must_use]
    pub fn get(&self, slot: &Slot) -> Option<&Cell> {
        self.entries.get(slot)
    }

    /// Returns the slot for `key`, reusing the stored one if the key has an entry.
    ///
    /// # Errors
    /// [`KeyError`] as [`Slot::new`].
    pub fn slot(&self, key: &[u8]) -> Result<Slot, KeyError> {
        match self.entries.slot(key_hash(key).0, key) {
            Some(kept) => Ok(kept.clone()),
            None => Slot::of(key),
        }
    }

    /// How many keys there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there is no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the causal context. It does not apply to keys that were added to the interest and
    /// are still catching up.
    #[must_use]
    pub fn context(&self) -> &CausalContext<NodeTag> {
        self.history.first()
    }

    /// Returns all causal contexts, with the keys that each applies to.
    #[must_use]
    pub fn history(&self) -> &CausalHistory {
        &self.history
    }

    pub(crate) fn history_mut(&mut self) -> &mut CausalHistory {
        &mut self.history
    }

    /// Replaces the causal contexts, for example with those from the journal.
    pub(crate) fn set_history(&mut self, history: CausalHistory) {
        self.history = history;
    }

    /// Returns the counter of the last local write.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Returns the number of stored dots of the incarnation `incarnation`.
    pub(crate) fn stored_dots(&self, incarnation: NodeTag) -> u64 {
        self.stored_dots.get(&incarnation).copied().unwrap_or(0)
    }

    /// Returns the digests for `keys` if [`Store::update_shared_digests`] registered them, and
    /// otherwise the digests of all entries.
    pub(crate) fn digests(&self, keys: &Interest) -> &dyn Digests {
        match self.shared.iter().find(|(of, _)| of == keys) {
            Some((_, tree)) => tree,
            None => &self.entries,
        }
    }

    /// Maintains an extra digest tree for each interest in `wanted`. Building a new tree scans all
    /// entries.
    pub(crate) fn update_shared_digests(&mut self, mut wanted: Vec<Interest>) {
        wanted.sort_unstable();
        wanted.dedup();
        let mut had = std::mem::take(&mut self.shared);
        for keys in wanted {
            let tree = match had.iter().position(|(of, _)| *of == keys) {
                Some(at) => had.swap_remove(at).1,
                None => {
                    let mut tree = DigestTree::default();
                    for (slot, cell) in self.entries.iter() {
                        if keys.covers(slot.key()) {
                            each_dot_once(cell, |dot| tree.toggle(slot, digest(slot, dot)));
                        }
                    }
                    tree
                }
            };
            self.shared.push((keys, tree));
        }
    }

    fn toggle(&mut self, slot: &Slot, delta: u64) {
        self.entries.toggle(slot, delta);
        for (keys, tree) in &mut self.shared {
            if keys.covers(slot.key()) {
                tree.toggle(slot, delta);
            }
        }
    }

    /// Updates digests and dot counts for a change from `before` to `after` under `slot`.
    fn change(&mut self, slot: &Slot, before: Option<&Cell>, after: Option<&Cell>) {
        let mut delta = 0;
        if let Some(cell) = before {
            each_dot_once(cell, |dot| {
                delta ^= digest(slot, dot);
                forget_dot(&mut self.stored_dots, dot.node);
            });
        }
        if let Some(cell) = after {
            each_dot_once(cell, |dot| {
                delta ^= digest(slot, dot);
                *self.stored_dots.entry(dot.node).or_default() += 1;
            });
        }
        self.toggle(slot, delta);
    }

    pub(crate) fn me(&self) -> NodeTag {
        self.me
    }

    pub(crate) fn check_writable(
        &self,
        slot: &Slot,
        wanted: Kind,
        bytes: usize,
    ) -> Result<(), WriteError> {
        if bytes > VALUE_BYTES_MAX {
            return Err(WriteError::TooLarge { bytes });
        }
        let is = self.get(slot).and_then(|cell| cell.kinds().find(|&kind| kind != wanted));
        match is {
            Some(is) => Err(WriteError::WrongKind { key: slot.clone(), is, asked: wanted }),
            None => Ok(()),
        }
    }

    /// Returns the parts of the cell under `slot`, unless it is empty or a single register write.
    pub(crate) fn parts(&self, slot: &Slot) -> Option<&Parts> {
        self.get(slot)?.parts()
    }

    /// Runs `mutator` on one part of the entry under `slot`, without checking the entry's kind.
    pub(crate) fn mutate<S>(
        &mut self,
        slot: Slot,
        part: impl Fn(&mut Parts) -> &mut S,
        mutator: impl FnOnce(&mut S, Dot<NodeTag>) -> Effect<NodeTag, S>,
    ) -> Update {
        self.write_with(1, slot, |cell, dot| {
            let (written, replaced) = cell.edit(|parts| mutator(part(parts), dot));
            let mut delta = Parts::default();
            *part(&mut delta) = written;
            (Cell::of(delta), replaced)
        })
    }

    /// Changes the entry in place with `count` consecutive dots. `change` receives the first dot,
    /// must store all of them, and returns the delta's cell and the replaced dots.
    pub(crate) fn write_with(
        &mut self,
        count: u64,
        slot: Slot,
        change: impl FnOnce(&mut Cell, Dot<NodeTag>) -> (Cell, Dots<NodeTag>),
    ) -> Update {
        let dot = Dot { node: self.me, counter: self.written + 1 };
        self.written += count;
        let mut fresh = Dots::default();
        fresh.insert_span(self.me, dot.counter, self.written);
        self.history.insert_all(&fresh);
        let (cell, mut context) = change(self.entries.entry(&slot), dot);
        let mut delta = 0;
        for replaced in context.iter() {
            delta ^= digest(&slot, &replaced);
            forget_dot(&mut self.stored_dots, replaced.node);
        }
        for written in fresh.iter() {
            delta ^= digest(&slot, &written);
        }
        *self.stored_dots.entry(self.me).or_default() += count;
        self.toggle(&slot, delta);
        context.join(&fresh);
        Update::new(Entries::one(slot, cell), context)
    }

    /// Removes part of the entry in place. `change` returns the removed dots.
    pub(crate) fn remove_in_place(
        &mut self,
        slot: &Slot,
        change: impl FnOnce(&mut Cell) -> Dots<NodeTag>,
    ) -> Update {
        let kept = self.entries.entry(slot);
        let context = change(kept);
        if DotStore::is_empty(kept) {
            self.entries.forget(slot);
        }
        let mut delta = 0;
        for removed in context.iter() {
            delta ^= digest(slot, &removed);
            forget_dot(&mut self.stored_dots, removed.node);
        }
        self.toggle(slot, delta);
        Update::new(Entries::one(slot.clone(), Cell::default()), context)
    }

    /// Writes a register.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`], [`WriteError::TooLarge`].
    pub fn put(&mut self, slot: Slot, written: StampedValue) -> Result<Update, WriteError> {
        self.put_lazy(slot, written).map(Update::from)
    }

    /// Like [`Store::put`], but defers building the delta, which may not be needed.
    pub(crate) fn put_lazy(
        &mut self,
        slot: Slot,
        written: StampedValue,
    ) -> Result<Put, WriteError> {
        let bytes = written.value.len();
        if bytes > VALUE_BYTES_MAX {
            return Err(WriteError::TooLarge { bytes });
        }
        // This is the most common write, so it does one lookup and builds only what the delta
        // needs.
        let present = self.entries.entry(&slot);
        if present.as_single_write().is_none()
            && let Some(is) = present.kinds().find(|&kind| kind != Kind::Register)
        {
            return Err(WriteError::WrongKind { key: slot, is, asked: Kind::Register });
        }
        self.written += 1;
        let dot = Dot { node: self.me, counter: self.written };
        self.history.insert(&dot);
        let mut delta = digest(&slot, &dot);
        *self.stored_dots.entry(self.me).or_default() += 1;
        present.dots(&mut |replaced| {
            delta ^= digest(&slot, replaced);
            forget_dot(&mut self.stored_dots, replaced.node);
        });
        let cell = Cell::one(dot, written);
        let replaced = std::mem::replace(present, cell.clone());
        self.toggle(&slot, delta);
        Ok(Put { slot, dot, cell, replaced })
    }

    /// Writes a register if its present value was written at `expected`; `None` expects none.
    ///
    /// The check is local to this replica. Writes on two sides of a partition may both succeed, and
    /// the later one wins.
    ///
    /// # Errors
    /// [`WriteError::Overwritten`], and as for [`Store::put`].
    pub fn put_if(
        &mut self,
        slot: Slot,
        written: StampedValue,
        expected: Option<HlcTimestamp>,
    ) -> Result<Update, WriteError> {
        self.put_lazy_if(slot, written, expected).map(Update::from)
    }

    /// Like [`Store::put_if`], but defers building the delta, which may not be needed.
    pub(crate) fn put_lazy_if(
        &mut self,
        slot: Slot,
        written: StampedValue,
        expected: Option<HlcTimestamp>,
    ) -> Result<Put, WriteError> {
        let is = self.live_version(&slot, written.at.millis());
        if is != expected {
            return Err(WriteError::Overwritten { key: slot, is, expected });
        }
        self.put_lazy(slot, written)
    }

    /// Writes a multi-value register, replacing all observed values.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`], [`WriteError::TooLarge`].
    pub fn set_value(&mut self, slot: Slot, value: Bytes) -> Result<Update, WriteError> {
        self.check_writable(&slot, Kind::MultiValue, value.len())?;
        Ok(self.mutate(
            slot,
            |parts| &mut parts.multi_value,
            |values, dot| assign(values, dot, value),
        ))
    }

    /// Adds to a counter.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`], [`WriteError::Overflow`].
    pub fn add(&mut self, slot: Slot, by: i64) -> Result<Update, WriteError> {
        self.check_writable(&slot, Kind::Counter, 0)?;
        let count =
            self.parts(&slot).map_or(0, |parts| counter::own_count(&parts.counter, &self.me));
        let sum = count.checked_add(by).ok_or(WriteError::Overflow { count, by })?;
        Ok(self.mutate(
            slot,
            |parts| &mut parts.counter,
            |counts, dot| counter::set_count(counts, dot, sum),
        ))
    }

    /// Adds an element to a set.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`], [`WriteError::TooLarge`].
    pub fn insert(&mut self, slot: Slot, element: Bytes) -> Result<Update, WriteError> {
        self.check_writable(&slot, Kind::Set, element.len())?;
        Ok(self.mutate(
            slot,
            |parts| &mut parts.set,
            |set, dot| under_key(set, element, |adds| mutator::enable(adds, dot)),
        ))
    }

    /// Writes a field of a map.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`], [`WriteError::TooLarge`].
    pub fn put_field(
        &mut self,
        slot: Slot,
        field: Bytes,
        written: StampedValue,
    ) -> Result<Update, WriteError> {
        self.check_writable(&slot, Kind::Map, field.len().max(written.value.len()))?;
        Ok(self.mutate(
            slot,
            |parts| &mut parts.map,
            |map, dot| under_key(map, field, |values| assign(values, dot, written)),
        ))
    }

    /// Removes everything seen under `slot`, whatever its kind. `None` when there is nothing.
    pub fn remove(&mut self, slot: &Slot) -> Option<Update> {
        let present = self.get(slot)?.clone();
        Some(self.remove_observed(slot, present))
    }

    /// Removes the observed value of one kind under `slot`. Returns `None` if the key is absent.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`] when there are only other kinds.
    pub fn remove_kind(&mut self, slot: &Slot, kind: Kind) -> Result<Option<Update>, WriteError> {
        let Some(present) = self.get(slot) else { return Ok(None) };
        if let Some(is) = present.kinds().next()
            && !present.kinds().any(|held| held == kind)
        {
            return Err(WriteError::WrongKind { key: slot.clone(), is, asked: kind });
        }
        let seen = present.only(kind);
        Ok(Some(self.remove_observed(slot, seen)))
    }

    /// Removes a register if its value, live at `now`, was written at `expected`.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`], [`WriteError::Overwritten`].
    pub fn remove_if(
        &mut self,
        slot: &Slot,
        expected: HlcTimestamp,
        now: WallTime,
    ) -> Result<Option<Update>, WriteError> {
        let is = self.live_version(slot, now);
        if is != Some(expected) {
            let key = slot.clone();
            return Err(WriteError::Overwritten { key, is, expected: Some(expected) });
        }
        self.remove_kind(slot, Kind::Register)
    }

    /// Returns the version of the register under `slot`, unless it has expired at `now`.
    fn live_version(&self, slot: &Slot, now: WallTime) -> Option<HlcTimestamp> {
        let present = self.get(slot).and_then(Cell::register)?;
        present.expires.is_none_or(|expires| expires > now).then_some(present.at)
    }

    /// Removes an element from a set. Returns `None` if the element is absent.
    pub fn remove_element(&mut self, slot: &Slot, element: &Bytes) -> Option<Update> {
        let seen = self.get(slot)?.parts()?.set.get(element)?.clone();
        let set = DotMap::one(element.clone(), seen);
        Some(self.remove_observed(slot, Cell::of(Parts { set, ..Parts::default() })))
    }

    /// Removes a field from a map. Returns `None` if the field is absent.
    pub fn remove_field(&mut self, slot: &Slot, field: &Bytes) -> Option<Update> {
        let seen = self.get(slot)?.parts()?.map.get(field)?.clone();
        let map = DotMap::one(field.clone(), seen);
        Some(self.remove_observed(slot, Cell::of(Parts { map, ..Parts::default() })))
    }

    pub(crate) fn remove_observed(&mut self, slot: &Slot, seen: Cell) -> Update {
        let (emptied, dots) = Delta::removing(&seen).into_inner();
        let update = Update::new(Entries::one(slot.clone(), emptied), dots);
        drop(self.join(&update));
        update
    }

    /// Joins a delta. Returns the changed keys, which are none if the delta was already observed.
    pub fn join(&mut self, update: &Update) -> Vec<Changed> {
        let mut joined = Joined::new(false);
        self.join_into(update, &mut joined);
        joined.changed
    }

    pub(crate) fn join_into(&mut self, update: &Update, joined: &mut Joined) {
        for (slot, cell) in update.store().iter() {
            self.join_key(slot, cell, update.context(), Scope::Named, joined);
        }
        self.history.insert_all(update.context());
    }

    /// Joins a piece of another replica's state: all its entries of `keys` in `from..to`. `theirs`
    /// holds that replica's causal contexts. Only the piece's own dots are added to the local
    /// context.
    pub(crate) fn join_piece(
        &mut self,
        keys: &Interest,
        from: &Slot,
        to: Option<&Slot>,
        entries: &Entries,
        theirs: &[ScopedContext],
        joined: &mut Joined,
    ) {
        let here = self.range(from, to).map(|(slot, _)| slot);
        let absent: Vec<Slot> = here
            .filter(|slot| entries.get(*slot).is_none() && keys.covers(slot.key()))
            .cloned()
            .collect();
        let empty = Cell::default();
        for slot in &absent {
            let seen = context::for_key(theirs, slot.key());
            self.join_key(slot, &empty, &seen, Scope::Whole, joined);
        }
        for (slot, cell) in entries.iter().filter(|(slot, _)| keys.covers(slot.key())) {
            let seen = context::for_key(theirs, slot.key());
            self.join_key(slot, cell, &seen, Scope::Whole, joined);
            cell.dots(&mut |dot| self.history.insert(dot));
        }
    }

    /// Joins whole entries of a replica that has observed `seen`, and the dots that it has `removed`.
    /// Adds only the dots that this changes to the context, and returns them as a delta.
    pub(crate) fn join_foreign(
        &mut self,
        entries: &[(Slot, Cell)],
        seen: &CausalContext<NodeTag>,
        removed: &Dots<NodeTag>,
    ) -> (Vec<Changed>, Option<Update>) {
        let mut joined = Joined::new(true);
        let mut restored = Vec::new();
        for (slot, theirs) in entries {
            restored.extend(self.get(slot).into_iter().flat_map(|it| superseded(it, theirs, seen)));
        }
        // In order, each insertion appends.
        restored.sort_unstable();
        let mut seen = seen.clone();
        seen.join(&restored.into_iter().collect());
        for (slot, cell) in entries {
            self.join_key(slot, cell, &seen, Scope::Whole, &mut joined);
        }
        joined.add_dots(&self.history.unseen_dots(removed));
        let delta = joined.take_delta();
        delta.iter().for_each(|delta| self.history.insert_all(delta.context()));
        (joined.changed, delta)
    }

    fn join_key(
        &mut self,
        slot: &Slot,
        cell: &Cell,
        theirs: &impl DotLookup<NodeTag>,
        scope: Scope,
        joined: &mut Joined,
    ) {
        // Visit only the dots that the join adds or removes, because an entry may be a megabyte of
        // text.
        let kept = self.entries.entry(slot);
        let (mut delta, mut has_changed) = (0, false);
        let (stored_dots, ours) = (&mut self.stored_dots, self.history.of(slot.key()));
        let before = joined.delta.as_ref().map(|_| kept.clone());
        kept.join_reporting(&ours, cell, theirs, scope, &mut |moved, dot| {
            has_changed = true;
            delta ^= digest(slot, dot);
            joined.delta.iter_mut().for_each(|(_, context)| context.insert(*dot));
            match moved {
                DotChange::Added => *stored_dots.entry(dot.node).or_default() += 1,
                DotChange::Removed => forget_dot(stored_dots, dot.node),
            }
        });
        if let (true, Some(before), Some((entries, context))) =
            (has_changed, before, &mut joined.delta)
        {
            let mut added = Cell::default();
            added.join(&ours, cell, theirs, scope);
            added.add_removals(&before, kept);
            context.join(&dots_of(&added));
            entries.set(slot.clone(), added);
        }
        let now = (!kept.is_empty()).then(|| kept.clone());
        if now.is_none() {
            self.entries.forget(slot);
        }
        if has_changed {
            self.toggle(slot, delta);
            joined.changed.push(Changed { slot: slot.clone(), now });
        }
    }

    /// Overwrites a range of leaves with a snapshot part.
    pub(crate) fn restore(&mut self, from: Leaf, to: Option<Leaf>, entries: &Entries) {
        let (start, _) = from.range();
        let end = to.map(|leaf| leaf.range().0);
        let here: Vec<Slot> =
            self.range(&start, end.as_ref()).map(|(slot, _)| slot.clone()).collect();
        let removed = here.into_iter().filter(|slot| entries.get(slot).is_none());
        let removed: Vec<_> = removed.map(|slot| (slot, None)).collect();
        let kept = entries.iter().map(|(slot, cell)| (slot.clone(), Some(cell.clone())));
        for (slot, cell) in removed.into_iter().chain(kept.collect::<Vec<_>>()) {
            let before = self.entries.get(&slot).cloned();
            self.change(&slot, before.as_ref(), cell.as_ref());
            if let Some(cell) = &cell {
                cell.dots(&mut |dot| self.history.insert(dot));
            }
            self.set(&slot, cell);
        }
    }

    fn set(&mut self, slot: &Slot, now: Option<Cell>) {
        match now {
            Some(cell) => self.entries.set(slot, cell),
            None => self.entries.forget(slot),
        }
    }

    /// Merges another replica's causal contexts after all pieces of its state have arrived. See
    /// [`CausalHistory::absorb`] for `author`.
    pub(crate) fn absorb(&mut self, theirs: &[ScopedContext], author: Option<NodeTag>) {
        self.history.absorb(theirs, author);
        if self.history.is_uniform() {
            return;
        }
        // Every stored dot has been observed. Adding it to all contexts makes them converge sooner.
        let mut dots = Vec::new();
        self.entries.iter().for_each(|(_, cell)| cell.dots(&mut |dot| dots.push(*dot)));
        dots.iter().for_each(|dot| self.history.insert(dot));
        self.history.merge_equal();
    }

    /// Restricts the store to `keys`. Other entries are dropped on this replica only.
    pub(crate) fn narrow(&mut self, keys: &Interest) -> Vec<Changed> {
        let outside = self.entries.iter().map(|(slot, _)| slot);
        let outside: Vec<Slot> = outside.filter(|slot| !keys.covers(slot.key())).cloned().collect();
        for slot in &outside {
            let before = self.entries.get(slot).cloned();
            self.change(slot, before.as_ref(), None);
            self.entries.forget(slot);
        }
        self.history.narrow(keys);
        outside.into_iter().map(|slot| Changed { slot, now: None }).collect()
    }

    /// Returns the entries in `from..to`.
    pub(crate) fn range<'a>(
        &'a self,
        from: &Slot,
        to: Option<&Slot>,
    ) -> impl Iterator<Item = (&'a Slot, &'a Cell)> + use<'a> {
        self.entries.range(from, to)
    }

    /// The entries of `leaf`.
    pub(crate) fn leaf(&self, leaf: Leaf) -> impl Iterator<Item = (&Slot, &Cell)> {
        let (from, to) = leaf.range();
        self.range(&from, to.as_ref())
    }

    /// Every entry, in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (&Slot, &Cell)> {
        self.entries.iter()
    }

    /// Removes the register under `slot` if it has expired at `now`. Every replica does this
    /// independently, so the delta need not be sent.
    pub fn expire(&mut self, slot: &Slot, now: WallTime) -> Option<Update> {
        let written = self.get(slot)?.register()?;
        if written.expires.is_some_and(|expires| expires <= now) { self.remove(slot) } else { None }
    }
}

/// Visits each dot once, although a cell may store the same dot in several places.
fn each_dot_once(cell: &Cell, mut visit: impl FnMut(&Dot<NodeTag>)) {
    if let Some((dot, _)) = cell.as_single_write() {
        visit(&dot);
    } else {
        dots_of(cell).iter().for_each(|dot| visit(&dot));
    }
}

fn forget_dot(stored_dots: &mut BTreeMap<NodeTag, u64>, incarnation: NodeTag) {
    if let Some(dots) = stored_dots.get_mut(&incarnation) {
        *dots -= 1;
        if *dots == 0 {
            stored_dots.remove(&incarnation);
        }
    }
}

/// Estimates the encoded size of one entry.
pub(crate) fn cell_weight(slot: &Slot, cell: &Cell) -> usize {
    let mut dots = 0;
    // A text encodes its dots as runs.
    let text = cell.text().map_or(0, purlin_crdt::TextStore::overhead);
    if text == 0 {
        cell.dots(&mut |_| dots += 1);
    }
    slot.key().len() + 12 * dots + text + cell.bytes() + 20 * cell.writes().count() + 8
}
