//! Remembers which work file a node has applied, so that its restart does not undo a newer file of another node.
//!
//! The file `work_file` in the data dir has one line. Format 1 is `1 DIGEST RESTORED_AT HISTORY`, or `1` while a file is
//! applied in part. The last two identify the state of the store, which a restore or a failover can turn back.

use std::sync::{Arc, Weak};

use purlin_host::{DataDir, restoring::Restoring};
use purlin_work::backup::PART;

const FILE: &str = "work_file";

/// The default has no data dir, so each start applies the file.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    data: Weak<DataDir>,
    pub(crate) restoring: Restoring,
    /// The present line of `work_file`.
    stored: Option<String>,
    /// The line to write when all entries are applied.
    next: String,
}

impl Applied {
    pub(crate) fn read(data: &Arc<DataDir>, restoring: Restoring) -> Self {
        let stored = data.read(FILE).ok().flatten();
        Self { data: Arc::downgrade(data), restoring, stored, next: String::new() }
    }

    /// Begins a pass. Returns whether the node has already applied the file with `digest` to the store with `history`.
    pub(crate) async fn begin(&mut self, digest: u64, history: Option<u64>) -> bool {
        let restored_at = self.restoring.restored_at(PART).unwrap_or(0);
        self.next = format!("1 {digest:016x} {restored_at} {}\n", history.unwrap_or(0));
        let is_repeat = self.stored.as_ref() == Some(&self.next);
        if !is_repeat && self.stored.is_some() {
            self.forget().await;
        }
        is_repeat
    }

    /// Records that the pass has applied all entries.
    pub(crate) async fn finish(&mut self) {
        self.write(self.next.clone()).await;
    }

    /// Makes the next pass apply all entries.
    pub(crate) async fn forget(&mut self) {
        self.write("1\n".to_owned()).await;
    }

    async fn write(&mut self, line: String) {
        if self.stored.replace(line.clone()) != self.stored
            && let Some(data) = self.data.upgrade()
            && let Some(Err(error)) =
                data.without_blocking(move |it| it.replace(&it.path().join(FILE), &line)).await
        {
            tracing::warn!(%error, "cannot record which work file is applied");
        }
    }
}
