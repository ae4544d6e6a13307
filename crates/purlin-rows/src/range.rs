//! Iterates over the recent writes and the file as one sorted sequence.

use std::{
    collections::btree_map,
    fmt,
    ops::{Bound, Deref},
};

use redb::{AccessGuard, ReadableTable as _};

use crate::{
    Checkpoint, RowFile,
    file::Bytes,
    key::Key,
    rows::{Changes, Value},
};

/// The bytes of a key or value, borrowed from [`Rows`](crate::Rows) without a copy.
pub struct Row<'a>(Source<'a>);

enum Source<'a> {
    Memory(&'a [u8]),
    File(AccessGuard<'a, Bytes>),
}

impl<'a> Row<'a> {
    pub(crate) fn in_memory(bytes: &'a [u8]) -> Self {
        Self(Source::Memory(bytes))
    }

    pub(crate) fn in_file(guard: AccessGuard<'a, Bytes>) -> Self {
        Self(Source::File(guard))
    }
}

impl Deref for Row<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Source::Memory(bytes) => bytes,
            Source::File(guard) => guard.value(),
        }
    }
}

impl AsRef<[u8]> for Row<'_> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Row<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

/// An iterator over keys and their values. See [`Rows::range`](crate::Rows::range).
pub struct Range<'a> {
    is_descending: bool,
    /// The active and the frozen writes. For equal keys, the first takes precedence.
    layers: [Layer<'a>; 2],
    file: Option<(redb::Range<'a, Bytes, Bytes>, &'a RowFile)>,
    /// The next row of the file, if it was already read.
    file_head: Option<(Row<'a>, Row<'a>)>,
}

#[derive(Default)]
struct Layer<'a> {
    rest: btree_map::Range<'a, Key, Value>,
    head: Option<(&'a [u8], Option<&'a [u8]>)>,
}

impl Layer<'_> {
    fn advance(&mut self, is_descending: bool) {
        let next = if is_descending { self.rest.next_back() } else { self.rest.next() };
        self.head = next.map(|(key, value)| (&**key, value.as_deref()));
    }
}

impl<'a> Range<'a> {
    pub(crate) fn new(
        changes: [Option<&'a Changes>; 2],
        base: Option<&'a Checkpoint>,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        is_descending: bool,
    ) -> Self {
        let is_empty = match bounds {
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
            (Bound::Included(from), Bound::Included(to)) => from > to,
            (
                Bound::Included(from) | Bound::Excluded(from),
                Bound::Included(to) | Bound::Excluded(to),
            ) => from >= to,
        };
        let layers = changes.map(|changes| {
            let Some(changes) = changes.filter(|_| !is_empty) else { return Layer::default() };
            let mut layer = Layer { rest: changes.range::<[u8], _>(bounds), head: None };
            layer.advance(is_descending);
            layer
        });
        let file = base.filter(|_| !is_empty).and_then(|base| {
            Some((base.file().record(base.table().range(bounds)).ok()?, base.file()))
        });
        Self { is_descending, layers, file, file_head: None }
    }

    fn read_file(&mut self) -> Option<(Row<'a>, Row<'a>)> {
        let (rows, file) = self.file.as_mut()?;
        let next = if self.is_descending { rows.next_back() } else { rows.next() };
        let next = next.and_then(|row| file.record(row).ok());
        if next.is_none() {
            self.file = None;
        }
        next.map(|(key, value)| (Row::in_file(key), Row::in_file(value)))
    }

    fn precedes(&self, first: &[u8], second: &[u8]) -> bool {
        if self.is_descending { first > second } else { first < second }
    }
}

impl<'a> Iterator for Range<'a> {
    type Item = (Row<'a>, Row<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let stored = self.file_head.take().or_else(|| self.read_file());
            let changed = match (self.layers[0].head, self.layers[1].head) {
                (Some(active), Some(frozen)) if self.precedes(frozen.0, active.0) => Some(frozen),
                (active, frozen) => active.or(frozen),
            };
            let Some((key, value)) = changed else { return stored };
            match stored {
                Some(row) if self.precedes(&row.0, key) => return Some(row),
                stored => self.file_head = stored.filter(|row| *row.0 != *key),
            }
            for layer in &mut self.layers {
                if layer.head.is_some_and(|(head, _)| head == key) {
                    layer.advance(self.is_descending);
                }
            }
            if let Some(value) = value {
                return Some((Row::in_memory(key), Row::in_memory(value)));
            }
        }
    }
}

impl fmt::Debug for Range<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Range").field("is_descending", &self.is_descending).finish_non_exhaustive()
    }
}
