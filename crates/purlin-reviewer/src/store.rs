//! This node's copy of the records, in memory and in one file of the data dir.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::Fnv1a;
use purlin_host::DataDir;
use purlin_review::Records;
use purlin_store::disk;

use super::{
    RecordError,
    document::{DecodeError, Document},
};

/// The file exists only after the first review or record.
const FILE: &str = "review.json";

pub(super) struct Store {
    document: Result<Mutex<Document>, RecordError>,
    data: Option<Arc<DataDir>>,
    /// The digest of the file, if it is known. A running write holds the lock.
    flushed: Arc<tokio::sync::Mutex<Option<u64>>>,
}

impl Store {
    /// Loads the file. A failure disables the records on this node, which still starts.
    pub(super) fn open(data: Option<Arc<DataDir>>) -> Self {
        let document = data.as_deref().map_or(Ok(Document::EMPTY), load).map_err(|reason| {
            tracing::warn!(file = FILE, reason, "cannot load the review records");
            RecordError::Unavailable(format!("{FILE} in its data dir: {reason}"))
        });
        let digest = document.as_ref().ok().map(|document| Fnv1a::hash(&document.encode()));
        Self { document: document.map(Mutex::new), data, flushed: Arc::new(digest.into()) }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.document().is_ok_and(|document| *document.lock() != Document::EMPTY)
    }

    pub(super) fn records(&self) -> Result<Records, RecordError> {
        Ok(self.document()?.lock().records())
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, RecordError> {
        Ok(self.document()?.lock().encode())
    }

    /// Returns a hash that is equal for equal copies, or `None` if the records are disabled.
    pub(super) fn digest(&self) -> Option<u64> {
        self.encode().ok().map(|bytes| Fnv1a::hash(&bytes))
    }

    /// Applies `change` in memory, and returns whether it had an effect.
    pub(super) fn update(
        &self,
        change: &mut dyn FnMut(&mut Document),
    ) -> Result<bool, RecordError> {
        let mut document = self.document()?.lock();
        let before = document.clone();
        change(&mut document);
        Ok(*document != before)
    }

    /// Merges another member's encoded copy in memory.
    pub(super) fn merge(&self, bytes: &[u8]) -> Result<(), String> {
        let other = Document::decode(bytes).map_err(|error| error.to_string())?;
        self.document().map_err(|error| error.to_string())?.lock().merge(&other);
        Ok(())
    }

    /// Replaces the file if it differs from memory. Cancel safe.
    pub(super) async fn flush(&self, within: Duration) -> Result<(), RecordError> {
        let Some(data) = self.data.clone() else { return Ok(()) };
        let failed = |reason: &str| RecordError::NotPersisted(reason.to_owned());
        let flush = async {
            let mut flushed = Arc::clone(&self.flushed).lock_owned().await;
            let bytes = self.encode()?;
            let digest = Fnv1a::hash(&bytes);
            if *flushed == Some(digest) {
                return Ok(());
            }
            let write = data.without_blocking(move |data| {
                let result = disk::replace(&**data.disk(), &data.path().join(FILE), &bytes);
                if let (Err(error), Some(_)) = (&result, *flushed) {
                    tracing::warn!(file = FILE, %error, "cannot write the review records");
                }
                *flushed = result.is_ok().then_some(digest);
                result.map_err(|error| failed(&error.to_string()))
            });
            write.await.unwrap_or_else(|| Err(failed("the node is stopping")))
        };
        tokio::time::timeout(within, flush).await.unwrap_or_else(|_| Err(failed("timed out")))
    }

    fn document(&self) -> Result<&Mutex<Document>, RecordError> {
        self.document.as_ref().map_err(Clone::clone)
    }
}

fn load(data: &DataDir) -> Result<Document, String> {
    let path = data.path().join(FILE);
    let bytes = disk::read(&**data.disk(), &path).map_err(|error| error.to_string())?;
    match bytes.as_deref().map_or(Ok(Document::EMPTY), Document::decode) {
        Err(DecodeError::Invalid(reason)) => {
            let kept = path.with_extension("damaged");
            data.disk().rename(&path, &kept).map_err(|error| error.to_string())?;
            tracing::warn!(
                kept = %kept.display(),
                reason,
                "the review records are damaged; the copies of other members replace them"
            );
            Ok(Document::EMPTY)
        }
        result => result.map_err(|error| error.to_string()),
    }
}
