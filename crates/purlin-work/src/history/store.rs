//! A [`Store`] whose queries and commands also find the jobs that have moved to the history.
//!
//! A query that misses in the engine is answered from the history. Before a command, the moved jobs
//! that it refers to are loaded into the engine, which then decides as if they had never moved. A
//! [`Command::Check`] detects a job that moves between the search and the command.
//!
//! On PostgreSQL that check never fails, because older releases must agree on every command. There
//! the mirror stores a job when it ends, long before it moves.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, try_join};
use purlin_host::restoring::Restoring;
use purlin_work_engine::{
    Command, JobId, JobRef, Query, QueryResult, References, Refusal, RefusalKind, Reply, Retention,
};
use tokio::time::{sleep, timeout};

use super::{History, Moved, answer, unexpected};
use crate::{
    backup::PART,
    batcher::encoded_len,
    store::{BATCH_BYTES_MAX, Store, StoreError, StoreFuture},
};

/// The time for a search of the history. The node's other commands wait meanwhile.
const SEARCH_WITHIN: Duration = Duration::from_secs(3);
/// How often a command is sent while its check is stale.
const TRIES: usize = 4;
/// The awaited jobs that one answer reads from the history.
const AWAITED_MAX: usize = 100;
/// Slows the poll of the waits while the history is unreadable.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Exceeds what a batch needs for its header, or for one command beyond its encoded size.
const OVERHEAD_BYTES: usize = 32;

#[derive(Debug)]
pub(crate) struct HistoryStore {
    store: Arc<dyn Store>,
    history: Arc<History>,
    restoring: Restoring,
    /// The time of the last restore after which this node has read whether the history is in use.
    read_after: AtomicU64,
}

impl Store for HistoryStore {
    fn name(&self) -> &'static str {
        self.store.name()
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        if !commands.iter().any(has_references) {
            return self.store.execute(commands);
        }
        Box::pin(self.execute_checked(commands))
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        self.complete(query, self.store.query(query))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        self.complete(query, self.store.poll(query, within))
    }

    fn history(&self) -> StoreFuture<'_, Option<u64>> {
        self.store.history()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.store.close()
    }
}

impl HistoryStore {
    pub(crate) fn new(store: Arc<dyn Store>, history: Arc<History>, restoring: Restoring) -> Self {
        Self { store, history, restoring, read_after: AtomicU64::new(0) }
    }

    /// A restored engine has made none of the moves, so no check fails and reveals the history.
    async fn read_use_after_restore(&self) -> Result<(), StoreError> {
        let restored_at = self.restoring.restored_at(PART).unwrap_or(0);
        if restored_at <= self.read_after.load(Ordering::Relaxed) {
            return Ok(());
        }
        let has_ended = self.restoring.unfinished().is_none();
        let QueryResult::Status(status) = self.store.query(&Query::Status).await? else {
            return Err(unexpected());
        };
        let is_used = status.retention.ended_max == Retention::WITH_HISTORY;
        self.history.is_used.fetch_or(is_used, Ordering::Relaxed);
        if is_used || has_ended {
            self.read_after.fetch_max(restored_at, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Executes `commands`, and then repeats those whose check was stale.
    async fn execute_checked(&self, commands: &[Command]) -> Result<Vec<Reply>, StoreError> {
        if self.name() == "postgres" {
            self.history.is_used(&*self.store).await?;
        }
        Box::pin(self.read_use_after_restore()).await?;
        let stale = Reply::Refused(Refusal::stale_check());
        let mut replies = self.attempt(commands.iter().collect()).await?;
        for _ in 1..TRIES {
            let open: Vec<usize> = (0..replies.len()).filter(|at| replies[*at] == stale).collect();
            if open.is_empty() {
                break;
            }
            self.history.is_used.store(true, Ordering::Relaxed);
            let again = self.attempt(open.iter().map(|at| &commands[*at]).collect()).await;
            let again = again.map_err(|error| StoreError::Unknown(error.to_string()))?;
            open.into_iter().zip(again).for_each(|(at, reply)| replies[at] = reply);
        }
        Ok(replies)
    }

    /// If the history is unreadable, only the commands that need it are refused.
    async fn attempt(&self, commands: Vec<&Command>) -> Result<Vec<Reply>, StoreError> {
        let found = match self.history.is_used.load(Ordering::Relaxed) {
            true => in_time(self.search(&commands)).await,
            false => Ok((0, BTreeMap::new())),
        };
        let (mut batch, mut places) = (Vec::new(), Vec::new());
        for command in commands {
            match (&found, has_references(command)) {
                (Err(refusal), true) => {
                    places.push(Err(refusal.clone()));
                    continue;
                }
                (Ok((moves, _)), true) => batch.push(Command::Check { moves: *moves }),
                (_, false) => {}
            }
            places.push(Ok(batch.len()));
            batch.push(command.clone());
        }
        let pages = found.map(|(_, pages)| pages).unwrap_or_default();
        let mut replies = self.execute_after(pages, batch).await?;
        let reply = |place: Result<usize, Refusal>| {
            place.map_or_else(Reply::Refused, |at| std::mem::replace(&mut replies[at], Reply::Done))
        };
        Ok(places.into_iter().map(reply).collect())
    }

    /// Returns the count of moves, and the moved jobs that `commands` refer to.
    async fn search(
        &self,
        commands: &[&Command],
    ) -> Result<(u64, BTreeMap<JobId, Vec<u8>>), StoreError> {
        let (mut ids, mut keys, mut cron) = (Vec::new(), Vec::new(), Vec::new());
        for command in commands {
            let References { ids: own_ids, keys: own_keys, cron: entry, .. } = command.references();
            ids.extend(own_ids);
            keys.extend(own_keys);
            cron.extend(entry.map(str::to_owned));
        }
        // A stale count is safe. It only makes a refusal more likely.
        let moves = self.store.poll(&Query::Moves { cron }, Duration::ZERO).await?;
        let QueryResult::Moves { count, keys: cron_keys } = moves else { return Err(unexpected()) };
        keys.extend(cron_keys.iter().map(|(kind, key)| (kind.as_str(), key.as_str())));
        ids.sort_unstable();
        ids.dedup();
        keys.sort_unstable();
        keys.dedup();
        let rows = &self.history.rows;
        let (jobs, holders) = try_join(rows.get(&ids), rows.holders(&keys)).await?;
        Ok((count, jobs.into_iter().chain(holders).collect()))
    }

    /// Loads `pages`, and returns the replies to `commands`. The pages that do not fit into their
    /// batch go first, in batches of their own.
    async fn execute_after(
        &self,
        pages: BTreeMap<JobId, Vec<u8>>,
        commands: Vec<Command>,
    ) -> Result<Vec<Reply>, StoreError> {
        let (mut loads, mut bytes) = (Vec::new(), 0);
        let own_bytes = encoded_len(&commands) + OVERHEAD_BYTES * (commands.len() + 4);
        for page in pages.into_values() {
            bytes += page.len() + OVERHEAD_BYTES;
            loads.push(Command::LoadBackup { page: page.into() });
            if bytes >= BATCH_BYTES_MAX / 2 {
                self.store.execute(&std::mem::take(&mut loads)).await?;
                bytes = 0;
            }
        }
        if bytes > 0 && bytes + own_bytes > BATCH_BYTES_MAX {
            self.store.execute(&std::mem::take(&mut loads)).await?;
        }
        let first = loads.len();
        loads.extend(commands);
        Ok(self.store.execute(&loads).await?.split_off(first))
    }

    /// Adds the jobs that the engine's answer lacks and the history has.
    fn complete<'a>(
        &'a self,
        query: &'a Query,
        read: StoreFuture<'a, QueryResult>,
    ) -> StoreFuture<'a, QueryResult> {
        if !matches!(query, Query::Job(_) | Query::Why(_) | Query::Logs(_) | Query::Ended(_)) {
            return read;
        }
        Box::pin(async move {
            let mut result = read.await?;
            let lacks_job = match &result {
                QueryResult::Refused(refusal) => refusal.kind == RefusalKind::NotFound,
                QueryResult::Ended { missing, .. } => !missing.is_empty(),
                _ => false,
            };
            if !lacks_job || !self.history.is_used(&*self.store).await? {
                return Ok(result);
            }
            let QueryResult::Ended { jobs, missing } = &mut result else {
                return match in_time(self.find(query)).await {
                    Ok(Some((_, page))) => answer(&page, query),
                    Ok(None) => Ok(result),
                    Err(refusal) => Ok(QueryResult::Refused(refusal)),
                };
            };
            // A job that is neither returned nor missing is asked for again.
            missing.truncate(AWAITED_MAX);
            let Ok(moved) = in_time(self.history.rows.get(missing)).await else {
                missing.clear();
                sleep(RETRY_DELAY).await;
                return Ok(result);
            };
            for (id, page) in moved {
                missing.retain(|it| *it != id);
                if let QueryResult::Job(detail) = answer(&page, &Query::Job(id.into()))? {
                    jobs.push(detail.job);
                }
            }
            Ok(result)
        })
    }

    async fn find(&self, query: &Query) -> Result<Option<Moved>, StoreError> {
        let found = match query {
            Query::Job(JobRef::Id(id)) | Query::Why(id) | Query::Logs(id) => {
                self.history.rows.get(&[*id]).await?
            }
            Query::Job(JobRef::Key { kind, key }) => {
                self.history.rows.holders(&[(kind.as_str(), key.as_str())]).await?
            }
            _ => Vec::new(),
        };
        Ok(found.into_iter().max_by_key(|(id, _)| *id))
    }
}

fn has_references(command: &Command) -> bool {
    !command.references().is_empty()
}

/// Turns a failure of the history into a refusal, so that it is not taken for one of the store.
async fn in_time<T>(read: impl Future<Output = Result<T, StoreError>>) -> Result<T, Refusal> {
    let why = match timeout(SEARCH_WITHIN, Box::pin(read)).await {
        Ok(Ok(found)) => return Ok(found),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it has not answered for {SEARCH_WITHIN:?}"),
    };
    Err(RefusalKind::Full
        .with(format!("cannot read the history of ended jobs: {why}; retry later")))
}
