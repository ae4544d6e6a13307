//! The history of the PostgreSQL store as a part of a backup. Tables have a part of their own.
//!
//! A page is a CBOR array of the pages of single jobs. A restore loads them into the engine, from
//! which they move again.

use std::{sync::Arc, time::Duration};

use futures_util::{TryStreamExt as _, stream};
use minicbor::bytes::ByteVec;
use purlin_host::{BackupError, Page, Pages, cut::Source};
use purlin_work_engine::{Command, JobId, Query, QueryResult, Reply, Retention, jobs_in_backup};

use super::{History, Moved, Rows};
use crate::{
    Work,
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
const SURPLUS_POLL: Duration = Duration::from_millis(50);

pub(crate) struct HistoryPart {
    pub(crate) work: Work,
    pub(crate) history: Arc<History>,
}

pub(crate) fn decode(page: &Page) -> Option<Vec<ByteVec>> {
    minicbor::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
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
        let page = |jobs: &[Moved]| {
            let pages = Vec::from_iter(jobs.iter().map(|(_, page)| ByteVec::from(page.clone())));
            Page::new(FORMAT, minicbor::to_vec(pages).expect("encoding to memory cannot fail"))
        };
        Ok((jobs.split_inclusive(is_full).map(page).collect(), next))
    }

    async fn load(&self, pages: Vec<ByteVec>) -> Result<Vec<Reply>, StoreError> {
        let surplus = Query::Surplus { keep: self.history.keep + SURPLUS_MAX };
        while self.work.store().query(&surplus).await?.is_news() {
            tokio::time::sleep(SURPLUS_POLL).await;
        }
        let loads = Vec::from_iter(pages.into_iter().map(|page| Command::LoadBackup { page }));
        self.work.load_backup(loads).await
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
        let replies = self.load(pages).await.map_err(|it| unavailable(&it))?;
        let refusal = replies.into_iter().find_map(|reply| reply.into_result().err());
        refusal.map_or(Ok(()), |it| Err(BackupError::Refused(it.message)))
    }
}

impl Work {
    /// Executes `loads`, which are pages of a backup. The store keeps its own version of each of their jobs, or refuses a
    /// different job with that id, also if its own has moved to the history.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn load_backup(&self, loads: Vec<Command>) -> Result<Vec<Reply>, StoreError> {
        let (store, record) = (self.store(), self.inner.restoring.unfinished());
        let is_merged =
            record.is_some_and(|it| it.merged.iter().any(|kind| kind == crate::backup::PART));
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
        Ok(store.execute(&batch).await?.split_off(count))
    }
}

fn unavailable(error: &StoreError) -> BackupError {
    BackupError::Unavailable(error.to_string())
}
