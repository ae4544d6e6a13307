//! The messages that a broker has sent and the pipeline has not yet taken.
//!
//! A session polls [`Backlog::deliver`] beside its acknowledgements, so they continue while the pipeline is
//! full. The source bounds the backlog by what it requests from its broker.

use std::{collections::VecDeque, time::Duration};

use purlin_pipeline_engine::{
    BoxFuture, CHUNK_BYTES, CHUNK_MESSAGES, Delivery, Failure, Feed, Partition,
};

/// The pause after a small chunk. A steady flow would otherwise wake the pipeline for every few messages.
const COLLECT_FOR: Duration = Duration::from_millis(1);

pub(crate) struct Backlog {
    pub(crate) partition: Partition,
    /// A chunk with fewer messages is small.
    small_below: usize,
    /// Each with its size in bytes.
    chunks: VecDeque<(Vec<Delivery>, usize)>,
    delivering: Option<BoxFuture<'static, ()>>,
}

impl Backlog {
    pub(crate) fn new(partition: Partition, feed: &Feed) -> Self {
        let small_below = CHUNK_MESSAGES.min(feed.in_flight_max() / 8);
        Self { partition, small_below, chunks: VecDeque::new(), delivering: None }
    }

    pub(crate) fn push(&mut self, delivery: Delivery, size: usize) {
        match self.chunks.back_mut() {
            Some((chunk, bytes)) if chunk.len() < CHUNK_MESSAGES && *bytes < CHUNK_BYTES => {
                chunk.push(delivery);
                *bytes += size;
            }
            _ => self.chunks.push_back((vec![delivery], size)),
        }
    }

    /// Whether it has fewer than `messages` and fewer than `bytes`.
    #[cfg(feature = "nats")]
    pub(crate) fn is_below(&self, messages: usize, bytes: usize) -> bool {
        self.chunks.iter().map(|it| it.0.len()).sum::<usize>() < messages
            && self.chunks.iter().map(|it| it.1).sum::<usize>() < bytes
    }

    /// Passes one chunk to the pipeline. Waits for ever without one. Cancel safe.
    pub(crate) async fn deliver(&mut self) {
        if self.delivering.is_none()
            && let Some((chunk, bytes)) = self.chunks.pop_front()
        {
            let partition = self.partition.clone();
            let is_small = chunk.len() < self.small_below && bytes < CHUNK_BYTES;
            self.delivering = Some(Box::pin(async move {
                partition.deliver(chunk).await;
                if is_small {
                    tokio::time::sleep(COLLECT_FOR).await;
                }
            }));
        }
        let Some(delivering) = &mut self.delivering else { return std::future::pending().await };
        delivering.await;
        self.delivering = None;
    }
}

/// Returns the position below which the ledger of `partition` is complete, if its audit has begun.
pub(crate) async fn audited(feed: &Feed, partition: &Partition) -> Result<Option<u64>, Failure> {
    let ledger = feed.ledgers().await?.into_iter().find(|(name, _)| name == partition.name());
    Ok(ledger.and_then(|(_, ledger)| ledger.start.and(Some(ledger.floor))))
}
