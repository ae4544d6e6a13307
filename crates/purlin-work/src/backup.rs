//! The jobs in a backup. For Purlin's own crates.

pub(crate) mod outbox;

use futures_util::{StreamExt as _, stream};
use purlin_host::{
    BackupError, BackupPart, BoxFuture, Host, Page, Pages,
    contents::{Contents, Edit, Tally},
    cut::{Cut, Source},
};
use purlin_work_engine::{JobState, Query, QueryResult, jobs_in_backup};

pub use self::outbox::ROWS_REFUSED;
pub use crate::history::backup::page_of_rows;
use crate::{
    Work, WorkError,
    history::backup::{self as history, HistoryPart},
    store::pinned,
};

/// The name of the part that holds the job store.
pub const PART: &str = "jobs";

/// Why a Raft group refuses some commands of a restore: they need its upgrade.
pub const NEEDS_ALL_MEMBERS: &str =
    "every member of the job store must be up, and run this release";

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

/// Returns the id of the job store's tables at `cut`, if they are in PostgreSQL. A dump and a standby have the same.
#[cfg_attr(
    not(feature = "postgres"),
    expect(unused, clippy::unused_async, reason = "there is no database")
)]
pub async fn installation(cut: &Cut) -> Option<Vec<u8>> {
    #[cfg(feature = "postgres")]
    {
        use crate::store::postgres::{LOG, cut::SNAPSHOT};
        cut.store(SNAPSHOT).ok()?.query(LOG.into()).await.ok()
    }
    #[cfg(not(feature = "postgres"))]
    None
}

/// Lists the jobs of a page of [`Query::Backup`]. One that has ended may expire or move at any time.
pub fn list_jobs(page: &[u8], tally: &mut Tally) {
    for job in jobs_in_backup(page).unwrap_or_default() {
        let is_required = !JobState::is_ended(job.state);
        tally.list((job.id, &job.kind, job.created_at), is_required);
        tally.list_detail((job.id, job.args.as_str()), is_required);
    }
}

/// Lists the jobs of a page of the history, which a store may have in place of the unfinished jobs of a backup.
pub fn list_history(page: &Page, tally: &mut Tally) {
    history::decode(page).iter().flatten().for_each(|page| list_jobs(page, tally));
}

/// Whether the rows of a history in tables must be restored as [a page of jobs](page_of_rows). Otherwise they can be
/// copied as they are.
#[must_use]
pub fn takes_history_rows(work: &Work) -> bool {
    work.inner.history.is_some()
        && (work.store().name() == "postgres" || work.inner.restoring.is_merged(PART))
}

/// Reads a page of the history or the outbox in PostgreSQL. See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let (part, noun, count) = match (history::decode(&page), outbox::decode(&page)) {
        (Some(jobs), _) => (history::PART, "ended job", jobs.len()),
        (_, Some((.., rows))) => (outbox::PART, "outbox row", rows.len()),
        _ => return Err(page),
    };
    if edit.lists_history {
        list_history(&page, contents.of(PART));
    }
    Ok(edit.target(part).map(|part| {
        contents.of(&part).count(noun, count as u64);
        page
    }))
}

/// The jobs that are in tables of PostgreSQL. Those of the engine are records, which the server copies.
pub(crate) struct JobPart {
    pub(crate) work: Work,
    pub(crate) failovers: purlin_backend::FailoverCheck,
    pub(crate) history: Option<HistoryPart>,
    #[cfg(feature = "postgres")]
    pub(crate) outbox: Option<crate::outbox::Export>,
}

impl JobPart {
    #[cfg_attr(
        not(feature = "postgres"),
        expect(clippy::unused_async, reason = "there is no database")
    )]
    async fn history_with_outbox(&self) -> Option<u64> {
        #[cfg(feature = "postgres")]
        if let Some(outbox) = &self.outbox {
            return outbox.present_history(&**self.work.store()).await;
        }
        None
    }
}

impl BackupPart for JobPart {
    #[cfg(feature = "postgres")]
    fn pin(&self) -> purlin_host::cut::Pinning<'_> {
        Box::pin(async {
            let Some(outbox) = &self.outbox else { return Ok(Vec::new()) };
            Ok(Vec::from_iter(outbox.pin().await))
        })
    }

    fn export<'a>(&'a self, _: &'a Host) -> Pages<'a> {
        self.export_from(Source::live()).expect("this part reads any source")
    }

    fn export_from<'a>(&'a self, source: &'a Source) -> Option<Pages<'a>> {
        let history = self.history.as_ref().filter(|_| self.work.store().name() == "postgres");
        let history = stream::iter(history.map(|it| it.pages(source))).flatten();
        #[cfg(feature = "postgres")]
        if let Some(outbox) = &self.outbox {
            // A row can depend on a job of the history, or repeat its unique key.
            return Some(Box::pin(history.chain(outbox.pages(&**self.work.store(), source))));
        }
        let checked = stream::once(Box::pin(outbox::check_readers(&self.work, source)));
        Some(Box::pin(
            checked.filter_map(|it| std::future::ready(it.err().map(Err))).chain(history),
        ))
    }

    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let (store, rows) = (&**self.work.store(), outbox::decode(&page));
            if store.name() == "postgres" {
                let history = store.history().await.map_err(outbox::unavailable)?;
                let part = if rows.is_some() { outbox::PART } else { history::PART };
                self.failovers.check(host, part, history.unwrap_or(0))?;
            }
            if let Some(rows) = rows {
                let history = self.history_with_outbox().await;
                return outbox::restore(store, rows, history).await;
            }
            let jobs = history::decode(&page).ok_or_else(|| BackupError::unreadable(&page))?;
            let why =
                "this node has no history of jobs: set work.history, or pass --skip jobs/history";
            let history = self.history.as_ref().ok_or_else(|| BackupError::Refused(why.to_owned()));
            history?.restore(jobs).await
        })
    }
}
