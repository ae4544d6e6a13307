//! Keeps a workflow on the release that started it.
//!
//! The start adds a tag with its release. A workflow that has no such start, like a fork, is pinned
//! by a journal entry at its first claim. A node of another release declines the workflow, so the
//! engine treats it like any workflow that some code does not fit.

use purlin_work_engine::{
    Blocker, Command, EntryKind, JobDetail, JobId, JobState, JournalEntry, Json, Query,
    QueryResult, RefusalKind,
};

use super::{
    Workflow,
    journal::{EntryExt as _, new_entry},
};
use crate::{Kind, Work, WorkError};

/// The start of the tag that names a release.
const TAG: &str = "purlin.release=";
/// The entry whose key is the release.
const PINNED: &str = "purlin.release";
/// The entry with which an operator removes the pin.
const UNPINNED: &str = "purlin.unpinned";

impl Kind {
    /// Makes this the kind of a workflow that is [pinned](Workflow::pin) to `release`.
    pub fn pin(self, release: &str) -> Self {
        self.workflow().tag(format!("{TAG}{release}"))
    }
}

impl Workflow {
    /// Names the release of this code, such as `"2.4.0"`, and pins the workflows that it starts.
    ///
    /// Only nodes of that release run or undo such a workflow. Without one it is parked, at no cost
    /// in tries, until one starts or an operator [unpins](super::Resolution::Unpin) it.
    pub fn pin(self, release: &str) -> Self {
        self.options(|kind| kind.pin(release))
    }

    pub(super) fn release(&self) -> Option<&str> {
        tagged(self.kind.tags())
    }

    /// Returns why this code must leave the workflow to another release, if it must.
    pub(super) fn foreign_pin(&self, detail: &JobDetail) -> Option<String> {
        let release = release_of(detail).filter(|release| Some(*release) != self.release())?;
        // Any code can end a workflow that was cancelled before its first call.
        (!detail.job.cancel_requested || !detail.journal.is_empty()).then(|| {
            format!(
                "it is pinned to release {release:?}; start a node of that release, or run \
                 `purlin workflows resolve ID unpin`"
            )
        })
    }

    /// Returns the entry that pins a workflow which begins under this code without a pin.
    pub(super) fn new_pin(&self, detail: &JobDetail) -> Option<JournalEntry> {
        let is_new = detail.journal.is_empty() && release_of(detail).is_none();
        let release = self.release().filter(|_| is_new)?;
        Some(marker(PINNED, release, detail.job.started_at.unwrap_or(0)))
    }
}

impl Work {
    pub(super) async fn unpin(&self, detail: &JobDetail) -> Result<(), WorkError> {
        let (id, token) = (detail.job.id, detail.job.token);
        if release_of(detail).is_none() && find(detail, UNPINNED).is_none() {
            let message = format!("workflow {id} is not pinned to a release");
            return Err(WorkError::Refused(RefusalKind::Conflict.with(message)));
        }
        let entries = vec![marker(UNPINNED, "#1", self.clock().wall().as_millis())];
        // Every store accepts `Resolve`. It would also retry a step that has parked the workflow.
        if detail.job.state == JobState::Parked && self.lacks_code(id).await? && !is_blocked(detail)
        {
            let request = self.request_key();
            return self.execute(Command::Resolve { request, id, entries }).await.map(drop);
        }
        let replies = self.send_wakes(&[Command::Wake { id, token, entries }]).await?;
        replies.into_iter().try_for_each(|reply| Ok(reply.into_result().map(drop)?))
    }

    /// Returns whether all nodes that serve the workflow's kind have declined it.
    pub(super) async fn lacks_code(&self, id: JobId) -> Result<bool, WorkError> {
        match self.query(Query::Why(id)).await? {
            QueryResult::Why(why) => Ok(why.blocked_by == Some(Blocker::NoRunner)),
            _ => Err(WorkError::unexpected()),
        }
    }
}

fn release_of(detail: &JobDetail) -> Option<&str> {
    // A restart, a retry after the end and a fork all keep the tags of the first start.
    let is_first_start = detail.job.generation == 0 && detail.job.forked_from.is_none();
    let stored = find(detail, PINNED).map(|entry| entry.key.as_str());
    let release = stored.or_else(|| tagged(&detail.job.tags).filter(|_| is_first_start));
    release.filter(|_| find(detail, UNPINNED).is_none())
}

fn tagged(tags: &[String]) -> Option<&str> {
    tags.iter().find_map(|tag| tag.strip_prefix(TAG))
}

fn find<'a>(detail: &'a JobDetail, name: &str) -> Option<&'a JournalEntry> {
    detail.journal.iter().find(|entry| entry.kind == EntryKind::Value && entry.name == name)
}

fn is_blocked(detail: &JobDetail) -> bool {
    detail.journal.iter().any(JournalEntry::is_blocked)
}

fn marker(name: &str, key: &str, now: u64) -> JournalEntry {
    let mut entry = new_entry(EntryKind::Value, name, key, now);
    entry.end(now, Ok(Json::default()));
    entry
}
