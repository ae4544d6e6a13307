//! Compares a page of a backup with the store.

use purlin_work_engine::{JobFilter, JobId, JobView, Query, QueryResult, jobs_in_backup};

use crate::{Work, WorkError};

impl Work {
    /// Returns the ids of the jobs that a page of [`Query::Backup`] has and the store lacks. A job
    /// is also missing if a different job has its id.
    ///
    /// Returns `None` if the page has the settings instead of jobs, or cannot be read.
    ///
    /// # Errors
    /// The store is unreachable.
    pub async fn missing_jobs(&self, page: &[u8]) -> Result<Option<Vec<JobId>>, WorkError> {
        let mut missing = jobs_in_backup(page).unwrap_or_default();
        let (Some(first), Some(last)) = (missing.first(), missing.last()) else { return Ok(None) };
        let (first, mut cursor) = (first.id, Some(last.id.saturating_add(1)));
        while cursor.is_some_and(|below| below > first) {
            let query = Query::List { filter: JobFilter::default(), cursor, limit: u32::MAX };
            let QueryResult::List(stored) = self.query(query).await? else {
                return Err(WorkError::unexpected());
            };
            missing.retain(|saved| {
                let is_same =
                    |it: &JobView| it.created_at == saved.created_at && it.kind == saved.kind;
                !stored.jobs.iter().find(|it| it.id == saved.id).is_some_and(is_same)
            });
            cursor = stored.next;
        }
        Ok(Some(missing.iter().map(|job| job.id).collect()))
    }
}
