//! Reads the waiting rows for a backup. [`crate::backup::outbox`] has the format.

use futures_util::{TryStreamExt as _, stream};
use purlin_host::{
    BackupError, Page, Pages,
    cut::{Cut, Participant, Source},
};
use purlin_work_engine::{NewJob, Query, QueryResult};
use sqlx::Row as _;

use super::drain::{CREATED_AT, HAS_DRAINING_QUEUE, ROW_BYTES_MAX, parse};
use crate::{
    backup::outbox::{FORMAT, PART, Rows},
    store::{
        DatabaseUrl, Store, StoreError,
        database::{Connection, Database, Timeline},
        pinned, postgres,
    },
};

/// The name of the database's snapshot in a cut. No Raft group has this name.
const SNAPSHOT: &str = "purlin.outbox (PostgreSQL)";
const PAGE_ROWS: usize = 500;

/// The outbox that a node reads.
pub(crate) struct Export {
    database: Database,
    /// Whether it has the URL of the job store, whose snapshot it then uses.
    is_in_store: bool,
}

/// One pass over the table.
struct Pass {
    connection: Connection,
    source: String,
    sequence: u64,
    /// The rows that the import `sequence` has refused.
    refused: Vec<u64>,
    history: Option<u64>,
    after: i64,
}

impl Export {
    /// Returns `None` for an invalid URL, which the drain reports.
    pub(crate) fn new(url: DatabaseUrl, is_in_store: bool) -> Option<Self> {
        Some(Self { database: Database::new(url).ok()?, is_in_store })
    }

    pub(crate) async fn pin(&self) -> Option<Box<dyn Participant>> {
        if self.is_in_store { None } else { Some(self.database.pin(SNAPSHOT).await) }
    }

    /// Returns the value that a page would have now, if the outbox is readable.
    pub(crate) async fn present_history(&self, store: &dyn Store) -> Option<u64> {
        history(store, &mut self.database.connect().await.ok()?).await.ok()?
    }

    pub(crate) fn pages<'a>(&'a self, store: &'a dyn Store, source: &'a Source) -> Pages<'a> {
        let Some(cut) = source.cut.as_deref().filter(|_| source.selection.has(PART)) else {
            return Box::pin(stream::empty());
        };
        let pages = stream::try_unfold(None, move |pass| Box::pin(self.next(store, cut, pass)));
        let omit = |error: StoreError| {
            let omitted = source.omit([PART.to_owned()], error);
            std::future::ready(
                omitted.map(|()| None).map_err(|it| BackupError::Unavailable(it.to_string())),
            )
        };
        Box::pin(pages.or_else(omit).try_filter_map(|it| std::future::ready(Ok(it))))
    }

    /// Returns the next page, which is `None` if its rows are all invalid.
    async fn next(
        &self,
        store: &dyn Store,
        cut: &Cut,
        pass: Option<Pass>,
    ) -> Result<Option<(Option<Page>, Option<Pass>)>, StoreError> {
        let pass = if pass.is_some() { pass } else { self.begin(store, cut).await? };
        let Some(mut pass) = pass else { return Ok(None) };
        let read = format!(
            "SELECT id, {CREATED_AT}, coalesce(import, 0), CASE WHEN octet_length(job) <= {ROW_BYTES_MAX} THEN job END
            FROM (SELECT *, sum(octet_length(job)) OVER (ORDER BY id) - octet_length(job) AS before FROM (
                SELECT * FROM purlin_outbox WHERE id > {} AND (error IS NULL OR {HAS_DRAINING_QUEUE})
                ORDER BY id LIMIT {PAGE_ROWS}) AS waiting
            ) AS sized WHERE before < {ROW_BYTES_MAX} ORDER BY id",
            pass.after
        );
        let found = pass.connection.transact(&read).await?;
        let fields = serde_json::to_value(NewJob::default()).unwrap_or_default();
        let mut rows: Rows = (pass.source.clone(), pass.sequence, pass.history, Vec::new());
        for row in &found {
            pass.after = row.try_get(0)?;
            if let Ok(job) = parse(row.try_get(3)?, &fields)
                && crate::enqueue::check(job.clone()).is_ok()
            {
                let (id, import) =
                    (pass.after.cast_unsigned(), row.try_get::<i64, _>(2)?.cast_unsigned());
                // Only for its latest import may the store still lack the request keys.
                let is_job = import == pass.sequence && !pass.refused.contains(&id);
                rows.3.push((id, row.try_get(1)?, if is_job { import } else { 0 }, job));
            }
        }
        let encode = || minicbor::to_vec(&rows).expect("encoding to memory cannot fail");
        let page = (!rows.3.is_empty()).then(|| Page::new(FORMAT, encode()));
        Ok((!found.is_empty()).then_some((page, Some(pass))))
    }

    /// Returns `None` if the database has no outbox yet.
    async fn begin(&self, store: &dyn Store, cut: &Cut) -> Result<Option<Pass>, StoreError> {
        const EXISTS: &str = "SELECT FROM pg_class WHERE oid = to_regclass('purlin_outbox')";
        const NAME: &str = "SELECT id FROM purlin_formats WHERE name = 'purlin_outbox'";
        let name = if self.is_in_store { postgres::cut::SNAPSHOT } else { SNAPSHOT };
        let snapshot = cut.store_as(name).map_err(StoreError::Unavailable)?;
        let mut connection = self.database.at(Some(snapshot)).connect().await?;
        if connection.transact(EXISTS).await?.is_empty() {
            return Ok(None);
        }
        let source: String = connection.transact_row(NAME).await?.try_get(0)?;
        let (mut sequence, mut refused) = (0, Vec::new());
        if crate::backup::is_in(cut)
            && let QueryResult::Outboxes(all) = pinned::query(cut, &Query::Outboxes).await?
            && let Some(view) = all.into_iter().find(|it| it.source == source)
        {
            (sequence, refused) = (view.sequence, view.refused.unwrap_or_default());
        }
        let history = history(store, &mut connection).await?;
        Ok(Some(Pass { connection, source, sequence, refused, history, after: 0 }))
    }
}

/// Returns a number that changes whenever the store or the outbox may have gone back.
async fn history(store: &dyn Store, outbox: &mut Connection) -> Result<Option<u64>, StoreError> {
    let read = format!("SELECT {} + 'purlin_outbox'::regclass::oid::bigint", Timeline::STARTED_AT);
    let own: i64 = outbox.transact_row(&read).await?.try_get(0)?;
    Ok(store.history().await?.map(|it| it.wrapping_add(own.cast_unsigned())))
}
