//! Lets the transactions of one node take turns at a row that has caused a conflict.
//!
//! Otherwise each commit would make all its competitors run again. Turns do not affect isolation.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A transaction runs without a turn after this wait, because the holder may never end.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The queue of each busy row, with the number of transactions in it.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<BTreeMap<Vec<u8>, Queue>>);

type Queue = (Arc<Semaphore>, usize);

/// A place in the queue of one row.
#[derive(Debug)]
pub(super) struct Turn {
    turns: Arc<Turns>,
    pub(super) key: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Turns {
    pub(super) fn is_busy(&self, key: &[u8]) -> bool {
        self.0.lock().contains_key(key)
    }

    pub(super) async fn take(self: Arc<Self>, key: Vec<u8>) -> Option<Turn> {
        let queue = {
            let mut all = self.0.lock();
            let (queue, count) =
                all.entry(key.clone()).or_insert_with(|| (Arc::new(Semaphore::new(1)), 0));
            *count += 1;
            Arc::clone(queue)
        };
        let mut turn = Turn { turns: self, key, permit: None };
        turn.permit = tokio::time::timeout(WAIT_MAX, queue.acquire_owned()).await.ok()?.ok();
        Some(turn)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut all = self.turns.0.lock();
        if let Some((_, count)) = all.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.key);
            }
        }
    }
}
