//! A file of rows, which changes one checkpoint at a time.

use std::{fmt, io, ops::Bound, path::Path, sync::Arc};

use purlin_store::Disk;
use redb::{
    Database, ReadOnlyTable, ReadableDatabase as _, ReadableTable as _, Table, TableDefinition,
};

use crate::{
    Fault, Rows,
    pages::{Backend, Pages},
};

/// The type of all keys and values. redb has changed the encoding of other types between releases.
pub(crate) type Bytes = &'static [u8];

const ROWS: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("rows");
const LABEL: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("label");
const META: &[u8] = b"meta";
const STATE: &[u8] = b"state";

/// The number of consecutive new keys after which the next keys are inserted without a search.
const RUN_MIN: usize = 8;

/// What one step of a scrub reads.
const SCRUB_BYTES: usize = 1 << 20;
const SCRUB_PAGES: u64 = 256;

/// The owner's description of a checkpoint. It is committed together with the rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Label {
    /// The position in the owner's log. Empty in a new file.
    pub meta: Vec<u8>,
    /// The owner's state apart from the rows.
    pub state: Vec<u8>,
}

impl Label {
    /// Creates a label.
    #[must_use]
    pub fn new(meta: Vec<u8>, state: Vec<u8>) -> Self {
        Self { meta, state }
    }
}

/// An open file of rows. Clones share it. Its methods block on the disk.
///
/// # Guarantees
/// After a crash, the file holds the last checkpoint that was written, or the interrupted one.
/// After its first [`Fault`], every operation fails until the file is opened again.
#[derive(Debug, Clone)]
pub struct RowFile(Arc<Open>);

#[derive(Debug)]
struct Open {
    pages: Arc<Pages>,
    database: Database,
}

impl Drop for Open {
    fn drop(&mut self) {
        // redb commits when it is dropped, and by then the file may have been opened again.
        self.pages.close();
    }
}

impl RowFile {
    /// Creates an empty file at `path`, replacing any other. It is built under the name `temporary`,
    /// so a file at `path` is always complete.
    ///
    /// # Errors
    /// [`Fault`].
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        temporary: &Path,
        cache_bytes: usize,
    ) -> Result<Checkpoint, Fault> {
        let file = Self::start(Pages::create(disk.open(temporary, true)?)?, cache_bytes)?;
        let empty = file.write([], &Label::default())?;
        disk.rename(temporary, path)?;
        path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))?;
        Ok(empty)
    }

    /// Opens the file at `path` and returns its last checkpoint, or `None` if there is no file.
    ///
    /// # Errors
    /// [`Fault`]. Most damage is found only by a later read or scrub.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        cache_bytes: usize,
    ) -> Result<Option<Checkpoint>, Fault> {
        let pages = match disk.open(path, false) {
            Ok(file) => Pages::open(file)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // The previous process may have been killed between its rename and this flush.
        path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))?;
        let file = Self::start(pages, cache_bytes)?;
        file.record(file.last_checkpoint()).map(Some)
    }

    fn start(pages: Pages, cache_bytes: usize) -> Result<Self, Fault> {
        let pages = Arc::new(pages);
        let backend = Backend(Arc::clone(&pages));
        let open = || Database::builder().set_cache_size(cache_bytes).create_with_backend(backend);
        // redb asserts that the file has the length in its header.
        let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(open));
        let short = |_panic| Fault::Damaged("its length differs from its header".to_owned());
        let opened =
            opened.map_err(short).and_then(|it| it.map_err(|it| Fault::of_redb(it.into())));
        let database = opened.map_err(|fault| pages.fail(fault))?;
        Ok(Self(Arc::new(Open { pages, database })))
    }

    /// Durably writes a checkpoint. `changes` must be sorted by key, and `None` deletes a row.
    ///
    /// # Errors
    /// [`Fault`]. The file then holds either this checkpoint or the previous one.
    pub fn write<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a [u8], Option<&'a [u8]>)>,
        label: &Label,
    ) -> Result<Checkpoint, Fault> {
        self.check()?;
        self.record(self.commit(&mut changes.into_iter(), label))
    }

    /// As [`RowFile::write`], but another thread writes and flushes the last few MiB. Until a later `write` has
    /// returned, a crash may leave any earlier checkpoint since the last `write`. It must not run during a `write`.
    ///
    /// # Errors
    /// [`Fault`], also that of an earlier call.
    #[doc(hidden)]
    pub fn write_in_background<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a [u8], Option<&'a [u8]>)>,
        label: &Label,
    ) -> Result<Checkpoint, Fault> {
        self.0.pages.use_queue(true);
        let written = self.write(changes, label);
        self.0.pages.use_queue(false);
        written
    }

    fn commit(
        &self,
        changes: &mut dyn Iterator<Item = (&[u8], Option<&[u8]>)>,
        label: &Label,
    ) -> Result<Checkpoint, redb::Error> {
        let mut transaction = self.0.database.begin_write()?;
        // Commits in two phases, which `pages` relies on, and spares the next open a full scan.
        transaction.set_quick_repair(true);
        write_sorted(&mut transaction.open_table(ROWS)?, changes)?;
        let mut labels = transaction.open_table(LABEL)?;
        labels.insert(META, label.meta.as_slice())?;
        labels.insert(STATE, label.state.as_slice())?;
        drop(labels);
        transaction.commit()?;
        self.last_checkpoint()
    }

    fn last_checkpoint(&self) -> Result<Checkpoint, redb::Error> {
        let transaction = self.0.database.begin_read()?;
        let labels = transaction.open_table(LABEL)?;
        let read = |key| labels.get(key).map(|found| found.map(|bytes| bytes.value().to_vec()));
        let label = Label::new(read(META)?.unwrap_or_default(), read(STATE)?.unwrap_or_default());
        let table = transaction.open_table(ROWS)?;
        Ok(Checkpoint(Arc::new(Pinned { table, label, file: self.clone() })))
    }

    /// Checks that no operation has failed.
    ///
    /// # Errors
    /// The file's first [`Fault`].
    pub fn check(&self) -> Result<(), Fault> {
        self.0.pages.check()
    }

    /// Sets the function that is called when an operation fails. Only the first one is kept.
    pub fn on_fault(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.0.pages.on_fault(Box::new(notify));
    }

    /// Stops all reads and writes, as a crash would. The path may be opened again at once.
    pub fn close(&self) {
        self.0.pages.close();
    }

    /// Records an error of redb as the file's fault.
    pub(crate) fn record<T>(&self, result: Result<T, impl Into<redb::Error>>) -> Result<T, Fault> {
        result.map_err(|error| self.0.pages.fail(Fault::of_redb(error.into())))
    }
}

fn write_sorted(
    table: &mut Table<'_, Bytes, Bytes>,
    changes: &mut dyn Iterator<Item = (&[u8], Option<&[u8]>)>,
) -> Result<(), redb::Error> {
    let mut changes = changes.peekable();
    let mut run = 0;
    while let Some((key, value)) = changes.next() {
        let is_new = match value {
            Some(value) => table.insert(key, value)?.is_none(),
            None => table.remove(key).map(|_| false)?,
        };
        run = if is_new { run + 1 } else { 0 };
        if run < RUN_MIN {
            continue;
        }
        run = 0;
        let mut cursor = table.lower_bound_mut(Bound::Excluded(key))?;
        let end = cursor.peek_next()?.map(|(key, _)| key.value().to_vec());
        let is_in_gap = |key: &[u8]| end.as_deref().is_none_or(|end| key < end);
        while let Some((key, value)) = changes.next_if(|(key, _)| is_in_gap(key)) {
            // The gap has no row to delete.
            if let Some(value) = value {
                cursor.insert_before(key, value)?;
            }
        }
        cursor.close()?;
    }
    Ok(())
}

/// The rows of a file as of one write. Cheap to clone. Read it through [`Rows::from`].
///
/// The file cannot reuse the space of rows that a checkpoint still refers to, so drop old ones.
#[derive(Clone)]
pub struct Checkpoint(Arc<Pinned>);

struct Pinned {
    // Declared first, because redb's database must outlive its readers.
    table: ReadOnlyTable<Bytes, Bytes>,
    label: Label,
    file: RowFile,
}

impl fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checkpoint").field("meta", &self.label().meta).finish_non_exhaustive()
    }
}

/// The progress of a scrub. The default is its start.
#[derive(Debug, Clone, Default)]
pub struct Scrub {
    /// The next page to read again. These reads come first, because they bypass the cache.
    page: u64,
    /// Where the scan of the rows continues, once it has begun.
    from: Option<Bound<Vec<u8>>>,
}

impl Checkpoint {
    /// Returns the label that was written with these rows.
    #[must_use]
    pub fn label(&self) -> &Label {
        &self.0.label
    }

    /// Returns the file.
    #[must_use]
    pub fn file(&self) -> &RowFile {
        &self.0.file
    }

    pub(crate) fn table(&self) -> &ReadOnlyTable<Bytes, Bytes> {
        &self.0.table
    }

    /// Verifies about 1 MiB of the file. Returns the next step, or `None` after the last.
    ///
    /// Each step may use a newer checkpoint. It must not run during a [`RowFile::write`].
    ///
    /// # Errors
    /// [`Fault`].
    pub fn scrub(&self, Scrub { page, from }: Scrub) -> Result<Option<Scrub>, Fault> {
        let Some(from) = from else {
            let has_more = self.file().0.pages.verify(page, SCRUB_PAGES)?;
            let from = (!has_more).then_some(Bound::Unbounded);
            return Ok(Some(Scrub { page: page + SCRUB_PAGES, from }));
        };
        let (rows, mut bytes) = (Rows::from(self.clone()), 0);
        let mut scan = rows.range(from.as_ref().map(Vec::as_slice), Bound::Unbounded);
        let last = scan.find(|(key, value)| {
            bytes += key.len() + value.len();
            bytes >= SCRUB_BYTES
        });
        self.file().check()?;
        Ok(last.map(|(key, _)| Scrub { page, from: Some(Bound::Excluded(key.to_vec())) }))
    }
}
