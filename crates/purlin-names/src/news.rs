//! Batches remote changes to a replica set, so that each batch is applied under one lock.

use std::collections::BTreeSet;

use bytes::Bytes;
use purlin_replica::Change;
use tokio::sync::broadcast::{
    Receiver,
    error::{RecvError, TryRecvError},
};

/// Maximum keys per batch.
const BATCH: usize = 256;

/// The keys that must be reread.
#[doc(hidden)]
#[derive(Debug)]
pub enum News {
    Keys(BTreeSet<Bytes>),
    /// Everything: some changes were missed.
    All,
}

/// Waits for a change and batches it with any others that are ready. Returns `None` if the channel
/// is closed. Cancel-safe.
#[doc(hidden)]
pub async fn news(changes: &mut Receiver<Change>) -> Option<News> {
    let (mut keys, mut is_missing) = (BTreeSet::new(), false);
    let mut next = changes.recv().await;
    loop {
        match next {
            Ok(change) => drop(keys.insert(change.key)),
            Err(RecvError::Lagged(_)) => is_missing = true,
            Err(RecvError::Closed) => return None,
        }
        if keys.len() >= BATCH {
            break;
        }
        next = match changes.try_recv() {
            Ok(change) => Ok(change),
            Err(TryRecvError::Lagged(missed)) => Err(RecvError::Lagged(missed)),
            Err(TryRecvError::Empty | TryRecvError::Closed) => break,
        };
    }
    Some(if is_missing { News::All } else { News::Keys(keys) })
}
