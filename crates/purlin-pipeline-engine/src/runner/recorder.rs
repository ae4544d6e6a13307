//! Writes the ledger and the dead letters, and repeats each write until it succeeds.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use purlin_core::{WallTime, backoff::Backoff};

use super::Store;
use crate::{DeadLetter, Failure, Ledger, Partition, core::Record};

const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// One kind of write to the store, with its current failure.
#[derive(Debug, Clone)]
pub(super) struct Recorder {
    store: Arc<dyn Store>,
    what: &'static str,
    error: Arc<Mutex<Option<String>>>,
}

impl Recorder {
    pub(super) fn new(store: Arc<dyn Store>, what: &'static str) -> Self {
        Self { store, what, error: Arc::default() }
    }

    pub(super) fn error(&self) -> Option<String> {
        self.error.lock().ok()?.clone()
    }

    /// Stores `records`. Returns for each whether its reader still owns the partition.
    pub(super) async fn record(
        &self,
        sequence: u64,
        writer: u64,
        records: &[(Partition, Record)],
    ) -> Vec<bool> {
        let names = Vec::from_iter(records.iter().map(|(it, _)| Arc::clone(&it.0.name)));
        let change = |at: usize, ledger: &mut Ledger, now: WallTime| {
            let (partition, record) = &records[at];
            ledger.record(writer.wrapping_add(partition.0.id), sequence, &record.entry, now);
        };
        let ledgers = self.repeat(|| self.store.update(&names, &change)).await;
        ledgers
            .iter()
            .zip(records)
            .map(|(it, (_, record))| it.accepts(record.entry.generation))
            .collect()
    }

    pub(super) async fn bury(&self, letters: &[DeadLetter]) {
        self.repeat(|| self.store.bury(letters)).await;
    }

    async fn repeat<T, F: Future<Output = Result<T, Failure>>>(&self, write: impl Fn() -> F) -> T {
        let mut backoff = RETRY;
        loop {
            let result = write().await;
            let error =
                result.as_ref().err().map(|why| format!("cannot store {}: {why}", self.what));
            if let Ok(mut current) = self.error.lock() {
                *current = error;
            }
            match result {
                Ok(value) => return value,
                Err(_) => tokio::time::sleep(backoff.advance()).await,
            }
        }
    }
}
