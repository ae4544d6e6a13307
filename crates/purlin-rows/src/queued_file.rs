//! A file whose writes and flushes can run on another thread, while the caller prepares the next ones.
//!
//! They run in their order, and none runs after a failure. So a crash leaves a state that it could also
//! have left without the queue.

use std::{collections::VecDeque, io, ops::Range, sync::Arc, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use purlin_store::disk::DiskFile;

use crate::Fault;

/// A caller waits while this many bytes or operations are queued.
const BYTES_MAX: usize = 8 << 20;
const OPERATIONS_MAX: usize = 256;

pub(crate) struct QueuedFile(Arc<Shared>);

struct Shared {
    file: Box<dyn DiskFile>,
    queue: Mutex<Queue>,
    progress: Condvar,
}

#[derive(Default)]
struct Queue {
    is_enabled: bool,
    /// The first one is running. The thread exists while there is any.
    operations: VecDeque<Arc<Operation>>,
    failure: Option<Fault>,
}

enum Operation {
    Write { offset: u64, bytes: Vec<u8> },
    Flush,
}

impl QueuedFile {
    pub(crate) fn new(file: Box<dyn DiskFile>) -> Self {
        Self(Arc::new(Shared { file, queue: Mutex::default(), progress: Condvar::new() }))
    }

    /// Chooses whether later writes and flushes return before they have run.
    pub(crate) fn use_queue(&self, is_enabled: bool) {
        self.0.queue.lock().is_enabled = is_enabled;
    }

    pub(crate) fn read(&self, into: &mut [u8], offset: u64) -> Result<(), Fault> {
        let range = offset..offset + into.len() as u64;
        drop(self.wait_while(|queue| queue.writes_to(&range))?);
        self.0.file.read_exact_at(into, offset).map_err(Fault::of_read)
    }

    pub(crate) fn write(&self, bytes: Vec<u8>, offset: u64) -> Result<(), Fault> {
        self.submit(Operation::Write { offset, bytes })
    }

    pub(crate) fn flush(&self) -> Result<(), Fault> {
        self.submit(Operation::Flush)
    }

    /// Returns the file once the queued operations have run.
    pub(crate) fn when_idle(&self) -> Result<&dyn DiskFile, Fault> {
        drop(self.wait_while(|queue| !queue.operations.is_empty())?);
        Ok(&*self.0.file)
    }

    /// Drops the queued operations, and waits for a write that is running.
    pub(crate) fn discard_queue(&self) {
        let mut queue = self.0.queue.lock();
        queue.operations.truncate(1);
        queue.failure.get_or_insert(Fault::Closed);
        self.0.progress.wait_while(&mut queue, |queue| queue.writes_to(&(0..u64::MAX)));
    }

    fn submit(&self, operation: Operation) -> Result<(), Fault> {
        let mut queue = self.wait_while(Queue::is_full)?;
        if !queue.is_enabled {
            drop(queue);
            return Ok(operation.run(self.when_idle()?)?);
        }
        if queue.operations.is_empty() {
            let shared = Arc::clone(&self.0);
            thread::Builder::new().name("purlin-rows".into()).spawn(move || shared.run_queue())?;
        }
        queue.operations.push_back(Arc::new(operation));
        Ok(())
    }

    fn wait_while(&self, waits: impl Fn(&Queue) -> bool) -> Result<MutexGuard<'_, Queue>, Fault> {
        let mut queue = self.0.queue.lock();
        self.0.progress.wait_while(&mut queue, |queue| waits(queue));
        queue.failure.clone().map_or(Ok(queue), Err)
    }
}

impl Shared {
    fn run_queue(&self) {
        let mut queue = self.queue.lock();
        while let Some(operation) = queue.operations.front().cloned() {
            let result = MutexGuard::unlocked(&mut queue, || operation.run(&*self.file));
            queue.operations.pop_front();
            if let Err(error) = result {
                queue.operations.clear();
                queue.failure = Some(error.into());
            }
            self.progress.notify_all();
        }
    }
}

impl Queue {
    /// Yields the offset and the length of each write.
    fn writes(&self) -> impl Iterator<Item = (u64, usize)> {
        self.operations.iter().filter_map(|operation| match &**operation {
            Operation::Write { offset, bytes } => Some((*offset, bytes.len())),
            Operation::Flush => None,
        })
    }

    fn writes_to(&self, range: &Range<u64>) -> bool {
        self.writes().any(|(offset, len)| offset < range.end && range.start < offset + len as u64)
    }

    fn is_full(&self) -> bool {
        self.operations.len() >= OPERATIONS_MAX
            || self.writes().map(|(_, len)| len).sum::<usize>() >= BYTES_MAX
    }
}

impl Operation {
    fn run(&self, file: &dyn DiskFile) -> io::Result<()> {
        match self {
            Self::Write { offset, bytes } => file.write_all_at(bytes, *offset),
            Self::Flush => file.sync_data(),
        }
    }
}
