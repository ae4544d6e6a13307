//! The history of the PostgreSQL store as a part of a backup. Tables have a part of their own.
//!
//! A page is a CBOR array of the pages of single jobs. A restore into PostgreSQL loads them into the engine, from
//! which they move again. A restore into tables writes them as rows.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use minicbor::bytes::ByteVec;
use purlin_host::{BackupError, Page, Pages, cut::Source};
use purlin_work_engine::{
    Capacity, Command, Engine, JobId, JobRecord, JobView, Now, Query, QueryResult, Reply,
    Retention, jobs_in_backup,
};
use tokio::time::sleep;

use super::{History, Moved, Rows};
use crate::{
    Work,
    restore::{LOOKUPS_MAX, is_same},
    store::{StoreError, pinned},
};

pub(crate) const PART: &str = "jobs/history";
const FORMAT: u32 = 1;
const PAGE_JOBS: u32 = 1_000;
/// The size after which a page takes no further job.
const PAGE_BYTES: usize = 512 * 1024;
/// The size of the store's own jobs in one batch of a restore.
const OWN_BYTES_MAX: usize = crate::store::BATCH_BYTES_MAX / 2;
/// A restore waits while more jobs than these must move, so that the engine deletes none.
const SURPLUS_MAX: u64 = 10_000;
/// Exceeds what a job needs in memory beyond the size of its page.
const JOB_OVERHEAD_BYTES: usize = 1_024;
const SURPLUS_POLL: Duration = Duration::from_millis(50);

pub(crate) struct HistoryPart {
    pub(crate) work: Work,
    pub(crate) history: Arc<History>,
}

pub(crate) fn decode(page: &Page) -> Option<Vec<ByteVec>> {
    minicbor::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
}

fn encode(jobs: impl Iterator<Item = Vec<u8>>) -> Page {
    let pages = Vec::from_iter(jobs.map(ByteVec::from));
    Page::new(FORMAT, minicbor::to_vec(pages).expect("encoding to memory cannot fail"))
}

/// Returns a page with the jobs in `rows`, which are rows of the table of the history.
///
/// # Errors
/// A row is damaged.
pub fn page_of_rows(rows: &[String]) -> Result<Page, BackupError> {
    let jobs = rows.iter().map(|row| super::tables::parse(row).map(|(_, page)| page));
    let jobs: Result<Vec<_>, _> = jobs.collect();
    Ok(encode(jobs.map_err(|it| BackupError::Refused(it.to_string()))?.into_iter()))
}

impl HistoryPart {
    async fn is_used(&self, source: &Source) -> Result<bool, StoreError> {
        let Some(cut) = &source.cut else {
            return self.history.is_used(&**self.work.store()).await;
        };
        let status = pinned::query(cut, &Query::Status).await?;
        Ok(
            matches!(status, QueryResult::Status(it) if it.retention.ended_max == Retention::WITH_HISTORY),
        )
    }

    /// Returns the pages of some jobs under `below`, and the next cursor.
    async fn read(
        &self,
        source: &Source,
        below: JobId,
    ) -> Result<(Vec<Page>, Option<JobId>), StoreError> {
        if !source.selection.has(PART) || !self.is_used(source).await? {
            return Ok((Vec::new(), None));
        }
        let pinned = source.cut.as_ref().map(|cut| source.shared(|| self.history.rows.at(cut)));
        let rows: &dyn Rows = match pinned.as_deref() {
            Some(rows) => &**rows.as_ref().map_err(|why| StoreError::Unavailable(why.clone()))?,
            None => &*self.history.rows,
        };
        let (jobs, next) = rows.page(None, below, PAGE_JOBS).await?;
        let mut bytes = 0;
        let is_full = |(_, page): &Moved| {
            bytes = if bytes >= PAGE_BYTES { 0 } else { bytes } + page.len();
            bytes >= PAGE_BYTES
        };
        let page = |jobs: &[Moved]| encode(jobs.iter().map(|(_, page)| page.clone()));
        Ok((jobs.split_inclusive(is_full).map(page).collect(), next))
    }

    /// Loads `pages` in batches that leave the engine below the bounds at which it deletes ended jobs.
    async fn load(&self, pages: Vec<ByteVec>) -> Result<Vec<Reply>, StoreError> {
        let store = self.work.store();
        let QueryResult::Status(status) = store.query(&Query::Status).await? else {
            return Err(super::unexpected());
        };
        if status.retention.ended_max != Retention::WITH_HISTORY {
            sleep(self.history.start_using(&self.work).await?).await;
        }
        let largest = pages.iter().map(|it| it.len()).max().unwrap_or(0) + JOB_OVERHEAD_BYTES;
        let Capacity { jobs_max, bytes_max } = status.capacity;
        let count = (jobs_max / 8).min(bytes_max / 16 / largest as u64).clamp(1, PAGE_JOBS.into());
        let surplus = Query::Surplus { keep: self.history.keep + SURPLUS_MAX };
        let (mut pages, mut replies) = (pages.into_iter().peekable(), Vec::new());
        while pages.peek().is_some() {
            while store.query(&surplus).await?.is_news() {
                sleep(SURPLUS_POLL).await;
            }
            let loads = (0..count).zip(&mut pages).map(|(_, page)| Command::LoadBackup { page });
            replies.extend(self.work.load_backup(loads.collect()).await?);
        }
        Ok(replies)
    }

    pub(crate) fn pages<'a>(&'a self, source: &'a Source) -> Pages<'a> {
        let reads = stream::try_unfold(Some(JobId::MAX), move |cursor| async move {
            let Some(below) = cursor else { return Ok::<_, BackupError>(None) };
            let (pages, next) = self.read(source, below).await.map_err(|it| unavailable(&it))?;
            Ok(Some((stream::iter(pages.into_iter().map(Ok)), next)))
        });
        Box::pin(reads.try_flatten())
    }

    pub(crate) async fn restore(&self, pages: Vec<ByteVec>) -> Result<(), BackupError> {
        if self.work.store().name() != "postgres" {
            return Box::pin(self.write_rows(pages)).await;
        }
        check_loaded(self.load(pages).await)
    }

    /// Writes the jobs that the store lacks. Refuses all if a different job has the id of one.
    async fn write_rows(&self, pages: Vec<ByteVec>) -> Result<(), BackupError> {
        let status = self.work.store().query(&Query::Status).await;
        let QueryResult::Status(status) = status.map_err(|it| unavailable(&it))? else {
            return Err(unavailable(&super::unexpected()));
        };
        let jobs = pages.into_iter().map(|page| record_of(page, status.retention));
        let checks = Vec::from_iter(jobs.map(async |job| {
            let job = job?;
            self.own_copy(&job.detail.job).await.map(|own| (job, own))
        }));
        let jobs: Vec<_> = stream::iter(checks).buffered(LOOKUPS_MAX).try_collect().await?;
        let (mut missing, mut workflows) = (Vec::new(), Vec::new());
        for (job, own) in jobs {
            match own {
                None => missing.push(job),
                Some(own) if job.detail.job.workflow && !own.state.is_ended() => {
                    workflows.extend(job.page)
                }
                Some(_) => {}
            }
        }
        let now = self.work.clock().wall();
        self.history.rows.put(&missing, now.as_millis()).await.map_err(|it| unavailable(&it))?;
        // The engine replaces a workflow that is behind its ended copy.
        for page in workflows {
            check_loaded(self.work.load_backup(vec![Command::LoadBackup { page }]).await)?;
        }
        Ok(())
    }

    async fn own_copy(&self, saved: &JobView) -> Result<Option<JobView>, BackupError> {
        if !self.work.inner.restoring.is_merged(crate::backup::PART) {
            return Ok(None);
        }
        match self.work.find(saved.id.into()).await.map_err(|it| unavailable(&it))? {
            Some(own) if !is_same(&own, saved) => Err(BackupError::Refused(format!(
                "a different job has id {}: restore into a cluster without jobs",
                saved.id
            ))),
            own => Ok(own),
        }
    }
}

fn check_loaded(replies: Result<Vec<Reply>, StoreError>) -> Result<(), BackupError> {
    let refusal =
        replies.map_err(|it| unavailable(&it))?.into_iter().find_map(|it| it.into_result().err());
    refusal.map_or(Ok(()), |it| Err(BackupError::Refused(it.message)))
}

/// Returns the only job of `page`, with the time at which `retention` removes it.
fn record_of(page: ByteVec, retention: Retention) -> Result<JobRecord, BackupError> {
    let damaged = || BackupError::Refused("a job of the history is damaged".to_owned());
    let id = jobs_in_backup(&page).ok().and_then(|mut it| it.pop()).ok_or_else(damaged)?.id;
    let mut engine = Engine::from_page(&page).map_err(|it| BackupError::Refused(it.message))?;
    let configure = Command::Configure { capacity: None, retention: Some(retention) };
    drop(engine.apply(Now::default(), configure));
    let QueryResult::Records { mut jobs, .. } =
        engine.query(Now::default(), &Query::Records(vec![id]))
    else {
        return Err(damaged());
    };
    let mut job = jobs.pop().ok_or_else(damaged)?;
    job.page = Some(page);
    Ok(job)
}

impl Work {
    /// Executes `loads`, which are pages of a backup. The store keeps its own version of each of their jobs, or refuses a
    /// different job with that id, also if its own has moved to the history.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn load_backup(&self, loads: Vec<Command>) -> Result<Vec<Reply>, StoreError> {
        let (store, is_merged) =
            (self.store(), self.inner.restoring.is_merged(crate::backup::PART));
        let mut own = Vec::new();
        if let Some(history) = self.inner.history.as_ref().filter(|_| is_merged)
            && history.is_used(&**store).await?
        {
            let jobs = loads.iter().flat_map(|load| match load {
                Command::LoadBackup { page } => jobs_in_backup(page).unwrap_or_default(),
                _ => Vec::new(),
            });
            let ids = Vec::from_iter(jobs.map(|it| it.id));
            for ids in ids.chunks(PAGE_JOBS as usize) {
                own.extend(history.rows.get(ids).await?);
            }
        }
        // The last of them share the batch of the pages, so that they cannot move again in between.
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (_, page) in own {
            bytes += page.len();
            if bytes > OWN_BYTES_MAX {
                store.execute(&std::mem::take(&mut batch)).await?;
                bytes = page.len();
            }
            batch.push(Command::LoadBackup { page: page.into() });
        }
        let count = batch.len();
        batch.extend(loads);
        let replies = store.execute(&batch).await?.split_off(count);
        self.note_diverged(&replies);
        Ok(replies)
    }
}

fn unavailable(error: &StoreError) -> BackupError {
    BackupError::Unavailable(error.to_string())
}
