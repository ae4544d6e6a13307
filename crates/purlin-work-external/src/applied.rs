//! Remembers which work file a node has applied, so that its restart does not undo a newer file of another node.
//!
//! The file `work_file` in the data dir has one line. Format 1 is `1 DIGEST RESTORED_AT`.

use std::sync::{Arc, Weak};

use purlin_host::DataDir;

const FILE: &str = "work_file";

/// The default has no data dir, so each start applies the file.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    data: Weak<DataDir>,
    line: String,
    /// Whether an earlier start has applied the same file.
    pub(crate) is_repeat: bool,
}

impl Applied {
    /// `restored_at` is the time of the last restore of jobs, which may have brought older entries.
    pub(crate) fn read(data: &Arc<DataDir>, digest: u64, restored_at: u64) -> Self {
        let line = format!("1 {digest:016x} {restored_at}\n");
        let is_repeat = data.read(FILE).is_ok_and(|it| it.as_ref() == Some(&line));
        Self { data: Arc::downgrade(data), line, is_repeat }
    }

    /// After a failure, the next start applies the file again.
    pub(crate) async fn record(&self) {
        let Some(data) = self.data.upgrade().filter(|_| !self.is_repeat) else { return };
        let line = self.line.clone();
        let written = data.without_blocking(move |it| it.replace(&it.path().join(FILE), &line));
        if let Some(Err(error)) = written.await {
            tracing::warn!(%error, "cannot record that the work file is applied");
        }
    }
}
