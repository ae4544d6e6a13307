//! A copy-on-write sequence with constant-time clones and logarithmic-time changes.
//!
//! A replica publishes each state to its readers as a clone and keeps changing its own copy. With a
//! plain map or vector, every write would copy the whole collection. This is a B-tree of shared
//! nodes. A change copies only the nodes from the root to one leaf, and only if a clone shares
//! them.
//!
//! The caller defines the order of the items: key order for [`crate::DotMap`], reading order for
//! text. A [`Seek`] finds an item's position. Each node caches the [`Sum`] of its items, so
//! computing sums and positions does not scan the items either.

use std::{
    cmp::Ordering,
    collections::VecDeque,
    fmt,
    sync::{Arc, OnceLock},
};

use purlin_core::HlcTimestamp;

/// The maximum number of items in a leaf, or children in an inner node. A larger value makes every
/// change copy more, and a smaller one makes the tree deeper.
const WIDTH: usize = 8;

/// Aggregate values over a range of items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sum {
    /// The number of elements in the items, such as the characters of a text.
    pub count: usize,
    /// The total size in bytes.
    pub bytes: usize,
    /// The latest timestamp among the items.
    pub latest: Option<HlcTimestamp>,
}

impl Sum {
    fn add(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            bytes: self.bytes + other.bytes,
            latest: self.latest.max(other.latest),
        }
    }
}

/// A copy-on-write B-tree of items in an order that the caller defines.
pub(crate) struct Tree<T> {
    root: Option<Arc<Node<T>>>,
}

/// A tree node. It is never empty, except temporarily inside [`Tree::edit`].
#[derive(Clone)]
pub(crate) struct Node<T> {
    items: Items<T>,
    /// The number of items in this subtree.
    len: usize,
    sum: OnceLock<Sum>,
}

#[derive(Clone)]
enum Items<T> {
    Leaf(Vec<T>),
    Inner(Vec<Arc<Node<T>>>),
}

/// Finds a position while descending a tree. Each call receives the items or nodes that follow
/// those skipped by earlier calls.
pub(crate) trait Seek<T> {
    /// Returns how many of `items` are before the position.
    fn skip_items(&mut self, items: &[T]) -> usize;

    /// Returns how many of `nodes` lie entirely before the position.
    fn skip_nodes(&mut self, nodes: &[Arc<Node<T>>]) -> usize;
}

/// Seeks the first item that does not compare as less.
pub(crate) struct SeekBy<F>(pub(crate) F);

impl<T, F: Fn(&T) -> Ordering> Seek<T> for SeekBy<F> {
    fn skip_items(&mut self, items: &[T]) -> usize {
        items.partition_point(|item| (self.0)(item).is_lt())
    }

    fn skip_nodes(&mut self, nodes: &[Arc<Node<T>>]) -> usize {
        nodes.partition_point(|node| (self.0)(node.last()).is_lt())
    }
}

impl<T> Clone for Tree<T> {
    fn clone(&self) -> Self {
        Self { root: self.root.clone() }
    }
}

impl<T> Default for Tree<T> {
    fn default() -> Self {
        Self { root: None }
    }
}

impl<T: PartialEq> PartialEq for Tree<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<T: Eq> Eq for Tree<T> {}

/// The end of a tree at which a comparison starts.
#[derive(Clone, Copy)]
pub(crate) enum End {
    Front,
    Back,
}

/// The items and subtrees that a comparison has not visited yet. The next one is last.
struct Unvisited<'a, T> {
    items: Vec<&'a T>,
    nodes: Vec<&'a Node<T>>,
}

impl<'a, T> Unvisited<'a, T> {
    /// Returns the next subtree, unless items come before it.
    fn node(&self) -> Option<&'a Node<T>> {
        self.nodes.last().copied().filter(|_| self.items.is_empty())
    }

    /// Replaces the next subtree with its children.
    fn expand(&mut self, from: End) {
        let Some(node) = self.nodes.pop() else { return };
        match (&node.items, from) {
            (Items::Leaf(items), End::Front) => self.items.extend(items.iter().rev()),
            (Items::Leaf(items), End::Back) => self.items.extend(items),
            (Items::Inner(nodes), End::Front) => {
                self.nodes.extend(nodes.iter().rev().map(Arc::as_ref))
            }
            (Items::Inner(nodes), End::Back) => self.nodes.extend(nodes.iter().map(Arc::as_ref)),
        }
    }
}

impl<T: PartialEq> Tree<T> {
    /// Sums the items that both trees have at the end `from`. Shared nodes are not visited.
    pub(crate) fn common(&self, other: &Self, from: End, of: impl Fn(&T) -> Sum) -> Sum {
        let [mut ours, mut theirs] = [self, other].map(|tree| Unvisited {
            items: Vec::new(),
            nodes: tree.root.as_deref().into_iter().collect(),
        });
        let mut sum = Sum::default();
        loop {
            match (ours.node(), theirs.node()) {
                (Some(mine), Some(their)) if std::ptr::eq(mine, their) => {
                    sum = sum.add(mine.sum(&of));
                    ours.nodes.pop();
                    theirs.nodes.pop();
                }
                (Some(mine), Some(their)) if mine.len < their.len => theirs.expand(from),
                (Some(_), _) => ours.expand(from),
                (None, Some(_)) => theirs.expand(from),
                (None, None) => match ours.items.pop().zip(theirs.items.pop()) {
                    Some((mine, their)) if mine == their => sum = sum.add(of(mine)),
                    _ => return sum,
                },
            }
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Tree<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<T> FromIterator<T> for Tree<T> {
    /// Builds a tree that keeps the order of `items`.
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let items: Vec<T> = items.into_iter().collect();
        if items.is_empty() {
            return Self::default();
        }
        Self { root: Some(Arc::new(Node::build(Items::Leaf(items)))) }
    }
}

impl<T> Items<T> {
    fn width(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Inner(nodes) => nodes.len(),
        }
    }

    /// Splits the items into nearly equal pieces of at most [`WIDTH`].
    fn split(self) -> Vec<Self> {
        fn pieces<T>(all: Vec<T>) -> Vec<Vec<T>> {
            let (count, width) = (all.len().div_ceil(WIDTH), all.len());
            let mut all = all.into_iter();
            let sizes = (0..count).map(|n| width * (n + 1) / count - width * n / count);
            sizes.map(|size| all.by_ref().take(size).collect()).collect()
        }
        match self {
            Self::Leaf(items) => pieces(items).into_iter().map(Self::Leaf).collect(),
            Self::Inner(nodes) => pieces(nodes).into_iter().map(Self::Inner).collect(),
        }
    }
}

impl<T> Node<T> {
    fn new(items: Items<T>) -> Self {
        let mut node = Self { items, len: 0, sum: OnceLock::new() };
        node.recount();
        node
    }

    /// Builds a subtree from `items`, adding levels if they do not fit in one node.
    fn build(mut items: Items<T>) -> Self {
        while items.width() > WIDTH {
            let nodes = items.split().into_iter().map(|items| Arc::new(Self::new(items)));
            items = Items::Inner(nodes.collect());
        }
        Self::new(items)
    }

    fn recount(&mut self) {
        self.len = match &self.items {
            Items::Leaf(items) => items.len(),
            Items::Inner(nodes) => nodes.iter().map(|node| node.len).sum(),
        };
        self.sum = OnceLock::new();
    }

    fn last(&self) -> &T {
        match &self.items {
            Items::Leaf(items) => items.last().expect("no node is empty"),
            Items::Inner(nodes) => nodes.last().expect("no node is empty").last(),
        }
    }

    fn first(&self) -> &T {
        match &self.items {
            Items::Leaf(items) => items.first().expect("no node is empty"),
            Items::Inner(nodes) => nodes.first().expect("no node is empty").first(),
        }
    }

    /// Sums `of` over the subtree. The result is cached, so `of` must be the same in all calls.
    pub(crate) fn sum(&self, of: &impl Fn(&T) -> Sum) -> Sum {
        *self.sum.get_or_init(|| match &self.items {
            Items::Leaf(items) => items.iter().map(of).fold(Sum::default(), Sum::add),
            Items::Inner(nodes) => {
                nodes.iter().map(|node| node.sum(of)).fold(Sum::default(), Sum::add)
            }
        })
    }
}

impl<T: Clone> Node<T> {
    /// Like [`Tree::edit`]. If `seek` is `None`, the position is the end.
    fn edit<R, S: Seek<T>>(
        &mut self,
        seek: Option<&mut S>,
        change: impl FnOnce(&mut Vec<T>, usize) -> R,
    ) -> R {
        let done = match &mut self.items {
            Items::Leaf(items) => {
                let at = seek.map_or(items.len(), |seek| seek.skip_items(items));
                change(items, at)
            }
            Items::Inner(nodes) => {
                let (at, seek) = child_at(nodes, seek);
                let done = Arc::make_mut(&mut nodes[at]).edit(seek, change);
                rebalance(nodes, at);
                done
            }
        };
        self.recount();
        done
    }

    fn get_mut(&mut self, seek: &mut impl Seek<T>) -> Option<&mut T> {
        self.sum = OnceLock::new();
        match &mut self.items {
            Items::Leaf(items) => {
                let at = seek.skip_items(items);
                items.get_mut(at)
            }
            Items::Inner(nodes) => {
                let at = seek.skip_nodes(nodes);
                Arc::make_mut(nodes.get_mut(at)?).get_mut(seek)
            }
        }
    }
}

/// Returns the index of the child that contains the position, and the seek to continue with.
fn child_at<'a, T, S: Seek<T>>(
    nodes: &[Arc<Node<T>>],
    seek: Option<&'a mut S>,
) -> (usize, Option<&'a mut S>) {
    let at = seek.map(|seek| (seek.skip_nodes(nodes), seek));
    match at {
        Some((at, seek)) if at < nodes.len() => (at, Some(seek)),
        // The position is after all items, so use the end of the last child.
        Some(_) | None => (nodes.len() - 1, None),
    }
}

/// Rebalances the child at `at` after a change, by removing, splitting or merging it.
fn rebalance<T: Clone>(nodes: &mut Vec<Arc<Node<T>>>, at: usize) {
    let width = nodes[at].items.width();
    if width == 0 {
        nodes.remove(at);
    } else if width > WIDTH {
        let wide = Arc::unwrap_or_clone(nodes.remove(at));
        let pieces = wide.items.split().into_iter().map(|items| Arc::new(Node::new(items)));
        drop(nodes.splice(at..at, pieces));
    } else if width < WIDTH / 4 && nodes.len() > 1 {
        let left = at.saturating_sub(1);
        if nodes[left].items.width() + nodes[left + 1].items.width() <= WIDTH {
            let right = Arc::unwrap_or_clone(nodes.remove(left + 1));
            let left = Arc::make_mut(&mut nodes[left]);
            match (&mut left.items, right.items) {
                (Items::Leaf(left), Items::Leaf(mut right)) => left.append(&mut right),
                (Items::Inner(left), Items::Inner(mut right)) => left.append(&mut right),
                _ => unreachable!("all leaves are equally deep"),
            }
            left.recount();
        }
    }
}

impl<T> Tree<T> {
    /// A tree of one item.
    pub(crate) fn one(item: T) -> Self {
        Self { root: Some(Arc::new(Node::new(Items::Leaf(vec![item])))) }
    }

    pub(crate) fn len(&self) -> usize {
        self.root.as_ref().map_or(0, |root| root.len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the item at the position that `seek` finds, or `None` at the end.
    pub(crate) fn get(&self, seek: &mut impl Seek<T>) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match &node.items {
                Items::Leaf(items) => return items.get(seek.skip_items(items)),
                Items::Inner(nodes) => node = nodes.get(seek.skip_nodes(nodes))?,
            }
        }
    }

    /// Sums `of` over all items. Nodes cache their sums, so `of` must be the same function in all
    /// calls for trees of one type.
    pub(crate) fn sum(&self, of: impl Fn(&T) -> Sum) -> Sum {
        self.root.as_ref().map_or_else(Sum::default, |root| root.sum(&of))
    }

    /// Every item, in order.
    pub(crate) fn iter(&self) -> Iter<'_, T> {
        Iter { parts: self.root.as_deref().map(Part::Node).into_iter().collect() }
    }

    /// Iterates over the items for which both predicates are false. `is_before` must hold for a
    /// prefix of the items and `is_after` for a suffix. Either may be empty.
    pub(crate) fn range(
        &self,
        is_before: impl Fn(&T) -> bool,
        is_after: impl Fn(&T) -> bool,
    ) -> Iter<'_, T> {
        let mut parts = VecDeque::new();
        if let Some(root) = &self.root {
            collect_range(root, &is_before, &is_after, &mut parts);
        }
        Iter { parts }
    }
}

impl<T: Clone> Tree<T> {
    /// Edits the leaf that contains the position that `seek` finds. `change` receives the leaf's
    /// items and the position's index. It may insert and remove items, but must preserve the order.
    pub(crate) fn edit<R>(
        &mut self,
        seek: &mut impl Seek<T>,
        change: impl FnOnce(&mut Vec<T>, usize) -> R,
    ) -> R {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::new(Items::Leaf(Vec::new()))));
        let node = Arc::make_mut(root);
        let done = node.edit(Some(seek), change);
        if node.items.width() > WIDTH {
            let items = std::mem::replace(&mut node.items, Items::Leaf(Vec::new()));
            *node = Node::build(items);
        }
        while let Items::Inner(nodes) = &root.items
            && nodes.len() == 1
        {
            *root = Arc::clone(&nodes[0]);
        }
        if root.len == 0 {
            self.root = None;
        }
        done
    }

    /// Returns the item that `seek` finds, for a modification that must preserve the order.
    pub(crate) fn get_mut(&mut self, seek: &mut impl Seek<T>) -> Option<&mut T> {
        Arc::make_mut(self.root.as_mut()?).get_mut(seek)
    }

    /// Keeps only the items for which `keep` returns true. Clones every item.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&mut T) -> bool) {
        let kept = self.iter().cloned().filter_map(|mut item| keep(&mut item).then_some(item));
        *self = kept.collect();
    }
}

fn collect_range<'a, T>(
    node: &'a Node<T>,
    is_before: &impl Fn(&T) -> bool,
    is_after: &impl Fn(&T) -> bool,
    parts: &mut VecDeque<Part<'a, T>>,
) {
    match &node.items {
        Items::Leaf(items) => {
            let from = items.partition_point(is_before);
            let to = items.partition_point(|item| !is_after(item));
            if from < to {
                parts.push_back(Part::Items(&items[from..to]));
            }
        }
        Items::Inner(nodes) => {
            let from = nodes.partition_point(|node| is_before(node.last()));
            let to = nodes.partition_point(|node| !is_after(node.first()));
            for (at, node) in nodes.iter().enumerate().take(to).skip(from) {
                // Only the first and the last child can have items outside the range.
                if at == from || at + 1 == to {
                    collect_range(node, is_before, is_after, parts);
                } else {
                    parts.push_back(Part::Node(node));
                }
            }
        }
    }
}

/// An iterator over the items of a tree, in order.
pub(crate) struct Iter<'a, T> {
    /// The parts not yet visited. Nodes are expanded lazily.
    parts: VecDeque<Part<'a, T>>,
}

enum Part<'a, T> {
    Node(&'a Node<T>),
    Items(&'a [T]),
}

impl<T> Iter<'_, T> {
    /// Replaces the first part with its content if it is a node. Otherwise drops the part, which
    /// must be an empty slice.
    fn expand_front(&mut self) {
        if let Some(Part::Node(node)) = self.parts.pop_front() {
            match &node.items {
                Items::Leaf(items) => self.parts.push_front(Part::Items(items)),
                Items::Inner(nodes) => {
                    nodes.iter().rev().for_each(|node| self.parts.push_front(Part::Node(node)));
                }
            }
        }
    }
}

impl<'a, T> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        loop {
            if let Part::Items(items) = self.parts.front_mut()?
                && let Some((first, rest)) = items.split_first()
            {
                *items = rest;
                return Some(first);
            }
            // The first part is an empty slice or a node that must be expanded.
            self.expand_front();
        }
    }
}

impl<T> DoubleEndedIterator for Iter<'_, T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        loop {
            match self.parts.pop_back()? {
                Part::Items([]) => {}
                Part::Items([rest @ .., last]) => {
                    if !rest.is_empty() {
                        self.parts.push_back(Part::Items(rest));
                    }
                    return Some(last);
                }
                Part::Node(node) => match &node.items {
                    Items::Leaf(items) => self.parts.push_back(Part::Items(items)),
                    Items::Inner(nodes) => {
                        nodes.iter().for_each(|node| self.parts.push_back(Part::Node(node)));
                    }
                },
            }
        }
    }
}

/// A sorted copy-on-write map.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TreeMap<K, V>(Tree<(K, V)>);

impl<K, V> Clone for TreeMap<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Default for TreeMap<K, V> {
    fn default() -> Self {
        Self(Tree::default())
    }
}

/// A key whose value differs between two maps, with its value in each.
pub(crate) type Difference<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

impl<K: Ord, V: PartialEq> TreeMap<K, V> {
    /// Returns the entries that differ between `self` and `other`, in key order. Shared nodes are
    /// skipped, so for two clones of one map the cost is proportional to the changes since cloning.
    pub(crate) fn differences<'a>(&'a self, other: &'a Self) -> Vec<Difference<'a, K, V>> {
        let (mut ours, mut theirs) = (self.0.iter(), other.0.iter());
        let mut found = Vec::new();
        loop {
            match (ours.parts.front(), theirs.parts.front()) {
                (None, None) => return found,
                (Some(Part::Items([])), _) => ours.expand_front(),
                (_, Some(Part::Items([]))) => theirs.expand_front(),
                (Some(Part::Node(mine)), Some(Part::Node(their)))
                    if std::ptr::eq(*mine, *their) =>
                {
                    ours.parts.pop_front();
                    theirs.parts.pop_front();
                }
                // Expand the larger node first, so that shared nodes line up.
                (Some(Part::Node(mine)), Some(Part::Node(their))) if mine.len < their.len => {
                    theirs.expand_front();
                }
                (Some(Part::Node(_)), _) => ours.expand_front(),
                (_, Some(Part::Node(_))) => theirs.expand_front(),
                (mine, their) => {
                    let first = |part: Option<&Part<'a, (K, V)>>| match part {
                        Some(Part::Items(items)) => items.first(),
                        Some(Part::Node(_)) | None => None,
                    };
                    let order = match (first(mine), first(their)) {
                        (Some((mine, _)), Some((their, _))) => mine.cmp(their),
                        (Some(_), None) => Ordering::Less,
                        (None, _) => Ordering::Greater,
                    };
                    let mine = if order.is_le() { ours.next() } else { None };
                    let their = if order.is_ge() { theirs.next() } else { None };
                    let key = mine.or(their).map(|(key, _)| key);
                    let (mine, their) = (mine.map(|(_, it)| it), their.map(|(_, it)| it));
                    if mine != their {
                        found.extend(key.map(|key| (key, mine, their)));
                    }
                }
            }
        }
    }
}

/// An iterator over a range of map entries, in key order.
pub(crate) type Entries<'a, K, V> =
    std::iter::Map<Iter<'a, (K, V)>, fn(&'a (K, V)) -> (&'a K, &'a V)>;

fn seek_key<K, V, Q: Ord + ?Sized>(key: &Q) -> SeekBy<impl Fn(&(K, V)) -> Ordering>
where
    K: std::borrow::Borrow<Q>,
{
    SeekBy(move |(held, _): &(K, V)| key.cmp(held.borrow()).reverse())
}

impl<K: Ord, V> TreeMap<K, V> {
    pub(crate) fn one(key: K, value: V) -> Self {
        Self(Tree::one((key, value)))
    }

    /// Builds a map from `entries`, which must be sorted by key and have no duplicate keys.
    pub(crate) fn from_sorted(entries: impl IntoIterator<Item = (K, V)>) -> Self {
        Self(entries.into_iter().collect())
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: std::borrow::Borrow<Q>,
    {
        let (held, value) = self.0.get(&mut seek_key::<K, V, Q>(key))?;
        key.cmp(held.borrow()).is_eq().then_some(value)
    }

    /// Returns the first entry whose key is not less than `key`.
    pub(crate) fn first_from<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&(K, V)>
    where
        K: std::borrow::Borrow<Q>,
    {
        self.0.get(&mut seek_key::<K, V, Q>(key))
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: std::borrow::Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.0.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    /// As [`Tree::range`], by key.
    pub(crate) fn range(
        &self,
        is_before: impl Fn(&K) -> bool,
        is_after: impl Fn(&K) -> bool,
    ) -> Entries<'_, K, V> {
        let range = self.0.range(|(key, _)| is_before(key), |(key, _)| is_after(key));
        range.map(|(key, value)| (key, value))
    }

    /// As [`Tree::sum`].
    pub(crate) fn sum(&self, of: impl Fn(&K, &V) -> Sum) -> Sum {
        self.0.sum(|(key, value)| of(key, value))
    }
}

impl<K: Ord + Clone, V: Clone> TreeMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.edit(&mut seek_key::<K, V, K>(&key), |entries, at| match entries.get_mut(at) {
            Some((held, kept)) if *held == key => Some(std::mem::replace(kept, value)),
            Some(_) | None => {
                entries.insert(at, (key.clone(), value));
                None
            }
        })
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: std::borrow::Borrow<Q>,
    {
        // Check first, so that no nodes are copied when the key is absent.
        self.get(key)?;
        Some(self.0.edit(&mut seek_key::<K, V, Q>(key), |entries, at| entries.remove(at).1))
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: std::borrow::Borrow<Q>,
    {
        self.get(key)?;
        self.0.get_mut(&mut seek_key::<K, V, Q>(key)).map(|(_, value)| value)
    }

    /// Returns the value under `key`, inserting the default if the key is absent.
    pub(crate) fn entry(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        self.get_mut(&key).expect("the key was inserted above")
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain(|(key, value)| keep(key, value));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Action {
        Insert(u16, u8),
        Remove(u16),
        Change(u16),
        /// Takes a clone, which must never change.
        Snapshot,
    }

    fn actions() -> impl Strategy<Value = Vec<Action>> {
        let key = 0..400_u16;
        let act = prop_oneof![
            6 => (key.clone(), any::<u8>()).prop_map(|(key, value)| Action::Insert(key, value)),
            4 => key.clone().prop_map(Action::Remove),
            2 => key.prop_map(Action::Change),
            1 => Just(Action::Snapshot),
        ];
        prop::collection::vec(act, 0..600)
    }

    fn depths<T>(node: &Node<T>, depth: usize, out: &mut Vec<usize>) {
        assert!((1..=WIDTH).contains(&node.items.width()));
        match &node.items {
            Items::Leaf(_) => out.push(depth),
            Items::Inner(nodes) => nodes.iter().for_each(|node| depths(node, depth + 1, out)),
        }
    }

    fn sum(key: &u16, value: &u8) -> Sum {
        Sum { count: 1, bytes: usize::from(*key) + usize::from(*value), latest: None }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn a_tree_map_behaves_like_a_persistent_sorted_map(actions in actions(), from in 0..400_u16, to in 0..400_u16) {
            let (mut tree, mut model) = (TreeMap::default(), BTreeMap::new());
            let mut snapshots = Vec::new();
            for act in actions {
                match act {
                    Action::Insert(key, value) => {
                        prop_assert_eq!(tree.insert(key, value), model.insert(key, value));
                    }
                    Action::Remove(key) => prop_assert_eq!(tree.remove(&key), model.remove(&key)),
                    Action::Change(key) => {
                        *tree.entry(key) ^= 1;
                        *model.entry(key).or_default() ^= 1;
                    }
                    Action::Snapshot => snapshots.push((tree.clone(), model.clone())),
                }
                prop_assert_eq!(tree.sum(sum).count, model.len());
            }
            let bytes: usize = model.iter().map(|(key, value)| sum(key, value).bytes).sum();
            prop_assert_eq!(tree.sum(sum), Sum { count: model.len(), bytes, latest: None });
            for (then, before) in &snapshots {
                let mut keys: Vec<u16> = before.keys().chain(model.keys()).copied().collect();
                keys.sort_unstable();
                keys.dedup();
                let differs = |key: &u16| before.get(key) != model.get(key);
                let wanted: Vec<_> = keys.iter().filter(|key| differs(key))
                    .map(|key| (*key, before.get(key).copied(), model.get(key).copied())).collect();
                let found = then.differences(&tree).into_iter();
                let found: Vec<_> = found.map(|(key, a, b)| (*key, a.copied(), b.copied())).collect();
                prop_assert_eq!(found, wanted);
            }
            snapshots.push((tree, model));
            for (tree, model) in snapshots {
                prop_assert!(tree.iter().eq(&model));
                prop_assert!(tree.iter().rev().eq(model.iter().rev()));
                prop_assert_eq!((tree.len(), tree.is_empty()), (model.len(), model.is_empty()));
                let range = tree.range(|key| *key < from, |key| *key >= to);
                prop_assert!(range.eq(model.iter().filter(|(key, _)| (from..to).contains(*key))));
                prop_assert_eq!(tree.get(&from), model.get(&from));
                let mut leaves = Vec::new();
                tree.0.root.iter().for_each(|root| depths(root, 0, &mut leaves));
                prop_assert!(leaves.windows(2).all(|two| two[0] == two[1]), "all leaves are equally deep");
                let mut odd = tree.clone();
                odd.retain(|key, _| key % 2 == 1);
                prop_assert!(odd.iter().eq(model.iter().filter(|(key, _)| *key % 2 == 1)));
                prop_assert_eq!(TreeMap::from_sorted(model), tree);
            }
        }
    }
}
