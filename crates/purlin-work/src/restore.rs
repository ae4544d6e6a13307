//! Restores the kinds of a backup, and compares its pages with the store.

use purlin_work_engine::{
    Command, JobFilter, JobId, JobView, Query, QueryResult, jobs_in_backup, kinds_in_backup,
};

use crate::{Kind, Work, WorkError, adoption, store::StoreError};

impl Work {
    /// Stores the kinds of a page of [`Query::Backup`] that the store does not know. Call it before
    /// loading the page. Otherwise the next registration treats the restored jobs as jobs that
    /// preceded their worker, and changes their options.
    ///
    /// If the store refuses, as a Raft group with older members does, this logs a warning.
    ///
    /// # Errors
    /// The store is unreachable.
    #[purlin_macros::compiled_once]
    pub async fn restore_kinds(&self, page: &[u8]) -> Result<(), WorkError> {
        let saved = kinds_in_backup(page).unwrap_or_default().into_iter().flat_map(Kind::from_spec);
        let mut kinds: Vec<Kind> = saved.filter(Kind::changes_new_jobs).collect();
        if !kinds.is_empty() {
            let QueryResult::Kinds(known) = self.query(Query::Kinds).await? else {
                return Err(WorkError::unexpected());
            };
            // The store's own early jobs still need the options of their kind.
            kinds.retain(|kind| known.iter().all(|known| known.name != kind.name()));
        }
        if kinds.is_empty() {
            return Ok(());
        }
        let publish = |kind| adoption::command(kind, Vec::new(), true);
        match self.send_adoptions(&Vec::from_iter(kinds.iter().map(publish))).await {
            Err(
                error @ (WorkError::Refused(_)
                | WorkError::Store(StoreError::Unusable(_) | StoreError::TooLarge(_))),
            ) => {
                tracing::warn!(
                    %error,
                    "the kinds of the backup are not restored, so their next registration may \
                     change the queue and priority of restored jobs"
                );
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Executes a [`Command::load_requests`]. If the store has older members, this logs a warning.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn restore_requests(&self, command: Command) -> Result<(), WorkError> {
        match self.send_adoptions(&[command]).await {
            Err(WorkError::Store(error @ StoreError::Unusable(_))) => {
                tracing::warn!(%error, "the request keys of the backup are not restored, so a repeated request adds a job");
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Returns the ids of the jobs that a page of [`Query::Backup`] has and the store lacks. A job
    /// is also missing if a different job has its id.
    ///
    /// Returns `None` if the page has the settings instead of jobs, or cannot be read.
    ///
    /// # Errors
    /// The store is unreachable.
    #[purlin_macros::compiled_once]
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
