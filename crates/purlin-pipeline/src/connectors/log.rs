//! A log whose position is only in the ledger, and whose messages need not have consecutive positions.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::{CHUNK_BYTES, CHUNK_MESSAGES, Delivery, Message, Partition, Progress};

pub(super) struct Log {
    pub(super) partition: Partition,
    /// Every position before this one is delivered, unused or lost.
    next: AtomicU64,
}

impl Log {
    pub(super) fn new(partition: Partition, start: u64) -> Self {
        partition.progress(Progress::new().floor(start));
        Self { partition, next: start.into() }
    }

    pub(super) fn next(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Delivers messages with ascending positions.
    pub(super) async fn deliver(&self, messages: Vec<(u64, Message)>) {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        for (position, message) in messages {
            bytes += message.size();
            let unused = self.next.swap(position + 1, Ordering::Relaxed)..position;
            chunk.push(Delivery::new(message, position).covering(unused));
            if chunk.len() == CHUNK_MESSAGES || bytes >= CHUNK_BYTES {
                self.partition.deliver(std::mem::take(&mut chunk)).await;
                bytes = 0;
            }
        }
        if !chunk.is_empty() {
            self.partition.deliver(chunk).await;
        }
    }

    /// Continues at `position`, and reports the positions before it as lost.
    pub(super) fn lose_until(&self, position: u64, cause: &str) {
        self.partition.lost(self.next.swap(position, Ordering::Relaxed)..position, cause);
    }

    /// Continues at `position` if that is later, and reports the positions before it as unused.
    pub(super) fn pass_until(&self, position: u64) {
        let next = self.next.fetch_max(position, Ordering::Relaxed);
        if next < position {
            self.partition.empty(next..position);
        }
    }

    /// Reports the position after the newest message.
    pub(super) fn report(&self, end: u64) {
        self.partition.progress(Progress::new().end(end).lag(end.saturating_sub(self.next())));
    }
}
