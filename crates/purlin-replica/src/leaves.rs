//! A replica's entries in slot order, bucketed by hash.
//!
//! A balanced tree costs a cache miss per level on every write. Slots are ordered by evenly
//! distributed hashes, so the top bits of a hash locate a slot to within a few entries. The entries
//! are therefore stored in short sorted lists, one per leaf of the digest tree. Each list also
//! stores the leaf's digest, which every write updates.

use crate::{
    cell::Cell,
    digest::{Digests, FANOUT, Leaf, leaf_term},
    slot::Slot,
};

/// The number of lists allocated together when the first of them is needed.
const BLOCK: usize = 64;
const BLOCKS: usize = (u16::MAX as usize + 1) / BLOCK;

#[derive(Debug)]
struct List {
    digest: u64,
    entries: Vec<(Slot, Cell)>,
}

impl List {
    const EMPTY: Self = Self { digest: 0, entries: Vec::new() };

    fn find(&self, slot: &Slot) -> Result<usize, usize> {
        self.entries.binary_search_by(|(held, _)| held.cmp(slot))
    }
}

type Block = Box<[List; BLOCK]>;

/// The entries of one replica, in slot order. No cell is empty, except a new cell that the caller
/// of [`Leaves::entry`] has yet to fill.
#[derive(Debug, Default)]
pub(crate) struct Leaves {
    /// Empty until the first entry is inserted.
    blocks: Vec<Option<Block>>,
    len: usize,
}

/// Returns the block index of a leaf's list and its index within the block.
fn locate(leaf: Leaf) -> (usize, usize) {
    (usize::from(leaf.0) / BLOCK, usize::from(leaf.0) % BLOCK)
}

/// Returns the list for `slot`, allocating it if necessary.
fn list_of<'a>(blocks: &'a mut Vec<Option<Block>>, slot: &Slot) -> &'a mut List {
    if blocks.is_empty() {
        blocks.resize_with(BLOCKS, || None);
    }
    let (block, at) = locate(Leaf::of(slot));
    let block = blocks[block].get_or_insert_with(|| Box::new([List::EMPTY; BLOCK]));
    &mut block[at]
}

impl Digests for Leaves {
    /// Visits only the allocated blocks, of which a small replica has few.
    fn branch(&self, branch: u8) -> u64 {
        let first = usize::from(branch) * (FANOUT / BLOCK);
        let Some(blocks) = self.blocks.get(first..first + FANOUT / BLOCK) else { return 0 };
        let (mut hash, mut index) = (0, 0);
        for block in blocks {
            let Some(lists) = block else {
                index += BLOCK as u64;
                continue;
            };
            for list in &**lists {
                if list.digest != 0 {
                    hash ^= leaf_term(index, list.digest);
                }
                index += 1;
            }
        }
        hash
    }

    fn leaves(&self, branch: u8) -> Option<[u64; FANOUT]> {
        let (first, _) = locate(Leaf::at(branch, 0));
        let blocks = self.blocks.get(first..first + FANOUT / BLOCK)?;
        // Most branches of a small replica have no allocated block.
        blocks.iter().find_map(Option::as_ref)?;
        let mut hashes = [0; FANOUT];
        for (hashes, block) in hashes.as_chunks_mut::<BLOCK>().0.iter_mut().zip(blocks) {
            for (hash, list) in hashes.iter_mut().zip(block.iter().flat_map(|block| block.iter())) {
                *hash = list.digest;
            }
        }
        Some(hashes)
    }
}

impl Leaves {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn get(&self, slot: &Slot) -> Option<&Cell> {
        let list = self.list(Leaf::of(slot))?;
        list.find(slot).ok().map(|at| &list.entries[at].1)
    }

    /// Returns the stored slot for `key`, if the key has an entry.
    pub(crate) fn slot(&self, hash: u64, key: &[u8]) -> Option<&Slot> {
        let list = self.list(Leaf::of_hash(hash))?;
        let found = list.entries.binary_search_by(|(held, _)| held.cmp_to(hash, key));
        found.ok().map(|at| &list.entries[at].0)
    }

    fn list(&self, leaf: Leaf) -> Option<&List> {
        let (block, at) = locate(leaf);
        Some(&self.blocks.get(block)?.as_ref()?[at])
    }

    /// Returns the cell under `slot` for mutation, inserting an empty one if necessary.
    pub(crate) fn entry(&mut self, slot: &Slot) -> &mut Cell {
        let list = list_of(&mut self.blocks, slot);
        let at = list.find(slot).unwrap_or_else(|at| {
            if list.entries.len() == list.entries.capacity() {
                // Doubling would leave a third of the memory of a million keys unused.
                list.entries.reserve_exact((list.entries.len() / 4).max(2));
            }
            list.entries.insert(at, (slot.clone(), Cell::default()));
            self.len += 1;
            at
        });
        &mut list.entries[at].1
    }

    /// Records that dots were added or removed under `slot`. `delta` is the XOR of their digests.
    pub(crate) fn toggle(&mut self, slot: &Slot, delta: u64) {
        list_of(&mut self.blocks, slot).digest ^= delta;
    }

    pub(crate) fn set(&mut self, slot: &Slot, cell: Cell) {
        *self.entry(slot) = cell;
    }

    /// Drops `slot` locally, without producing a delta for other replicas.
    pub(crate) fn forget(&mut self, slot: &Slot) {
        let (block, at) = locate(Leaf::of(slot));
        let Some(Some(block)) = self.blocks.get_mut(block) else { return };
        let list = &mut block[at];
        if let Ok(at) = list.find(slot) {
            list.entries.remove(at);
            self.len -= 1;
            if list.entries.is_empty() {
                list.entries = Vec::new();
            }
        }
    }

    /// Every entry, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Slot, &Cell)> {
        let lists = self.blocks.iter().flatten().flat_map(|block| block.iter());
        lists.flat_map(|list| &list.entries).map(|(slot, cell)| (slot, cell))
    }

    /// Returns the entries in `from..to`, in order.
    pub(crate) fn range<'a>(
        &'a self,
        from: &Slot,
        to: Option<&Slot>,
    ) -> impl Iterator<Item = (&'a Slot, &'a Cell)> + use<'a> {
        let (first, last) = (Leaf::of(from), to.map_or(Leaf(u16::MAX), Leaf::of));
        let (first, last) = (usize::from(first.0), usize::from(last.0));
        let blocks = (first / BLOCK..=last / BLOCK)
            .filter_map(|block| Some((block * BLOCK, self.blocks.get(block)?.as_ref()?)));
        let lists = blocks.flat_map(move |(base, lists)| {
            (first.max(base)..=last.min(base + BLOCK - 1))
                .map(move |at| (at, &lists[at - base].entries))
        });
        // Only the first and last lists can contain entries outside the range.
        let ends = (from.clone(), to.cloned());
        lists.filter(|(_, list)| !list.is_empty()).flat_map(move |(at, list)| {
            let (from, to) = &ends;
            let start = match at == first {
                true => list.partition_point(|(slot, _)| slot < from),
                false => 0,
            };
            let end = match to {
                Some(to) if at == last => list.partition_point(|(slot, _)| slot < to),
                Some(_) | None => list.len(),
            };
            list.get(start..end).unwrap_or_default().iter().map(|(slot, cell)| (slot, cell))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, ops::Bound};

    use purlin_core::{Dot, Hlc, Incarnation, NodeId, NodeName, Rng, WallTime, hlc::NodeTag};

    use super::*;
    use crate::cell::StampedValue;

    #[test]
    fn branch_hashes_equal_those_of_a_digest_tree() {
        let (mut leaves, mut tree) = (Leaves::default(), crate::digest::DigestTree::default());
        for n in 1..700 {
            let slot = Slot::new(format!("k{n}")).unwrap();
            leaves.toggle(&slot, n);
            tree.toggle(&slot, n);
        }
        assert_eq!(leaves.branches(), tree.branches());
    }

    #[test]
    fn leaves_behave_like_a_map_in_slot_order() {
        let node = NodeId::new(NodeName::parse("a").unwrap(), Incarnation(1));
        let at = Hlc::new(&node).now(WallTime::from_millis(1)).unwrap();
        let (mut leaves, mut model) = (Leaves::default(), BTreeMap::new());
        let mut rng = Rng::from_seed(1);
        let slot = |n: usize| Slot::new(format!("k{n}")).unwrap();
        for counter in 1..30_000_u64 {
            let slot = slot(rng.below(12_000));
            if rng.chance(0.3) {
                leaves.forget(&slot);
                model.remove(&slot);
            } else {
                let dot = Dot { node: NodeTag(1), counter };
                let written = StampedValue { at, expires: None, value: counter.to_string().into() };
                let cell = Cell::one(dot, written);
                leaves.set(&slot, cell.clone());
                model.insert(slot, cell);
            }
        }
        assert_eq!((leaves.len(), leaves.is_empty()), (model.len(), false));
        assert!(leaves.iter().eq(&model));
        for n in 0..12_000 {
            assert_eq!(leaves.get(&slot(n)), model.get(&slot(n)));
        }
        for n in 0..60 {
            let (a, b) = (slot(rng.below(12_000)), slot(rng.below(12_000)));
            let (from, to) = if a <= b { (a, b) } else { (b, a) };
            // Test bounds at slots and bounds at leaf boundaries.
            let (from, to) = match n % 3 {
                0 => (from, Some(to)),
                1 => (Leaf::of(&from).range().0, Leaf::of(&to).range().1),
                _ => (from, None),
            };
            let end = to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let wanted = model.range((Bound::Included(&from), end));
            assert!(leaves.range(&from, to.as_ref()).eq(wanted), "{from:?} {to:?}");
        }
        let all: Vec<Slot> = model.keys().cloned().collect();
        all.iter().for_each(|slot| leaves.forget(slot));
        assert!(leaves.is_empty() && leaves.iter().next().is_none());
        assert!(leaves.range(&Leaf(0).range().0, None).next().is_none());
    }
}
