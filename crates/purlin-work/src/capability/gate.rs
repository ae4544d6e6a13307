//! Closes the job store while a restore loads it, and keeps its numbers from repeating afterwards.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_core::Clock;
use purlin_host::{DataDir, Host, restoring::Restoring};

use super::DeferredStore;
use crate::{
    backup::PART,
    engine::{Command, Query, QueryResult, Reply},
    store::{Store, StoreError, StoreFuture, numbering},
};

#[derive(Debug)]
pub(super) struct Gate {
    store: Arc<DeferredStore>,
    restoring: Restoring,
    data: Weak<DataDir>,
    clock: Arc<dyn Clock>,
    /// The time of the last restore for which this node has raised the ids.
    raised_for: AtomicU64,
}

impl Gate {
    pub(super) fn new(store: Arc<DeferredStore>, host: &Host) -> Self {
        let (data, clock) = (host.data_dir().map(Arc::downgrade), Arc::clone(host.clock()));
        let restoring = host.restoring().clone();
        Self { store, restoring, data: data.unwrap_or_default(), clock, raised_for: 0.into() }
    }

    fn pass<'a, T: 'a>(
        &'a self,
        request: impl FnOnce() -> StoreFuture<'a, T> + Send + 'a,
    ) -> StoreFuture<'a, T> {
        // A restore may begin while the request waits for the store to open, so check before and after that.
        self.unless_closed(|| self.store.forward(|_| self.unless_closed(request)))
    }

    fn unless_closed<'a, T: 'a>(
        &self,
        request: impl FnOnce() -> StoreFuture<'a, T>,
    ) -> StoreFuture<'a, T> {
        match self.restoring.refusal(|pending| pending.has(PART)) {
            Some(why) => Box::pin(async { Err(StoreError::Unavailable(why)) }),
            None => request(),
        }
    }

    /// The original cluster, and each earlier restore, has used the ids after those of the backup.
    async fn raise(&self, restored_at: u64) -> Result<(), StoreError> {
        // The caller's own batch has not been sent.
        let raised = self.store.execute(&[Command::raise_tokens_and_ids(restored_at)]).await;
        raised.map_err(|error| match error {
            StoreError::Unknown(why) => StoreError::Unavailable(why),
            error => error,
        })?;
        self.raised_for.fetch_max(restored_at, Ordering::Relaxed);
        Ok(())
    }

    fn send<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        if !self.restoring.holds(PART)
            || !commands.iter().any(|it| matches!(it, Command::Claim { .. }))
        {
            return self.store.execute(commands);
        }
        // A runner adds its claim to the batches of clients, which a paused restore accepts.
        let mut commands = commands.to_vec();
        for command in &mut commands {
            if let Command::Claim { max, .. } = command {
                *max = 0;
            }
        }
        Box::pin(async move { self.store.execute(&commands).await })
    }

    fn read<'a>(
        &'a self,
        query: &'a Query,
        within: Option<Duration>,
    ) -> StoreFuture<'a, QueryResult> {
        let offset = self.restoring.restored_at(PART).unwrap_or(0);
        match (numbering::ask(query, offset, within.unwrap_or_default()), within) {
            (None, None) => self.store.query(query),
            (None, Some(within)) => self.store.poll(query, within),
            (Some((own, wait)), _) => Box::pin(async move {
                let answer = match within {
                    Some(_) => self.store.poll(&own, wait).await?,
                    None => self.store.query(&own).await?,
                };
                Ok(numbering::answer(query, offset, answer))
            }),
        }
    }
}

impl Store for Gate {
    fn name(&self) -> &'static str {
        self.store.name()
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        self.pass(move || match self.restoring.restored_at("jobs/ids").unwrap_or(0) {
            at_us if at_us <= self.raised_for.load(Ordering::Relaxed) => self.send(commands),
            at_us => Box::pin(async move {
                self.raise(at_us).await?;
                self.send(commands).await
            }),
        })
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        self.pass(move || self.read(query, None))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        self.pass(move || self.read(query, Some(within)))
    }

    fn history(&self) -> StoreFuture<'_, Option<u64>> {
        Box::pin(async {
            match (self.store.history().await?, self.data.upgrade()) {
                (None, Some(data)) => {
                    data.origin(self.clock.wall()).await.map(Some).map_err(StoreError::Unavailable)
                }
                (history, _) => Ok(history),
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.store.close()
    }
}
