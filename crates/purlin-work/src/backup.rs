//! The jobs in a backup. For Purlin's own crates.

use purlin_host::{
    Page,
    contents::{Contents, Edit, Tally},
    cut::Cut,
};
use purlin_work_engine::{JobState, Query, QueryResult, jobs_in_backup};

use crate::{WorkError, history::backup as history, store::pinned};

/// The name of the part that holds the job store.
pub const PART: &str = "jobs";

/// Whether `cut` has the job store, or has found it unavailable.
#[must_use]
pub fn is_in(cut: &Cut) -> bool {
    cut.stores.contains_key(crate::capability::STORE.group)
}

/// Answers `query` as of `cut`.
///
/// # Errors
/// The cut lacks the store, or has lost its pin.
pub async fn query_at(cut: &Cut, query: &Query) -> Result<QueryResult, WorkError> {
    Ok(pinned::query(cut, query).await?)
}

/// Lists the jobs of a page of [`Query::Backup`]. One that has ended may expire or move at any time.
pub fn list_jobs(page: &[u8], tally: &mut Tally) {
    for job in jobs_in_backup(page).unwrap_or_default() {
        tally.list(
            (job.id, &job.kind, job.created_at, job.args.as_str()),
            !JobState::is_ended(job.state),
        );
    }
}

/// Reads a page of the history in PostgreSQL. See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let Some(jobs) = history::decode(&page) else { return Err(page) };
    Ok(edit.target(history::PART).map(|part| {
        contents.of(&part).count("ended job", jobs.len() as u64);
        page
    }))
}
