//! The value of one key: the supported CRDT kinds and how concurrent writes merge.

use std::{collections::BTreeSet, fmt, str::FromStr, sync::Arc};

use bytes::Bytes;
use purlin_core::{Dot, HlcTimestamp, WallTime, hlc::NodeTag};
use purlin_crdt::{
    DotFun, DotLookup, DotMap, DotSet, DotStore, TextStore,
    mutator::{
        self, Switch,
        counter::{self, Accounts},
        nested::NestedMap,
    },
    store::{DotChange, Scope, Sum, dots_of},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::Written;
use crate::renumber::{self, NewDot, Renumber as _, Shares, Visit};

/// A value with its write timestamp and, if it is ephemeral, its expiry time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StampedValue {
    /// The timestamp of the write, which also identifies the writer.
    pub at: HlcTimestamp,
    /// When the value expires.
    pub expires: Option<WallTime>,
    /// The value.
    pub value: Bytes,
}

/// The dots and values under one key. Cheap to clone: clones share their contents.
///
/// A cell has one part per kind, most of them empty. If two sides of a partition create the same
/// key with different kinds, both values are readable after the heal. A writer never adds a second
/// kind to a key that it has observed.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Cell(Option<Arc<Repr>>);

/// The representation of a cell: compact for the common case, boxed otherwise. Equal cells have the
/// same canonical form: see [`Parts::into_cell`].
#[derive(Debug, Clone, PartialEq, Eq)]
enum Repr {
    /// A single register write and the counter of its dot. The dot's incarnation is taken from the
    /// write's timestamp.
    One(u64, StampedValue),
    /// Anything else.
    Parts(Box<Parts>),
}

fn dot_of(counter: u64, written: &StampedValue) -> Dot<NodeTag> {
    Dot { node: written.at.node(), counter }
}

/// Generates [`Kind`]. Each row gives a variant and its name.
macro_rules! kinds {
    ($(
        $(#[doc = $doc:literal])*
        $kind:ident = $word:literal;
    )*) => {
        /// The kinds of value a key or a name may hold.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Kind {
            $($(#[doc = $doc])* $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &'static [Self] = &[$(Self::$kind,)*];

            /// Returns the name of the kind, such as `multi_value`.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $word,)*
                }
            }
        }
    };
}

/// Generates the code that treats all parts alike. Each row gives a part's variant in the encoding, its kind and its
/// store. Only append rows, because the encoding numbers them.
macro_rules! parts {
    ($($variant:ident of $kind:ident, $part:ident: $store:ty;)*) => {
        /// The dot stores of a cell.
        #[derive(Debug, Clone, PartialEq, Eq, Default)]
        pub(crate) struct Parts {
            $(pub(crate) $part: $store,)*
        }

        /// A part to serialize. Empty parts are omitted.
        #[derive(Serialize)]
        enum PartOut<'a> {
            $($variant(&'a $store),)*
        }

        /// A deserialized part.
        #[derive(Deserialize)]
        enum PartIn {
            $($variant($store),)*
        }

        impl Parts {
            /// Returns a copy that contains only the parts for `kind`.
            fn only(&self, kind: Kind) -> Self {
                let mut only = Self::default();
                $(
                    if kind == Kind::$kind {
                        only.$part = self.$part.clone();
                    }
                )*
                only
            }

            /// Returns the kind of each part that is not empty.
            fn held(&self) -> Vec<Kind> {
                let mut kinds = Vec::new();
                $(
                    if !DotStore::<NodeTag>::is_empty(&self.$part) {
                        kinds.push(Kind::$kind);
                    }
                )*
                kinds
            }

            fn kinds(&self) -> Vec<Kind> {
                let mut kinds = self.held();
                kinds.sort_unstable();
                kinds.dedup();
                kinds
            }

            /// Replaces each dot outside the text with a `new` one.
            pub(crate) fn renumbered(&self, new: &mut NewDot<'_>) -> Self {
                Self { $($part: self.$part.renumbered(new),)* }
            }

            pub(crate) fn visit_values(&self, visit: &mut Visit<'_>) {
                $(self.$part.visit_values(visit);)*
            }
        }

        impl Serialize for Parts {
            fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
                let mut parts = Vec::new();
                $(
                    if !DotStore::<NodeTag>::is_empty(&self.$part) {
                        parts.push(PartOut::$variant(&self.$part));
                    }
                )*
                parts.serialize(output)
            }
        }

        impl<'de> Deserialize<'de> for Parts {
            /// Rejects duplicate, unordered or empty parts, so that equal cells have the same
            /// encoding.
            fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let mut parts = Self::default();
                let mut held: Vec<Kind> = Vec::new();
                for part in Vec::<PartIn>::deserialize(input)? {
                    match part {
                        $(PartIn::$variant($part) => {
                            held.push(Kind::$kind);
                            parts.$part = $part;
                        })*
                    }
                }
                if parts.held() == held {
                    Ok(parts)
                } else {
                    Err(serde::de::Error::custom("duplicate or unsorted parts in a cell"))
                }
            }
        }

        impl DotStore<NodeTag> for Parts {
            fn is_empty(&self) -> bool {
                true $(&& DotStore::<NodeTag>::is_empty(&self.$part))*
            }

            fn dots(&self, visit: &mut dyn FnMut(&Dot<NodeTag>)) {
                $(self.$part.dots(visit);)*
            }

            fn join(
                &mut self,
                ours: &impl DotLookup<NodeTag>,
                other: &Self,
                theirs: &impl DotLookup<NodeTag>,
                scope: Scope,
            ) {
                $(self.$part.join(ours, &other.$part, theirs, scope);)*
            }

            fn join_reporting(
                &mut self,
                ours: &impl DotLookup<NodeTag>,
                other: &Self,
                theirs: &impl DotLookup<NodeTag>,
                scope: Scope,
                report: &mut dyn FnMut(DotChange, &Dot<NodeTag>),
            ) {
                $(self.$part.join_reporting(ours, &other.$part, theirs, scope, report);)*
            }

            fn merge(
                &mut self,
                ours: &impl DotLookup<NodeTag>,
                other: &Self,
                theirs: &impl DotLookup<NodeTag>,
            ) {
                $(self.$part.merge(ours, &other.$part, theirs);)*
            }

            fn emptied(&self) -> Self {
                Self { $($part: DotStore::<NodeTag>::emptied(&self.$part),)* }
            }
        }
    };
}

kinds! {
    /// A last-writer-wins register, ordered by hybrid logical time.
    Register = "register";
    /// A register that keeps all concurrent values.
    MultiValue = "multi_value";
    /// A counter that can be incremented and decremented.
    Counter = "counter";
    /// A set in which an add wins over a concurrent remove.
    Set = "set";
    /// Fields with values, each like a register; an update wins over a concurrent remove.
    Map = "map";
    /// A grow-only counter.
    GrowCounter = "grow_counter";
    /// A counter that can be reset to zero. Concurrent increments survive the reset.
    ResettableCounter = "resettable_counter";
    /// A grow-only set. Each element is stored under its own key.
    GrowSet = "grow_set";
    /// A set in which a remove wins over a concurrent add. Each element is stored under its own
    /// key.
    RemoveWinsSet = "remove_wins_set";
    /// A switch in which enabling wins over concurrent disabling.
    EnableWins = "enable_wins";
    /// A switch in which disabling wins over concurrent enabling.
    DisableWins = "disable_wins";
    /// Nested maps. An update wins over a concurrent remove of any enclosing map.
    NestedMap = "nested_map";
    /// Text that can be edited concurrently.
    Text = "text";
}

parts! {
    Register of Register, register: DotFun<NodeTag, StampedValue>;
    MultiValue of MultiValue, multi_value: DotFun<NodeTag, Bytes>;
    Counter of Counter, counter: DotFun<NodeTag, i64>;
    Set of Set, set: DotMap<Bytes, DotSet<NodeTag>>;
    Map of Map, map: DotMap<Bytes, DotFun<NodeTag, StampedValue>>;
    GrowCounter of GrowCounter, grow_counter: DotFun<NodeTag, u64>;
    ResettableCounter of ResettableCounter, resettable_counter: Accounts<NodeTag>;
    EnableWins of EnableWins, enable_wins: DotSet<NodeTag>;
    DisableWins of DisableWins, disable_wins: Switch<NodeTag>;
    NestedMap of NestedMap, nested_map: NestedMap<NodeTag, Bytes, StampedValue>;
    Text of Text, text: TextStore<NodeTag>;
    RestoredCounter of Counter, restored_counter: Shares<i64>;
    RestoredGrowCounter of GrowCounter, restored_grow_counter: Shares<u64>;
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// There is no kind of that name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no kind {0:?}")]
pub struct UnknownKind(pub String);

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(word: &str) -> Result<Self, UnknownKind> {
        let known = Self::ALL.iter().find(|kind| kind.as_str() == word);
        known.copied().ok_or_else(|| UnknownKind(word.to_owned()))
    }
}

/// Which operation wins when a switch is enabled and disabled concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wins {
    /// Enabling wins. Use it for a signal that must not be missed, such as an alarm.
    Enabling,
    /// Disabling wins. Use it for an activity that any writer must be able to stop.
    Disabling,
}

impl Wins {
    /// Returns the kind of switch that has this bias.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self {
            Self::Enabling => Kind::EnableWins,
            Self::Disabling => Kind::DisableWins,
        }
    }
}

/// The location of a value in a nested map, starting with the key in the outermost map.
pub type Path = Vec<Bytes>;

impl Parts {
    /// Converts the parts to a cell in canonical form.
    fn into_cell(self) -> Cell {
        if DotStore::is_empty(&self) {
            return Cell(None);
        }
        let is_register = self.kinds() == [Kind::Register];
        let mut written = self.register.iter();
        let shape = match (written.next(), written.next()) {
            (Some((&dot, written)), None) if is_register && dot.node == written.at.node() => {
                Repr::One(dot.counter, written.clone())
            }
            _ => {
                drop(written);
                Repr::Parts(Box::new(self))
            }
        };
        Cell(Some(Arc::new(shape)))
    }
}

impl DotStore<NodeTag> for Cell {
    fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<NodeTag>)) {
        match self.0.as_deref() {
            None => {}
            Some(Repr::One(counter, written)) => visit(&dot_of(*counter, written)),
            Some(Repr::Parts(parts)) => parts.dots(visit),
        }
    }

    fn join(
        &mut self,
        ours: &impl DotLookup<NodeTag>,
        other: &Self,
        theirs: &impl DotLookup<NodeTag>,
        scope: Scope,
    ) {
        self.join_reporting(ours, other, theirs, scope, &mut |_, _| {});
    }

    /// Reports each dot once, even if the cell stores it in several places.
    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<NodeTag>,
        other: &Self,
        theirs: &impl DotLookup<NodeTag>,
        scope: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<NodeTag>),
    ) {
        if self.join_single_writes(ours, other, theirs, report) {
            return;
        }
        let other = other.clone().into_parts();
        self.edit(|parts| {
            // A reset writes the same dot into every account that it observed, so only a comparison
            // of the whole cell shows whether that dot is removed. A resettable counter has only a few
            // accounts per incarnation.
            if parts.resettable_counter.is_empty() && other.resettable_counter.is_empty() {
                parts.join_reporting(ours, &other, theirs, scope, report);
                return;
            }
            let before = dots_of(parts);
            parts.join(ours, &other, theirs, scope);
            let after = dots_of(parts);
            let removed = before.iter().filter(|dot| !after.contains(dot));
            removed.for_each(|dot| report(DotChange::Removed, &dot));
            let added = after.iter().filter(|dot| !before.contains(dot));
            added.for_each(|dot| report(DotChange::Added, &dot));
        });
    }

    fn merge(
        &mut self,
        ours: &impl DotLookup<NodeTag>,
        other: &Self,
        theirs: &impl DotLookup<NodeTag>,
    ) {
        if !self.join_single_writes(ours, other, theirs, &mut |_, _| {}) {
            let other = other.clone().into_parts();
            self.edit(|parts| parts.merge(ours, &other, theirs));
        }
    }

    fn emptied(&self) -> Self {
        self.parts().map_or_else(Self::default, |parts| parts.emptied().into_cell())
    }
}

impl fmt::Debug for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_deref() {
            None => f.write_str("Nothing"),
            Some(shape) => shape.fmt(f),
        }
    }
}

impl Serialize for Cell {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        self.clone().into_parts().serialize(output)
    }
}

impl<'de> Deserialize<'de> for Cell {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Parts::deserialize(input).map(Parts::into_cell)
    }
}

/// Construction and mutation.
impl Cell {
    /// A register with one write.
    pub(crate) fn one(dot: Dot<NodeTag>, written: StampedValue) -> Self {
        if dot.node == written.at.node() {
            return Self(Some(Arc::new(Repr::One(dot.counter, written))));
        }
        Parts { register: DotFun::one(dot, written), ..Parts::default() }.into_cell()
    }

    pub(crate) fn of(parts: Parts) -> Self {
        parts.into_cell()
    }

    /// Whether both are clones of the same cell. Compares pointers, not contents.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (None, None) => true,
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            (Some(_), None) | (None, Some(_)) => false,
        }
    }

    /// Applies `change` to the parts and restores the canonical form.
    pub(crate) fn edit<T>(&mut self, change: impl FnOnce(&mut Parts) -> T) -> T {
        let mut parts = std::mem::take(self).into_parts();
        let done = change(&mut parts);
        *self = parts.into_cell();
        done
    }

    /// Turns the items that a join added into a delta that also removes what the join removed.
    /// `before` and `after` are the stored cell around that join.
    pub(crate) fn add_removals(&mut self, before: &Self, after: &Self) {
        // A delta removes from a map only under the keys that it lists.
        fn list_keys<K: Ord + Clone, S: DotStore<NodeTag> + PartialEq>(
            delta: &mut DotMap<K, S>,
            before: &DotMap<K, S>,
            after: &DotMap<K, S>,
        ) {
            for (key, ..) in before.differences(after) {
                delta.entry(key.clone());
            }
        }
        let Some(before) = before.parts() else { return };
        let none = Parts::default();
        let after = after.parts().unwrap_or(&none);
        self.edit(|delta| {
            list_keys(&mut delta.set, &before.set, &after.set);
            list_keys(&mut delta.map, &before.map, &after.map);
            list_keys(&mut delta.nested_map, &before.nested_map, &after.nested_map);
            let (before, after) = (&before.resettable_counter, &after.resettable_counter);
            if before != after {
                // A reset's dot can leave one account and stay in another, so all accounts are sent.
                delta.resettable_counter = after.clone();
                list_keys(&mut delta.resettable_counter, before, after);
            }
        });
    }

    /// Returns the write if the cell holds only a single register write.
    pub(crate) fn as_single_write(&self) -> Option<(Dot<NodeTag>, &StampedValue)> {
        match self.0.as_deref() {
            Some(Repr::One(counter, written)) => Some((dot_of(*counter, written), written)),
            Some(Repr::Parts(_)) | None => None,
        }
    }

    /// Returns the parts, unless the cell is empty or a single register write.
    pub(crate) fn parts(&self) -> Option<&Parts> {
        match self.0.as_deref() {
            Some(Repr::Parts(parts)) => Some(parts),
            Some(Repr::One(..)) | None => None,
        }
    }

    pub(crate) fn into_parts(self) -> Parts {
        match self.0.map(Arc::unwrap_or_clone) {
            None => Parts::default(),
            Some(Repr::One(counter, written)) => {
                let dot = dot_of(counter, &written);
                Parts { register: DotFun::one(dot, written), ..Parts::default() }
            }
            Some(Repr::Parts(parts)) => *parts,
        }
    }

    /// Joins without copying in the common case, where each cell is empty or a single register
    /// write. Returns `false` and changes nothing if the general join is needed.
    fn join_single_writes(
        &mut self,
        ours: &impl DotLookup<NodeTag>,
        other: &Self,
        theirs: &impl DotLookup<NodeTag>,
        report: &mut dyn FnMut(DotChange, &Dot<NodeTag>),
    ) -> bool {
        if self.parts().is_some() || other.parts().is_some() {
            return false;
        }
        let (mine, received) = (
            self.as_single_write().map(|(dot, _)| dot),
            other.as_single_write().map(|(dot, _)| dot),
        );
        let keeps = mine.is_some_and(|dot| !theirs.contains(&dot));
        let takes = received.is_some_and(|dot| !ours.contains(&dot));
        match (mine, received) {
            (Some(mine), Some(received)) if mine == received => return true,
            (Some(_), Some(_)) if keeps && takes => return false,
            _ if keeps => return true,
            _ if takes => {
                *self = other.clone();
                received.iter().for_each(|dot| report(DotChange::Added, dot));
            }
            _ => *self = Self::default(),
        }
        mine.iter().for_each(|dot| report(DotChange::Removed, dot));
        true
    }
}

impl Cell {
    /// Returns the kinds in the cell: one, unless concurrent writes used different kinds.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> {
        let one = self.as_single_write().map(|_| Kind::Register);
        one.into_iter().chain(self.parts().into_iter().flat_map(Parts::kinds))
    }

    /// Returns the register's value, which is the latest of its concurrent writes.
    #[must_use]
    pub fn register(&self) -> Option<&StampedValue> {
        self.concurrent().max()
    }

    /// Every concurrent write of the register; [`Cell::register`] is the latest of them.
    pub fn concurrent(&self) -> impl Iterator<Item = &StampedValue> {
        let one = self.as_single_write().map(|(_, written)| written);
        one.into_iter().chain(self.parts().into_iter().flat_map(|parts| parts.register.values()))
    }

    /// Returns all concurrent values of the multi-value register.
    pub fn values(&self) -> impl Iterator<Item = &Bytes> {
        self.parts().into_iter().flat_map(|parts| renumber::values(&parts.multi_value))
    }

    /// The counter's value; wide enough not to overflow.
    #[must_use]
    pub fn count(&self) -> i128 {
        self.parts().map_or(0, |parts| renumber::total(&parts.counter, &parts.restored_counter))
    }

    /// The set's elements, in order.
    pub fn elements(&self) -> impl Iterator<Item = &Bytes> {
        let parts = self.parts().into_iter();
        parts.flat_map(|parts| parts.set.iter()).map(|(element, _)| element)
    }

    /// The map's fields with their latest values, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&Bytes, &StampedValue)> {
        let fields = self.parts().into_iter().flat_map(|parts| parts.map.iter());
        fields.filter_map(|(field, written)| Some((field, written.values().max()?)))
    }

    /// The value of `field` of the map.
    #[must_use]
    pub fn field(&self, field: &[u8]) -> Option<&StampedValue> {
        self.parts()?.map.get(field)?.values().max()
    }

    /// Whether `element` is in the set.
    #[must_use]
    pub fn contains(&self, element: &[u8]) -> bool {
        self.parts().is_some_and(|parts| parts.set.get(element).is_some())
    }

    /// Returns the value of the grow-only counter.
    #[must_use]
    pub fn grow_count(&self) -> u128 {
        self.parts()
            .map_or(0, |parts| renumber::total(&parts.grow_counter, &parts.restored_grow_counter))
    }

    /// The value of the resettable counter: what was added since the last reset, net.
    #[must_use]
    pub fn since_reset(&self) -> i128 {
        self.parts().map_or(0, |parts| counter::since_reset(&parts.resettable_counter))
    }

    /// Whether the switch of that kind is on. A switch that was never written is off.
    #[must_use]
    pub fn is_on(&self, wins: Wins) -> bool {
        let Some(parts) = self.parts() else { return false };
        match wins {
            Wins::Enabling => !DotStore::is_empty(&parts.enable_wins),
            Wins::Disabling => mutator::is_on(&parts.disable_wins),
        }
    }

    /// The values of the nested map with their paths, in order.
    pub fn leaves(&self) -> impl Iterator<Item = (&Path, &StampedValue)> {
        let leaves = self.parts().into_iter().flat_map(|parts| parts.nested_map.iter());
        leaves.filter_map(|(path, written)| Some((path, written.values().max()?)))
    }

    /// The value at `path` of the nested map.
    #[must_use]
    pub fn leaf(&self, path: &Path) -> Option<&StampedValue> {
        self.parts()?.nested_map.get(path)?.values().max()
    }

    /// Returns the map fields whose latest value differs from `before`, in order, with the new
    /// value. The cost depends on the number of changes, not on the size of the maps.
    #[must_use]
    pub fn changed_fields(&self, before: &Self) -> Vec<(Bytes, Option<StampedValue>)> {
        let (empty, now) = (Parts::default(), self.parts());
        let now = now.unwrap_or(&empty);
        changed_in(&before.parts().unwrap_or(&empty).map, &now.map)
    }

    /// Returns the elements that were added to the set since `before`, and those that were removed.
    #[must_use]
    pub fn changed_elements(&self, before: &Self) -> (Vec<Bytes>, Vec<Bytes>) {
        let empty = Parts::default();
        let [before, now] = [before, self].map(|cell| &cell.parts().unwrap_or(&empty).set);
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for difference in before.differences(now) {
            match difference {
                (element, None, _) => added.push(element.clone()),
                (element, _, None) => removed.push(element.clone()),
                _ => {}
            }
        }
        (added, removed)
    }

    /// Like [`Cell::changed_fields`], for the paths of the nested map.
    #[must_use]
    pub fn changed_leaves(&self, before: &Self) -> Vec<(Path, Option<StampedValue>)> {
        let (empty, now) = (Parts::default(), self.parts());
        let now = now.unwrap_or(&empty);
        changed_in(&before.parts().unwrap_or(&empty).nested_map, &now.nested_map)
    }

    /// The text. `None` when there is none; text whose characters were all deleted is empty.
    #[must_use]
    pub fn text(&self) -> Option<&TextStore<NodeTag>> {
        self.parts().map(|parts| &parts.text).filter(|text| !DotStore::is_empty(*text))
    }

    /// Returns all writes that have a timestamp.
    pub(crate) fn writes(&self) -> impl Iterator<Item = &StampedValue> {
        let fields = self.parts().into_iter().flat_map(|parts| parts.map.iter());
        let leaves = self.parts().into_iter().flat_map(|parts| parts.nested_map.iter());
        let inner = fields.map(|(_, it)| it).chain(leaves.map(|(_, it)| it));
        self.concurrent().chain(inner.flat_map(DotFun::values))
    }

    /// Returns the approximate size of the values in bytes, including field names and elements.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values: usize = self.values().map(Bytes::len).sum();
        let written: usize = self.concurrent().map(|it| it.value.len()).sum();
        let Some(parts) = self.parts() else { return values + written };
        let [fields, paths] = sums(parts);
        let elements = parts.set.sum(|element, _| bytes(element.len())).bytes;
        let numbers = parts.counter.values().count()
            + parts.grow_counter.values().count()
            + 3 * parts.restored_counter.values().count()
            + 3 * parts.restored_grow_counter.values().count()
            + 4 * parts.resettable_counter.len();
        values + written + elements + fields.bytes + paths.bytes + parts.text.bytes() + 8 * numbers
    }

    /// Returns the size in bytes of the longest value, element or field name.
    pub(crate) fn longest(&self) -> usize {
        let names = self.elements().map(Bytes::len).chain(self.fields().map(|(it, _)| it.len()));
        let values = self.values().map(Bytes::len).chain(self.writes().map(|it| it.value.len()));
        names.chain(values).max().unwrap_or(0)
    }

    /// Returns the timestamp of the latest write, or `None` for kinds without timestamps.
    #[must_use]
    pub fn last_written(&self) -> Option<HlcTimestamp> {
        let inner = self.parts().map(sums).into_iter().flatten().filter_map(|sum| sum.latest);
        self.concurrent().map(|written| written.at).chain(inner).max()
    }

    /// Returns the incarnations whose writes the cell holds.
    #[must_use]
    pub fn writers(&self) -> BTreeSet<NodeTag> {
        let mut writers = BTreeSet::new();
        let mut report = |dot: &Dot<NodeTag>| {
            writers.insert(dot.node);
        };
        match self.parts() {
            None => self.dots(&mut report),
            // A text has a dot for each character, but few writers.
            Some(parts) => {
                Parts { text: TextStore::default(), ..parts.clone() }.dots(&mut report);
                writers.extend(parts.text.writers());
            }
        }
        writers
    }

    /// Returns a cell that contains only the part for `kind`.
    pub(crate) fn only(&self, kind: Kind) -> Self {
        let Some(parts) = self.parts() else {
            return if kind == Kind::Register { self.clone() } else { Self::default() };
        };
        parts.only(kind).into_cell()
    }
}

type Values<K> = DotMap<K, DotFun<NodeTag, StampedValue>>;

fn changed_in<K: Ord + Clone>(
    before: &Values<K>,
    now: &Values<K>,
) -> Vec<(K, Option<StampedValue>)> {
    let latest = |written: Option<&DotFun<NodeTag, StampedValue>>| written?.values().max().cloned();
    let changed = before.differences(now).into_iter().filter_map(|(key, before, now)| {
        let now = latest(now);
        (latest(before) != now).then(|| (key.clone(), now))
    });
    changed.collect()
}

fn bytes(bytes: usize) -> Sum {
    Sum { bytes, ..Sum::default() }
}

/// Returns the entry count, size and latest timestamp of the map and of the nested map.
fn sums(parts: &Parts) -> [Sum; 2] {
    let sum = |name: usize, written: &DotFun<NodeTag, StampedValue>| Sum {
        count: 1,
        bytes: name + written.values().map(|it| it.value.len()).sum::<usize>(),
        latest: written.values().map(|it| it.at).max(),
    };
    [
        parts.map.sum(|field, written| sum(field.len(), written)),
        parts.nested_map.sum(|path, written| sum(path.iter().map(Bytes::len).sum(), written)),
    ]
}
