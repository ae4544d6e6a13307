//! Stores redb's pages in a [`DiskFile`], each with a checksum. redb verifies none when it reads.
//!
//! | pages of 4 KiB | contents |
//! |---|---|
//! | 0 and 1 | redb's header, twice in each page, with a sequence number and a checksum |
//! | then, repeated | one page of checksums, followed by the 1,024 pages that it covers |
//!
//! # Crash safety
//! redb never overwrites a page of its last commit, and flushes all pages before the header that
//! makes them current. A torn write can therefore spoil only unused pages and their checksums. The
//! header is the exception, so it is written to the page that the last flush did not use.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{Arc, OnceLock},
};

use parking_lot::{Mutex, RwLock};
use purlin_store::disk::DiskFile;
use redb::BackendError;

use crate::{Fault, queued_file::QueuedFile};

const PAGE_BYTES: usize = 4096;
const PAGE: u64 = PAGE_BYTES as u64;
const SUM_BYTES: usize = 4;
/// The number of pages that one page of checksums covers.
const EXTENT: u64 = PAGE / SUM_BYTES as u64;
const HEADER_PAGES: u64 = 2;
/// The most pages that wait for a flush. The log's flushes queue behind them on the same disk.
const UNFLUSHED_PAGES_MAX: usize = 256;
/// The most bytes that are collected before they are written. redb writes a commit's pages in a scattered
/// order, and a disk flushes consecutive pages several times faster.
const PENDING_BYTES_MAX: usize = 16 << 20;

const MAGIC: &[u8; 8] = b"purlROW1";
/// The space for redb's header, which has 320 bytes.
const HEADER_BYTES: usize = 512;
/// Magic, sequence number and redb's header. The checksum follows.
const COPY_BYTES: usize = MAGIC.len() + 8 + HEADER_BYTES;

pub(crate) struct Pages {
    file: QueuedFile,
    /// Held for reading during each write, so that no write runs after `close` has returned.
    gate: RwLock<()>,
    fault: OnceLock<Fault>,
    on_fault: OnceLock<Box<dyn Fn() + Send + Sync>>,
    header: Mutex<Header>,
    /// Locked before `gate`, and while its pages are written.
    pending: Mutex<Pending>,
    sums: Mutex<Sums>,
}

struct Header {
    bytes: [u8; HEADER_BYTES],
    /// The number of the last flushed header. Its parity selects the page.
    sequence: u64,
    is_dirty: bool,
}

#[derive(Default)]
struct Pending {
    /// The pages that are not in the file yet.
    pages: BTreeMap<u64, Box<[u8]>>,
    /// The number of pages in the file that were written since the last flush of any kind.
    unflushed: usize,
}

#[derive(Default)]
struct Sums {
    /// The checksums of the pages written since the last commit.
    dirty: BTreeMap<u64, u32>,
    /// One bit for each page that was read or written since the file was opened. Other pages may be
    /// unused and torn.
    touched: Vec<u64>,
}

impl Sums {
    fn touch(&mut self, page: u64) {
        let word = index(page / 64);
        if self.touched.len() <= word {
            self.touched.resize(word + 1, 0);
        }
        self.touched[word] |= 1 << (page % 64);
    }

    fn is_touched(&self, page: u64) -> bool {
        self.touched.get(index(page / 64)).is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    fn truncate(&mut self, pages: u64) {
        self.dirty.split_off(&pages);
        self.touched.truncate(index(pages / 64) + 1);
        if let Some(word) = self.touched.get_mut(index(pages / 64)) {
            *word &= (1 << (pages % 64)) - 1;
        }
    }
}

impl Header {
    fn encode(&self, sequence: u64) -> Vec<u8> {
        let mut page = [MAGIC.as_slice(), &sequence.to_le_bytes(), &self.bytes].concat();
        page.extend(crc32c::crc32c(&page).to_le_bytes());
        page.resize(PAGE_BYTES / 2, 0);
        page.repeat(2)
    }

    fn decode(copy: &[u8]) -> Option<Self> {
        let (body, rest) = copy.split_at_checked(COPY_BYTES)?;
        let (sequence, bytes) = body.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (bytes, sequence) = (bytes.try_into().ok()?, u64::from_le_bytes(*sequence));
        let is_intact = rest.starts_with(&crc32c::crc32c(body).to_le_bytes());
        is_intact.then_some(Self { bytes, sequence, is_dirty: false })
    }
}

impl Pages {
    /// Empties `file`.
    pub(crate) fn create(file: Box<dyn DiskFile>) -> Result<Self, Fault> {
        file.set_len(0)?;
        Ok(Self::new(file, Header { bytes: [0; HEADER_BYTES], sequence: 0, is_dirty: false }))
    }

    pub(crate) fn open(file: Box<dyn DiskFile>) -> Result<Self, Fault> {
        let mut both = vec![0; index(HEADER_PAGES * PAGE)];
        file.read_exact_at(&mut both, 0).map_err(Fault::of_read)?;
        let copies = both.chunks(PAGE_BYTES / 2).filter_map(Header::decode);
        let header = copies.max_by_key(|header| header.sequence);
        let header = header.ok_or_else(|| Fault::Damaged("no header is intact".to_owned()))?;
        // redb would take a file without pages for a new one.
        if file.len()? < page_offset(1) {
            return Err(Fault::Damaged("it ends after its header".to_owned()));
        }
        // After a failed flush, the length and the header may exist only in the page cache, and a
        // later flush would skip them. Writing them again makes them durable.
        file.set_len(file.len()?)?;
        file.write_all_at(&header.encode(header.sequence), header.sequence % 2 * PAGE)?;
        file.sync_data()?;
        Ok(Self::new(file, header))
    }

    fn new(file: Box<dyn DiskFile>, header: Header) -> Self {
        Self {
            file: QueuedFile::new(file),
            gate: RwLock::default(),
            fault: OnceLock::new(),
            on_fault: OnceLock::new(),
            header: Mutex::new(header),
            pending: Mutex::default(),
            sums: Mutex::default(),
        }
    }

    pub(crate) fn check(&self) -> Result<(), Fault> {
        self.fault.get().cloned().map_or(Ok(()), Err)
    }

    /// Records `fault` unless there already is one. Returns the first fault.
    pub(crate) fn fail(&self, fault: Fault) -> Fault {
        let first = self.fault.get_or_init(|| fault).clone();
        if let Some(notify) = self.on_fault.get() {
            notify();
        }
        first
    }

    pub(crate) fn on_fault(&self, notify: Box<dyn Fn() + Send + Sync>) {
        self.on_fault.get_or_init(|| notify);
    }

    pub(crate) fn close(&self) {
        let _gate = self.gate.write();
        self.fault.get_or_init(|| Fault::Closed);
        self.file.discard_queue();
    }

    /// See [`QueuedFile::use_queue`].
    pub(crate) fn use_queue(&self, is_enabled: bool) {
        self.file.use_queue(is_enabled);
    }

    /// Verifies the touched pages among `count` pages from `first`, which redb may have cached.
    /// Returns whether more pages follow. No write may run at the same time.
    pub(crate) fn verify(&self, first: u64, count: u64) -> Result<bool, Fault> {
        let mut buffer = vec![0; PAGE_BYTES];
        for page in first..first + count {
            if self.sums.lock().is_touched(page) {
                self.read(page * PAGE, &mut buffer).map_err(|fault| self.fail(fault))?;
            }
        }
        Ok(first + count < self.sums.lock().touched.len() as u64 * 64)
    }

    fn len(&self) -> Result<u64, Fault> {
        let stored = (self.file.when_idle()?.len()? / PAGE).saturating_sub(HEADER_PAGES);
        Ok((stored - stored.div_ceil(EXTENT + 1)) * PAGE)
    }

    fn set_len(&self, len: u64) -> Result<(), Fault> {
        let pages = len.div_ceil(PAGE);
        self.pending.lock().pages.split_off(&pages);
        let _gate = self.gate.read();
        self.check()?;
        self.sums.lock().truncate(pages);
        Ok(self
            .file
            .when_idle()?
            .set_len((HEADER_PAGES + pages + pages.div_ceil(EXTENT)) * PAGE)?)
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        self.check()?;
        if let Some(range) = header_range(offset, into.len()) {
            into.copy_from_slice(&self.header.lock().bytes[range]);
            return Ok(());
        }
        for (first, range) in runs(offset, into.len())? {
            self.read_run(first, &mut into[range])?;
        }
        // After a close, the next user of the file may have overwritten these pages.
        self.check()
    }

    /// Reads consecutive pages of one extent.
    fn read_run(&self, first: u64, into: &mut [u8]) -> Result<(), Fault> {
        let pages = first..first + (into.len() / PAGE_BYTES) as u64;
        // A flush removes a checksum from `dirty` only after it has written it, so look there first.
        let dirty: BTreeMap<u64, u32> =
            self.sums.lock().dirty.range(pages.clone()).map(|(page, sum)| (*page, *sum)).collect();
        if !dirty.is_empty() {
            self.write_pending(&mut self.pending.lock())?;
        }
        let mut stored = vec![0; into.len() / PAGE_BYTES * SUM_BYTES];
        self.file.read(&mut stored, sum_offset(first))?;
        self.file.read(into, page_offset(first))?;
        let stored = stored.as_chunks().0.iter().copied().map(u32::from_le_bytes);
        for ((page, bytes), stored) in pages.clone().zip(into.chunks(PAGE_BYTES)).zip(stored) {
            if checksum(page, bytes) != dirty.get(&page).copied().unwrap_or(stored) {
                let at = page_offset(page);
                return Err(Fault::Damaged(format!("the page at byte {at} has a wrong checksum")));
            }
        }
        let mut sums = self.sums.lock();
        pages.for_each(|page| sums.touch(page));
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Fault> {
        self.check()?;
        if let Some(range) = header_range(offset, bytes.len()) {
            let mut header = self.header.lock();
            header.bytes[range].copy_from_slice(bytes);
            header.is_dirty = true;
            return Ok(());
        }
        let mut pending = self.pending.lock();
        for (first, range) in runs(offset, bytes.len())? {
            for (page, bytes) in (first..).zip(bytes[range].chunks(PAGE_BYTES)) {
                let sum = checksum(page, bytes);
                pending.pages.insert(page, bytes.into());
                let mut sums = self.sums.lock();
                sums.dirty.insert(page, sum);
                sums.touch(page);
            }
        }
        if pending.pages.len() * PAGE_BYTES >= PENDING_BYTES_MAX {
            self.write_pending(&mut pending)?;
        }
        Ok(())
    }

    /// Writes the pending pages in their order, with one write for consecutive pages.
    fn write_pending(&self, pending: &mut Pending) -> Result<(), Fault> {
        let mut pages = std::mem::take(&mut pending.pages).into_iter().peekable();
        let mut run = Vec::new();
        while let Some((page, bytes)) = pages.next() {
            if pending.unflushed >= UNFLUSHED_PAGES_MAX {
                pending.unflushed = 0;
                self.file.flush()?;
            }
            run.push(bytes);
            pending.unflushed += 1;
            let end = page_offset(page) + PAGE;
            let continues = pages.peek().is_some_and(|(next, _)| page_offset(*next) == end);
            if !continues || pending.unflushed >= UNFLUSHED_PAGES_MAX {
                let _gate = self.gate.read();
                self.check()?;
                self.file.write(run.concat(), end - run.len() as u64 * PAGE)?;
                run.clear();
            }
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Fault> {
        let (mut header, mut pending) = (self.header.lock(), self.pending.lock());
        self.write_pending(&mut pending)?;
        {
            let _gate = self.gate.read();
            self.check()?;
            self.write_sums()?;
            if std::mem::take(&mut header.is_dirty) {
                header.sequence += 1;
                let page = header.encode(header.sequence);
                self.file.write(page, header.sequence % 2 * PAGE)?;
            }
        }
        pending.unflushed = 0;
        self.file.flush()
    }

    /// Writes the dirty checksums, with one write for each extent.
    fn write_sums(&self) -> Result<(), Fault> {
        let extents: BTreeSet<u64> =
            self.sums.lock().dirty.keys().map(|page| page / EXTENT).collect();
        for first in extents.into_iter().map(|extent| extent * EXTENT) {
            let mut stored = vec![0; PAGE_BYTES];
            self.file.read(&mut stored, sum_offset(first))?;
            let mut sums = self.sums.lock();
            for (page, sum) in sums.dirty.range(first..first + EXTENT) {
                stored.as_chunks_mut().0[index(page - first)] = sum.to_le_bytes();
            }
            self.file.write(stored, sum_offset(first))?;
            sums.dirty.extract_if(first..first + EXTENT, |_, _| true).for_each(drop);
        }
        Ok(())
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages").field("fault", &self.fault.get()).finish_non_exhaustive()
    }
}

/// The handle that redb owns.
#[derive(Debug)]
pub(crate) struct Backend(pub(crate) Arc<Pages>);

impl Backend {
    fn record<T>(&self, result: Result<T, Fault>) -> Result<T, BackendError> {
        result.map_err(|fault| BackendError::Io(io::Error::other(self.0.fail(fault))))
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.record(self.0.len())
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), BackendError> {
        self.record(self.0.read(offset, into))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.record(self.0.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.record(self.0.sync())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), BackendError> {
        self.record(self.0.write(offset, bytes))
    }
}

/// Includes the page number, which detects a page that was written to the wrong place.
fn checksum(page: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&page.to_le_bytes()), bytes)
}

fn extent_offset(page: u64) -> u64 {
    (HEADER_PAGES + page / EXTENT * (EXTENT + 1)) * PAGE
}

fn sum_offset(page: u64) -> u64 {
    extent_offset(page) + page % EXTENT * SUM_BYTES as u64
}

fn page_offset(page: u64) -> u64 {
    extent_offset(page) + (1 + page % EXTENT) * PAGE
}

fn header_range(offset: u64, len: usize) -> Option<std::ops::Range<usize>> {
    let start = usize::try_from(offset).ok()?;
    Some(start..start.checked_add(len)?).filter(|range| range.end <= HEADER_BYTES)
}

/// Splits an access at the ends of extents. Yields each part's first page and its bytes.
fn runs(
    offset: u64,
    len: usize,
) -> Result<impl Iterator<Item = (u64, std::ops::Range<usize>)>, Fault> {
    if offset == 0 || !offset.is_multiple_of(PAGE) || !len.is_multiple_of(PAGE_BYTES) {
        return Err(Fault::Io(format!("access to {len} bytes at {offset} is not in whole pages")));
    }
    let mut done = 0;
    Ok(std::iter::from_fn(move || {
        let (start, page) = (done, (offset + done as u64) / PAGE);
        done = len.min(start + index(EXTENT - page % EXTENT) * PAGE_BYTES);
        (start < len).then_some((page, start..done))
    }))
}

fn index(number: u64) -> usize {
    usize::try_from(number).expect("a count of pages fits in usize")
}
