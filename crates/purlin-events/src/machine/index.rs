//! The index: for each stream, type, tag, causation and correlation, the positions of its events.
//!
//! A term has one head row with its newest positions, and a block row for each older
//! [`BLOCK_POSITIONS`]. An append usually changes only heads. Heads are small and lie together, so a
//! checkpoint writes few pages even if many streams are active.

use std::ops::Bound::{Excluded, Included};

use purlin_consensus::Rows;

use crate::event::body::{Body, Field, put_varint, take_varint};

pub(super) const HEADS: u8 = b'h';
const BLOCKS: u8 = b'b';
const BLOCK_POSITIONS: usize = 32;

/// An indexed value, with the letter of its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Term<'a>(pub(super) u8, pub(super) &'a [u8]);

pub(super) const STREAM: u8 = b's';
pub(super) const KIND: u8 = b'k';
pub(super) const TAG: u8 = b't';
pub(super) const CAUSATION: u8 = b'c';
pub(super) const CORRELATION: u8 = b'r';

pub(super) type Positions<'a> = Box<dyn Iterator<Item = u64> + 'a>;

/// The head row of a term.
#[derive(Debug, Default)]
pub(super) struct Head {
    /// For a stream, the version of its last event.
    pub(super) version: u64,
    pub(super) is_deleted: bool,
    /// The number of positions, including those in blocks.
    pub(super) count: u64,
    /// No position is greater. It is the last one of `recent`, unless that is empty.
    pub(super) last: u64,
    /// The differences between the positions that are in no block, as varints.
    recent: Vec<u8>,
}

pub(super) fn terms_of<'a>(body: &'a Body<&[u8]>) -> impl Iterator<Item = Term<'a>> {
    let fields = [
        (STREAM, Field::Stream),
        (KIND, Field::Kind),
        (CAUSATION, Field::Causation),
        (CORRELATION, Field::Correlation),
    ];
    let single = fields.into_iter().map(|(letter, field)| Term(letter, body.field(field)));
    let tags = body.field(Field::Tags).split(|byte| *byte == b'\n').map(|tag| Term(TAG, tag));
    single.chain(tags).filter(|term| !term.1.is_empty())
}

fn decode(mut differences: &[u8]) -> Vec<u64> {
    let add = |sum: &mut u64, difference| {
        *sum += difference;
        Some(*sum)
    };
    std::iter::from_fn(|| take_varint(&mut differences)).scan(0, add).collect()
}

fn encode(positions: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let previous = std::iter::once(&0).chain(positions);
    positions
        .iter()
        .zip(previous)
        .for_each(|(position, before)| put_varint(&mut bytes, position - before));
    bytes
}

impl Term<'_> {
    pub(super) fn head_key(self) -> Vec<u8> {
        [&[HEADS, self.0], self.1].concat()
    }

    /// A block's key ends with a position that none of its own exceeds. No term contains a zero byte.
    fn block_key(self, last: u64) -> Vec<u8> {
        [&[BLOCKS, self.0], self.1, &[0], &last.to_be_bytes()].concat()
    }

    pub(super) fn head(self, rows: &Rows) -> Head {
        rows.get(&self.head_key()).and_then(|row| Head::decode(&row)).unwrap_or_default()
    }

    pub(super) fn store(self, rows: &mut Rows, head: &Head) {
        if head.count == 0 && head.version == 0 {
            return rows.delete(&self.head_key());
        }
        let mut row = Vec::with_capacity(20 + head.recent.len());
        for number in [head.version, head.is_deleted.into(), head.count, head.last] {
            put_varint(&mut row, number);
        }
        row.extend(&head.recent);
        rows.put(&self.head_key(), &row);
    }

    /// Adds a position that is greater than all others. The caller stores the head.
    pub(super) fn push(self, rows: &mut Rows, head: &mut Head, position: u64) {
        let before = if head.recent.is_empty() { 0 } else { head.last };
        put_varint(&mut head.recent, position - before);
        (head.last, head.count) = (position, head.count + 1);
        let count = || head.recent.iter().filter(|byte| **byte < 0x80).count();
        if head.recent.len() >= BLOCK_POSITIONS && count() == BLOCK_POSITIONS {
            rows.put(&self.block_key(position), &head.recent);
            head.recent.clear();
        }
    }

    pub(super) fn remove(self, rows: &mut Rows, position: u64) {
        let mut head = self.head(rows);
        let mut recent = decode(&head.recent);
        head.count = head.count.saturating_sub(1);
        if recent.contains(&position) {
            recent.retain(|other| *other != position);
            (head.recent, head.last) =
                (encode(&recent), recent.last().copied().unwrap_or(head.last));
        } else if let Some((key, mut block)) = self.block_from(rows, position) {
            block.retain(|other| *other != position);
            if block.is_empty() { rows.delete(&key) } else { rows.put(&key, &encode(&block)) }
        }
        self.store(rows, &head);
    }

    /// Returns the first block that can hold `position` or a greater one.
    fn block_from(self, rows: &Rows, position: u64) -> Option<(Vec<u8>, Vec<u64>)> {
        let (from, to) = (self.block_key(position), self.block_key(u64::MAX));
        let (key, block) = rows.range(Included(&from), Included(&to)).next()?;
        Some((key.to_vec(), decode(&block)))
    }

    /// Lists the positions between `after` and `before`, both exclusive.
    pub(super) fn positions<'r>(
        self,
        rows: &'r Rows,
        head: &Head,
        (after, before): (u64, u64),
        is_backward: bool,
    ) -> Positions<'r> {
        if head.last <= after {
            return Box::new(std::iter::empty());
        }
        let recent = decode(&head.recent);
        let has_blocks =
            head.count > recent.len() as u64 && recent.first().is_none_or(|it| *it > after + 1);
        let (from, end) = (self.block_key(after), self.block_key(u64::MAX));
        if is_backward {
            let last =
                has_blocks.then(|| self.block_from(rows, before).map_or(end, |(key, _)| key));
            let blocks = last.map(|last| rows.range_back(Excluded(&from), Included(&last)));
            let older =
                blocks.into_iter().flatten().flat_map(|(_, it)| decode(&it).into_iter().rev());
            let all = recent.into_iter().rev().chain(older);
            Box::new(all.skip_while(move |it| *it >= before).take_while(move |it| *it > after))
        } else {
            let blocks = has_blocks.then(|| rows.range(Excluded(&from), Included(&end)));
            let all = blocks.into_iter().flatten().flat_map(|(_, it)| decode(&it)).chain(recent);
            Box::new(all.skip_while(move |it| *it <= after).take_while(move |it| *it < before))
        }
    }
}

impl Head {
    pub(super) fn decode(mut row: &[u8]) -> Option<Self> {
        let mut take = || take_varint(&mut row);
        let (version, is_deleted, count, last) = (take()?, take()? == 1, take()?, take()?);
        Some(Self { version, is_deleted, count, last, recent: row.to_vec() })
    }
}
