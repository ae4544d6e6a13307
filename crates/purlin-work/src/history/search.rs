//! Listings and bulk actions over the jobs in the engine and in the history.

use purlin_work_engine::{
    Action, Command, JobFilter, JobId, JobPage, JobState, JobView, Query, QueryResult, RefusalKind,
    Reply, RequestKey, Selection,
};

use super::{Field, History, answer};
use crate::{Work, WorkError};

/// The moved jobs that one page examines.
const SCANNED_MAX: u32 = 1_000;

/// What a search selects.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    filter: &'a JobFilter,
    arguments: &'a [(&'a str, &'a str)],
}

impl Work {
    /// Lists up to `limit` jobs that match `filter` and [have](JobView::has_argument) all
    /// `arguments`, newest first. `cursor` is the `next` value of the previous page.
    ///
    /// # Limits
    /// A page examines a bounded number of jobs, so it may be empty and still have a `next` value.
    /// Name an argument in `work.indexed_args` to find it in the history without a scan.
    #[purlin_macros::compiled_once]
    pub async fn search(
        &self,
        filter: &JobFilter,
        arguments: &[(&str, &str)],
        cursor: Option<JobId>,
        limit: u32,
    ) -> Result<JobPage, WorkError> {
        let (wanted, limit) = (Wanted { filter, arguments }, limit.clamp(1, SCANNED_MAX));
        // The engine is read first, so that a job that moves meanwhile is found in the history.
        let mut page = self.search_engine(wanted, cursor, limit).await?;
        if (filter.states.is_empty() || filter.states.iter().any(|state| state.is_ended()))
            && let Some(history) = self.used_history().await?
        {
            let (jobs, next) = Box::pin(history.search(self, wanted, cursor, limit)).await?;
            page.next = page.next.max(next);
            page.jobs.extend(jobs);
            page.jobs.retain(|job| Some(job.id) >= page.next);
            page.jobs.sort_by_key(|job| std::cmp::Reverse(job.id));
            page.jobs.dedup_by_key(|job| job.id);
        }
        if page.jobs.len() > limit as usize {
            page.jobs.truncate(limit as usize);
            page.next = page.jobs.last().map(|job| job.id);
        }
        Ok(page)
    }

    /// Applies `action` to those jobs of one page of `jobs` that have all `arguments`. Returns
    /// [`Reply::Changed`].
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn act_on_page(
        &self,
        request: RequestKey,
        action: Action,
        jobs: &Selection,
        arguments: &[(&str, &str)],
    ) -> Result<Reply, WorkError> {
        let (ids, next) = match jobs {
            Selection::Ids(ids) => (ids.clone(), None),
            Selection::Filter { filter, cursor } => {
                let reads_history =
                    action != Action::Cancel && self.used_history().await?.is_some();
                let mut page = match (reads_history, arguments) {
                    (true, _) => self.search(filter, arguments, *cursor, u32::MAX).await?,
                    (false, []) => {
                        let jobs = jobs.clone();
                        return self.execute(Command::Act { request, action, jobs }).await;
                    }
                    _ => {
                        self.search_engine(Wanted { filter, arguments }, *cursor, u32::MAX).await?
                    }
                };
                // As with any filter, a workflow that has run and ended does not start again.
                page.jobs.retain(|job| {
                    action != Action::Retry
                        || !(job.workflow && job.token != 0 && job.state.is_ended())
                });
                if page.jobs.is_empty() {
                    return Ok(Reply::Changed { count: 0, next: page.next });
                }
                (page.jobs.iter().map(|job| job.id).collect(), page.next)
            }
        };
        let moved = if action == Action::Delete { self.delete_moved(&ids).await? } else { 0 };
        let may_lack_job = moved > 0 || matches!(jobs, Selection::Filter { .. });
        match self.execute(Command::Act { request, action, jobs: Selection::Ids(ids) }).await {
            Ok(Reply::Changed { count, .. }) => Ok(Reply::Changed { count: count + moved, next }),
            Err(WorkError::Refused(it)) if it.kind == RefusalKind::NotFound && may_lack_job => {
                Ok(Reply::Changed { count: moved, next })
            }
            other => other,
        }
    }

    /// Removes the rows of `ids`. Returns the number of those jobs that the engine lacks.
    async fn delete_moved(&self, ids: &[JobId]) -> Result<u64, WorkError> {
        let Some(history) = &self.inner.history else { return Ok(0) };
        if self.used_history().await?.is_none() {
            if self.store().name() == "postgres" {
                // A broken mirror has its alarm, and must not prevent the deletion.
                drop(history.rows.delete(ids).await);
            }
            return Ok(0);
        }
        let deleted = history.rows.delete(ids).await?;
        Ok(self.not_in_engine(deleted).await?.len() as u64)
    }

    async fn search_engine(
        &self,
        wanted: Wanted<'_>,
        cursor: Option<JobId>,
        limit: u32,
    ) -> Result<JobPage, WorkError> {
        let Wanted { filter, arguments } = wanted;
        let query = match arguments {
            [] => Query::List { filter: filter.clone(), cursor, limit },
            _ if self.used_history().await?.is_some() => wanted.query(cursor, limit),
            // The replica that answers may have version 1, which does not compare arguments.
            _ => Query::List { filter: filter.clone(), cursor, limit: u32::MAX },
        };
        let QueryResult::List(mut page) = self.query(query).await? else {
            return Err(WorkError::unexpected());
        };
        page.jobs.retain(|job| arguments.iter().all(|(path, value)| job.has_argument(path, value)));
        Ok(page)
    }

    async fn not_in_engine(&self, mut ids: Vec<JobId>) -> Result<Vec<JobId>, WorkError> {
        let mut lacking = Vec::new();
        while !ids.is_empty() {
            let QueryResult::Records { jobs, missing } =
                self.query(Query::Records(ids.clone())).await?
            else {
                return Err(WorkError::unexpected());
            };
            ids.drain(..jobs.len() + missing.len());
            lacking.extend(missing);
        }
        Ok(lacking)
    }

    async fn used_history(&self) -> Result<Option<&History>, WorkError> {
        let Some(history) = &self.inner.history else { return Ok(None) };
        Ok(history.is_used(&**self.store()).await?.then_some(&**history))
    }
}

impl History {
    /// Returns the matching jobs of one page that the engine lacks, and the next cursor.
    #[purlin_macros::compiled_once]
    async fn search(
        &self,
        work: &Work,
        wanted: Wanted<'_>,
        cursor: Option<JobId>,
        limit: u32,
    ) -> Result<(Vec<JobView>, Option<JobId>), WorkError> {
        let is_listing = wanted.arguments.is_empty() && *wanted.filter == JobFilter::default();
        let rows = if is_listing { limit } else { SCANNED_MAX };
        let below = cursor.unwrap_or(JobId::MAX);
        let (moved, next) = self.rows.page(self.index(wanted), below, rows).await?;
        let (query, mut jobs) = (wanted.query(None, 1), Vec::new());
        // A child is newer than its parent.
        let mut next = next.filter(|next| Some(*next) > wanted.filter.parent);
        for (id, page) in moved {
            if let QueryResult::List(page) = answer(&page, &query)? {
                jobs.extend(page.jobs);
            }
            // One more than the limit shows that there is a further page.
            if jobs.len() > limit as usize {
                next = Some(id);
                break;
            }
        }
        let lacking = work.not_in_engine(jobs.iter().map(|job| job.id).collect()).await?;
        jobs.retain(|job| lacking.contains(&job.id));
        Ok((jobs, next))
    }

    /// Chooses the index that probably selects the fewest jobs.
    fn index<'a>(&self, Wanted { filter, arguments }: Wanted<'a>) -> Option<(Field<'a>, &'a str)> {
        let is_scalar = |value: &str| !value.starts_with(['{', '[', '"']) && value != "null";
        let argument = arguments
            .iter()
            .find(|(path, value)| is_scalar(value) && self.indexed.iter().any(|it| it == path));
        let column = |name, value: Option<&'a str>| Some((Field::Column(name), value?));
        let mut ended = filter.states.iter().filter(|state| state.is_ended());
        let state = ended.next().filter(|_| ended.next().is_none()).copied();
        let failure = state.filter(|state| *state != JobState::Completed);
        (argument.map(|(path, value)| (Field::Argument(path), *value)))
            .or_else(|| column("state", failure.map(JobState::as_str)))
            .or_else(|| column("kind", filter.kind.as_deref()))
            .or_else(|| column("queue", filter.queue.as_deref()))
            .or_else(|| column("state", state.map(JobState::as_str)))
    }
}

impl Wanted<'_> {
    fn query(self, cursor: Option<JobId>, limit: u32) -> Query {
        let owned = self.arguments.iter().map(|(path, value)| ((*path).into(), (*value).into()));
        Query::Search { filter: self.filter.clone(), arguments: owned.collect(), cursor, limit }
    }
}
