//! The history of the PostgreSQL store as a part of a backup. Tables have a part of their own.
//!
//! A page is a CBOR array of the pages of single jobs. A restore loads them into the engine, from
//! which they move again.

use std::{sync::Arc, time::Duration};

use futures_util::{TryStreamExt as _, future::BoxFuture, stream};
use minicbor::bytes::ByteVec;
use purlin_host::{BackupError, BackupPart, BoxStream, Host, Page};
use purlin_work_engine::{Command, JobId, Query, Reply};

use super::{History, Moved};
use crate::{Work, store::StoreError};

const FORMAT: u32 = 1;
const PAGE_JOBS: u32 = 1_000;
/// The size after which a page takes no further job.
const PAGE_BYTES: usize = 512 * 1024;
/// A restore waits while more jobs than these must move, so that the engine deletes none.
const SURPLUS_MAX: u64 = 10_000;
const SURPLUS_POLL: Duration = Duration::from_millis(50);

pub(crate) struct HistoryPart {
    pub(crate) work: Work,
    pub(crate) history: Arc<History>,
}

impl HistoryPart {
    /// Returns the pages of some jobs under `below`, and the next cursor.
    async fn read(&self, below: JobId) -> Result<(Vec<Page>, Option<JobId>), StoreError> {
        if !self.history.is_used(&**self.work.store()).await? {
            return Ok((Vec::new(), None));
        }
        let (jobs, next) = self.history.rows.page(None, below, PAGE_JOBS).await?;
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
        self.work.store().execute(&loads).await
    }
}

impl BackupPart for HistoryPart {
    fn export<'a>(&'a self, _: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let reads = stream::try_unfold(Some(JobId::MAX), move |cursor| async move {
            let Some(below) = cursor else { return Ok::<_, BackupError>(None) };
            let (pages, next) = self.read(below).await.map_err(|it| unavailable(&it))?;
            Ok(Some((stream::iter(pages.into_iter().map(Ok)), next)))
        });
        Box::pin(reads.try_flatten())
    }

    fn restore<'a>(&'a self, _: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let Some(pages) = minicbor::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
            else {
                let text = "a page of ended jobs is damaged or from a newer release";
                return Err(BackupError::Refused(text.to_owned()));
            };
            let replies = self.load(pages).await.map_err(|it| unavailable(&it))?;
            let refusal = replies.into_iter().find_map(|reply| reply.into_result().err());
            refusal.map_or(Ok(()), |it| Err(BackupError::Refused(it.message)))
        })
    }
}

fn unavailable(error: &StoreError) -> BackupError {
    BackupError::Unavailable(error.to_string())
}
