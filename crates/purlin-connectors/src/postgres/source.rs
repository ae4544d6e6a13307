//! Reads a table by an increasing integer column.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin_backend::DatabaseUrl;
use purlin_core::backoff::Backoff;
use purlin_pipeline_engine::{
    Acks, BoxFuture, CHUNK_MESSAGES, Description, Failure, Feed, Hole, Numbering, PROGRESS_EVERY,
    Partition, Placement, Progress, Source,
};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{
    Url, duration,
    horizon::Horizon,
    table::{Bounds, Selection, Table},
};
use crate::history::History;

const POLL: Duration = Duration::from_millis(200);
const POLL_MIN: Duration = Duration::from_millis(10);
/// A page has this many times the rows of the previous one, so that the server encodes few in vain.
const PAGE_GROWTH: usize = 4;
/// How long a writer holds back rows before the log names it.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// Reads the rows of a table as JSON objects, on one node, in the order of an increasing integer column.
///
/// The role needs `SELECT` on the table, or on the columns that are read, and on the column's sequence.
///
/// # Guarantees
/// A row whose transaction commits late is not skipped: at a gap, the source waits for the transactions
/// that were writing to the table. The `INSERT`, or its transaction, must draw the position. The source
/// sees no update, no deletion, and no row that is inserted with a position that it has passed.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct PostgresSource {
    #[serde(rename = "postgres")]
    table: String,
    #[serde(rename = "url_file")]
    url: Option<Url>,
    position: Option<String>,
    key: Option<String>,
    columns: Option<Vec<String>>,
    #[serde(default, deserialize_with = "duration")]
    poll: Option<Duration>,
    /// A session that waits for long is started again, and must not wait for newer writers then.
    #[serde(skip)]
    horizon: Arc<Mutex<Horizon>>,
}

impl PostgresSource {
    /// Reads `TABLE` or `SCHEMA.TABLE`. Letter case counts in all names.
    pub fn new(table: impl Into<String>) -> Self {
        let (url, position, key, columns, poll, horizon) = Default::default();
        Self { table: table.into(), url, position, key, columns, poll, horizon }
    }

    /// Reads the URL of the database from a file, each time it connects.
    pub fn url_file(self, path: impl Into<PathBuf>) -> Self {
        Self { url: Some(Url::File(path.into())), ..self }
    }

    /// Connects to `postgres://USER:PASSWORD@HOST:PORT/DATABASE`.
    pub fn url(self, url: impl Into<String>) -> Self {
        Self { url: Some(Url::Given(DatabaseUrl::new(url))), ..self }
    }

    /// Names the increasing column, which needs a unique index. Default `id`.
    pub fn position(self, column: impl Into<String>) -> Self {
        Self { position: Some(column.into()), ..self }
    }

    /// Uses the text of `column` as the message's key.
    pub fn key(self, column: impl Into<String>) -> Self {
        Self { key: Some(column.into()), ..self }
    }

    /// Puts only these columns into the payload.
    pub fn columns(self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { columns: Some(columns.into_iter().map(Into::into).collect()), ..self }
    }

    /// Sets the pause while there is no new row, from 10 ms to 2 s. Default 200 ms.
    pub fn poll(self, pause: Duration) -> Self {
        Self { poll: Some(pause), ..self }
    }

    /// Resolves a relative path against `dir`, and checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn checked(mut self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        self.url.iter_mut().for_each(|url| url.resolve(dir));
        Ok(self)
    }

    fn check(&self) -> Result<(&Url, Selection), String> {
        if let Some(poll) = self.poll.filter(|it| !(POLL_MIN..=PROGRESS_EVERY).contains(it)) {
            return Err(format!(
                "poll must be from {POLL_MIN:?} to {PROGRESS_EVERY:?}, not {poll:?}"
            ));
        }
        let (columns, key) = (self.columns.as_deref(), self.key.as_deref());
        Ok((
            Url::check(self.url.as_ref())?,
            Selection::new(&self.table, self.column(), columns, key)?,
        ))
    }

    fn column(&self) -> &str {
        self.position.as_deref().unwrap_or("id")
    }

    /// Each history of the sequence is a partition, because it uses the positions of an earlier one again.
    async fn session(&self, feed: &Feed) -> Result<Infallible, Failure> {
        let (url, selection) = self.check().map_err(Failure::unavailable)?;
        let mut table = Table::open(url.connect().await?, selection, self.column()).await?;
        let (mut history, _) = History::newest(&feed.ledgers().await?, &self.table);
        let mut bounds = table.bounds(false).await?;
        loop {
            let partition = feed.assign(&history.name, Numbering::Log).await?;
            let first = if history.is_first() { 0 } else { bounds.end };
            let start = partition.resume().unwrap_or(first);
            partition.progress(Progress::new().floor(start));
            let mut next = start;
            bounds = self.read(&mut table, &partition, &mut next).await?;
            history = history.next();
            let cause = format!(
                "the sequence has moved back, as after a restart or a failover; partition {} \
                 starts at {}, so rewind it to read any new rows before that",
                history.name, bounds.end
            );
            if bounds.may_hide_rows() {
                partition.lost(Hole::UNCOUNTED, cause);
            }
            partition.finish(if next > start { next } else { 0 });
        }
    }

    /// Delivers the rows from `next`, until the sequence is behind that position.
    async fn read(
        &self,
        table: &mut Table,
        partition: &Partition,
        next: &mut u64,
    ) -> Result<Bounds, Failure> {
        let poll = self.poll.unwrap_or(POLL);
        let mut backoff = Backoff::new(Duration::from_millis(1), poll);
        let (mut final_before, mut has_gap, mut count) = (0, false, 0);
        let mut warn_at = Some(Instant::now() + WARN_AFTER);
        loop {
            let bounds = table.bounds(has_gap).await?;
            if bounds.drawn_end.is_some_and(|end| end < *next) {
                return Ok(bounds);
            }
            partition
                .progress(Progress::new().end(bounds.end).lag(bounds.end.saturating_sub(*next)));
            if has_gap {
                let scope = format!("{} {}", partition.name(), bounds.identity);
                match self.horizon.lock().advance(scope, bounds.end, bounds.writers) {
                    Ok(end) => final_before = end,
                    Err(writers) if warn_at.take_if(|at| *at <= Instant::now()).is_some() => {
                        let text =
                            "waiting for open transactions: see virtualtransaction in pg_locks";
                        tracing::warn!(table = self.table, position = *next, ?writers, "{text}");
                    }
                    Err(_) => {}
                }
            }
            let limit = (count.max(1) * PAGE_GROWTH).min(CHUNK_MESSAGES);
            let rows =
                if bounds.end > *next { table.page(*next, limit).await? } else { Vec::new() };
            let (read, mut chunk) = (rows.len(), Vec::new());
            for (position, delivery) in rows {
                if position > final_before.max(*next) {
                    break;
                }
                chunk.push(delivery.covering(std::mem::replace(next, position + 1)..position));
            }
            (count, has_gap) = (chunk.len(), chunk.len() < read);
            if count > 0 || !has_gap {
                backoff.reset();
                warn_at = Some(Instant::now() + WARN_AFTER);
            }
            match count {
                0 => sleep(if has_gap { backoff.advance() } else { poll }).await,
                _ => partition.deliver(chunk).await,
            }
        }
    }
}

impl Source for PostgresSource {
    fn describe(&self) -> Description {
        let acknowledgement = "the ledger has the position; the row stays in the table; rows that are \
            deleted before they are read, or inserted behind the position, are not noticed";
        Description::new("postgres", &self.table, acknowledgement)
    }

    fn placement(&self) -> Placement {
        Placement::Leased(vec!["rows".to_owned()])
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = acks.closed() => Ok(()),
                Err(failure) = Box::pin(self.session(&feed)) => Err(failure),
            }
        })
    }
}
