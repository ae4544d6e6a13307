//! Keeps the messages of stalled lanes in temporary files.
//!
//! These messages are not acknowledged, so the files need no flush and no recovery. Each is deleted as soon
//! as it is open, and disappears with the process.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use purlin_core::postcard;
use purlin_store::{Disk, disk::DiskFile};

use crate::{Message, core::Arrival, message::Parts};

/// The messages of a lane are written and read in blocks of about this size.
const BLOCK_BYTES: usize = 64 << 10;
/// The memory of a message apart from its content.
const OVERHEAD_BYTES: usize = 256;
/// A file takes this fraction of the limit, so that a lane frees space long before it has caught up.
const FILES_PER_LIMIT: u64 = 32;

type Stored = (Arc<Parts>, Option<Bytes>, u64, Range<u64>, u64, bool, Option<usize>);

pub(super) struct Spill {
    /// The disk, and the path at which each file is created.
    place: Option<(Arc<dyn Disk>, PathBuf)>,
    bytes_max: u64,
    lanes: BTreeMap<u64, Lane>,
}

/// The messages of a lane, in the order of the fields.
#[derive(Default)]
struct Lane {
    head: VecDeque<Arrival>,
    files: VecDeque<File>,
    tail: Vec<Arrival>,
    tail_bytes: usize,
    /// Why the tail is not written.
    error: Option<io::Error>,
}

struct File {
    file: Box<dyn DiskFile>,
    end: u64,
    /// The blocks that are not yet read.
    blocks: VecDeque<Block>,
}

struct Block {
    offset: u64,
    bytes: usize,
    count: u64,
    checksum: u32,
}

impl Spill {
    pub(super) fn new(place: Option<(Arc<dyn Disk>, PathBuf)>, bytes_max: u64) -> Self {
        Self { place, bytes_max, lanes: BTreeMap::new() }
    }

    pub(super) fn is_full(&self) -> bool {
        let bytes: u64 = self.lanes.values().flat_map(|lane| &lane.files).map(|it| it.end).sum();
        (bytes > 0 && bytes >= self.bytes_max)
            || self.lanes.values().any(|lane| lane.error.is_some())
    }

    /// Says why reading has stopped, if it has.
    pub(super) fn error(&self) -> Option<String> {
        match self.lanes.values().find_map(|lane| lane.error.as_ref()) {
            Some(error) => Some(format!("cannot write the messages of a stalled lane: {error}")),
            None => self.is_full().then(|| {
                format!(
                    "the messages of stalled lanes exceed limit {} bytes (spill_bytes)",
                    self.bytes_max
                )
            }),
        }
    }

    pub(super) fn push(&mut self, key: u64, arrival: Arrival) {
        let lane = self.lanes.entry(key).or_default();
        lane.tail_bytes += arrival.message.size() + OVERHEAD_BYTES;
        lane.tail.push(arrival);
        if let Some((disk, path)) = &self.place
            && lane.tail_bytes >= BLOCK_BYTES
            && lane.error.is_none()
        {
            lane.error = lane.write(&**disk, path, self.bytes_max / FILES_PER_LIMIT).err();
        }
    }

    /// Repeats the writes that have failed, because the disk may have space again.
    pub(super) fn retry(&mut self) {
        let Some((disk, path)) = &self.place else { return };
        for lane in self.lanes.values_mut().filter(|lane| lane.error.is_some()) {
            lane.error = lane.write(&**disk, path, self.bytes_max / FILES_PER_LIMIT).err();
        }
    }

    /// Removes up to `most` of the first messages of a lane, or a damaged block. Returns their number, and
    /// the messages unless they are damaged.
    pub(super) fn pop(&mut self, key: u64, most: usize) -> (u64, io::Result<Vec<Arrival>>) {
        let lane = self.lanes.entry(key).or_default();
        let popped = match lane.fill_head() {
            Ok(()) => {
                let count = most.min(lane.head.len());
                (count as u64, Ok(lane.head.drain(..count).collect()))
            }
            Err((count, error)) => (count, Err(error)),
        };
        if lane.head.is_empty() && lane.files.is_empty() && lane.tail.is_empty() {
            self.lanes.remove(&key);
        }
        popped
    }
}

impl Lane {
    /// Fails with the number of messages in a damaged block.
    fn fill_head(&mut self) -> Result<(), (u64, io::Error)> {
        if !self.head.is_empty() {
            return Ok(());
        }
        let first = self.files.front_mut().and_then(|file| {
            let block = file.blocks.pop_front()?;
            Some(file.read(&block).map_err(|error| (block.count, error)))
        });
        self.files.retain(|file| !file.blocks.is_empty());
        self.head = VecDeque::from(first.unwrap_or_else(|| {
            (self.tail_bytes, self.error) = (0, None);
            Ok(std::mem::take(&mut self.tail))
        })?);
        Ok(())
    }

    /// Appends the tail to the last file, or to a new one if that has `file_bytes`.
    fn write(&mut self, disk: &dyn Disk, path: &Path, file_bytes: u64) -> io::Result<()> {
        match self.files.back_mut().filter(|file| file.end < file_bytes) {
            Some(file) => file.append(&self.tail)?,
            None => {
                let mut file =
                    File { file: disk.open(path, true)?, end: 0, blocks: VecDeque::new() };
                disk.remove(path)?;
                file.append(&self.tail)?;
                self.files.push_back(file);
            }
        }
        self.tail.clear();
        self.tail_bytes = 0;
        Ok(())
    }
}

impl File {
    fn append(&mut self, arrivals: &[Arrival]) -> io::Result<()> {
        let stored = Vec::from_iter(arrivals.iter().map(|it| {
            (
                &it.message.0,
                &it.key,
                it.assignment,
                &it.span,
                it.receipt,
                it.is_repeat,
                it.truncated_from,
            )
        }));
        let bytes = postcard::to_vec(&stored).map_err(io::Error::other)?;
        self.file.write_all_at(&bytes, self.end)?;
        let (count, checksum) = (arrivals.len() as u64, crc32c::crc32c(&bytes));
        self.blocks.push_back(Block { offset: self.end, bytes: bytes.len(), count, checksum });
        self.end += bytes.len() as u64;
        Ok(())
    }

    fn read(&self, block: &Block) -> io::Result<Vec<Arrival>> {
        let mut bytes = vec![0; block.bytes];
        self.file.read_exact_at(&mut bytes, block.offset)?;
        if crc32c::crc32c(&bytes) != block.checksum {
            return Err(io::Error::other("a block has a wrong checksum"));
        }
        let stored: Vec<Stored> = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
        let restore =
            |(parts, key, assignment, span, receipt, is_repeat, truncated_from): Stored| Arrival {
                message: Message(parts),
                key,
                assignment,
                span,
                receipt,
                is_repeat,
                truncated_from,
            };
        Ok(stored.into_iter().map(restore).collect())
    }
}
