//! Writes the ledger and the dead letters, and repeats each write until it succeeds.

use std::{pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{WallTime, backoff::Backoff};
use tokio::time::{sleep, timeout};

use super::{Store, attempt::contain};
use crate::{DeadLetter, Failure, Ledger, Partition, core::Record};

const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The times after which a write without an answer is reported, and after which it is repeated.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const REPEAT_AFTER: Duration = Duration::from_secs(30);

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
        self.error.lock().clone()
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
        let (mut backoff, late) = (RETRY, || Failure::unavailable("the store does not answer"));
        loop {
            let mut write = pin!(contain(write()));
            let mut result = timeout(REPORT_AFTER, &mut write).await;
            if result.is_err() {
                self.report(Some(&late()));
                result = timeout(REPEAT_AFTER - REPORT_AFTER, write).await;
            }
            let result = result.unwrap_or_else(|_| Err(late()));
            self.report(result.as_ref().err());
            match result {
                Ok(value) => return value,
                Err(_) => sleep(backoff.advance()).await,
            }
        }
    }

    fn report(&self, failure: Option<&Failure>) {
        *self.error.lock() = failure.map(|why| format!("cannot store {}: {why}", self.what));
    }
}
