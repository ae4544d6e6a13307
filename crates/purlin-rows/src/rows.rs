//! The recent writes in memory, on top of the last checkpoint.

use std::{collections::BTreeMap, fmt, ops::Bound, sync::Arc};

use bytes::{Bytes, BytesMut};
use redb::ReadableTable as _;

use crate::{Checkpoint, Fault, Label, Range, Row, key::Key};

/// Maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 2 << 10;
/// Maximum size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 2 << 20;

/// The memory of a change's entry in the map, whose nodes may be half empty.
const CHANGE_OVERHEAD: usize = 96;
/// Small values share allocations of this size.
const CHUNK_BYTES: usize = 32 << 10;

/// A row's new value. `None` marks a deletion.
pub(crate) type Value = Option<Bytes>;
pub(crate) type Changes = BTreeMap<Key, Value>;

/// A map from byte keys to byte values, sorted by key.
///
/// The default has no file and keeps all rows in memory, which suits unit tests.
///
/// # Disk errors
/// No method returns an error. If the disk fails or a checksum is wrong, reads miss rows. The group
/// that owns the rows then discards the reply or answer and stops on this member.
#[derive(Default)]
pub struct Rows {
    active: Changes,
    active_bytes: usize,
    /// The unused rest of the newest chunk.
    chunk: BytesMut,
    /// The writes that a checkpoint is moving to the file.
    frozen: Option<Arc<Changes>>,
    base: Option<Checkpoint>,
    /// The previous entries of `active` for the keys that the running command has written.
    undo: Vec<(Key, Option<Value>)>,
    is_recording: bool,
}

impl Rows {
    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Row<'_>> {
        let short = Key::short(key);
        let mut layers = self.layers().into_iter().flatten();
        if let Some(value) =
            layers.find_map(|it| short.as_ref().map_or_else(|| it.get(key), |short| it.get(short)))
        {
            return value.as_deref().map(Row::in_memory);
        }
        let base = self.base.as_ref()?;
        base.file().record(base.table().get(key)).ok()?.map(Row::in_file)
    }

    /// Sets the value of `key`.
    ///
    /// # Panics
    /// If `key` exceeds [`KEY_BYTES_MAX`] or `value` exceeds [`VALUE_BYTES_MAX`].
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        let (key_bytes, bytes) = (key.len(), value.len());
        assert!(
            key_bytes <= KEY_BYTES_MAX,
            "key of {key_bytes} bytes exceeds limit {KEY_BYTES_MAX}"
        );
        assert!(bytes <= VALUE_BYTES_MAX, "value of {bytes} bytes exceeds limit {VALUE_BYTES_MAX}");
        let value = self.copy(value);
        self.change(key, Some(Some(value)));
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: &[u8]) {
        // Without a file, there is no older value to hide.
        self.change(key, self.base.is_some().then_some(None));
    }

    /// Iterates over the rows between `from` and `to` in ascending order of keys. Yields nothing if
    /// `from` is after `to`.
    #[must_use]
    pub fn range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Range<'_> {
        Range::new(self.layers(), self.base.as_ref(), (from, to), false)
    }

    /// Iterates over the same rows as [`Rows::range`], in descending order.
    #[must_use]
    pub fn range_back(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Range<'_> {
        Range::new(self.layers(), self.base.as_ref(), (from, to), true)
    }

    fn layers(&self) -> [Option<&Changes>; 2] {
        [Some(&self.active), self.frozen.as_deref()]
    }

    fn change(&mut self, key: &[u8], entry: Option<Value>) {
        let key = Key::new(key);
        let previous = self.replace(key.clone(), entry);
        if self.is_recording {
            self.undo.push((key, previous));
        }
    }

    /// Sets or removes the entry of `key` in `active`, and returns the previous entry.
    fn replace(&mut self, key: Key, entry: Option<Value>) -> Option<Value> {
        let (overhead, has_file) = (CHANGE_OVERHEAD + key.len(), self.has_file());
        let size = |value: &Value| {
            overhead
                + value.as_ref().map(Bytes::len).filter(|it| !is_small(*it, has_file)).unwrap_or(0)
        };
        self.active_bytes += entry.as_ref().map_or(0, size);
        let previous = match entry {
            Some(value) => self.active.insert(key, value),
            None => self.active.remove(&key),
        };
        self.active_bytes -= previous.as_ref().map_or(0, size);
        previous
    }

    fn copy(&mut self, value: &[u8]) -> Bytes {
        if !is_small(value.len(), self.has_file()) {
            return Bytes::copy_from_slice(value);
        }
        if self.chunk.capacity() < value.len() {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        // Other values may keep the chunk, so these bytes count until the next checkpoint.
        self.active_bytes += value.len();
        self.chunk.extend_from_slice(value);
        self.chunk.split().freeze()
    }
}

/// Whether a value shares a chunk. Without a file, no checkpoint would ever free the chunks.
fn is_small(bytes: usize, has_file: bool) -> bool {
    has_file && bytes <= CHUNK_BYTES / 16
}

/// The methods for the owner of the rows. A state machine must not call them.
#[doc(hidden)]
impl Rows {
    /// Runs `command`, and undoes its writes if it panics.
    pub fn atomically<T>(&mut self, command: impl FnOnce(&mut Self) -> T) -> T {
        struct Rollback<'a>(&'a mut Rows);

        impl Drop for Rollback<'_> {
            fn drop(&mut self) {
                self.0.is_recording = false;
                while let Some((key, previous)) = self.0.undo.pop() {
                    self.0.replace(key, previous);
                }
            }
        }

        self.is_recording = true;
        let guard = Rollback(self);
        let result = command(guard.0);
        guard.0.undo.clear();
        result
    }

    /// Checks that every read so far was complete.
    pub fn check(&self) -> Result<(), Fault> {
        self.base.as_ref().map_or(Ok(()), |base| base.file().check())
    }

    /// Whether the rows are backed by a file.
    #[must_use]
    pub fn has_file(&self) -> bool {
        self.base.is_some()
    }

    /// Returns the memory that the writes since the last freeze take, in bytes.
    #[must_use]
    pub fn active_bytes(&self) -> usize {
        self.active_bytes
    }

    /// Returns a copy that later writes do not change. It shares the values, and keeps their checkpoint.
    #[must_use]
    pub fn view(&self) -> Self {
        let (active, frozen, base) = (self.active.clone(), self.frozen.clone(), self.base.clone());
        Self { active, frozen, base, ..Self::default() }
    }

    /// Begins a checkpoint. Returns `None` without a file, or while another checkpoint runs.
    pub fn freeze(&mut self) -> Option<Frozen> {
        let base = self.base.clone().filter(|_| self.frozen.is_none())?;
        let changes = Arc::new(std::mem::take(&mut self.active));
        self.active_bytes = 0;
        self.frozen = Some(Arc::clone(&changes));
        Some(Frozen { changes, base })
    }

    /// Ends a checkpoint with the result of [`Frozen::write`].
    pub fn rebase(&mut self, written: Checkpoint) {
        self.frozen = None;
        self.base = Some(written);
    }
}

impl From<Checkpoint> for Rows {
    fn from(base: Checkpoint) -> Self {
        Self { base: Some(base), ..Self::default() }
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = f.debug_struct("Rows");
        rows.field("active", &self.active.len()).field("base", &self.base).finish_non_exhaustive()
    }
}

/// The writes of one checkpoint. The [`Rows`] remain readable and writable while it is written.
pub struct Frozen {
    changes: Arc<Changes>,
    base: Checkpoint,
}

impl Frozen {
    /// Writes the checkpoint to the file.
    ///
    /// # Errors
    /// As [`RowFile::write`](crate::RowFile::write).
    pub fn write(&self, label: &Label) -> Result<Checkpoint, Fault> {
        let changes = self.changes.iter().map(|(key, value)| (&**key, value.as_deref()));
        self.base.file().write(changes, label)
    }
}

impl fmt::Debug for Frozen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frozen").field("changes", &self.changes.len()).finish_non_exhaustive()
    }
}
