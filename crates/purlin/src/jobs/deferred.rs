//! A store whose requests wait until the configured store has opened.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_core::{Advice, watch};
use purlin_work::{
    engine::{Command, Query, QueryResult, Reply},
    store::{Store, StoreError, StoreFuture},
};

use crate::config::WorkStore;

/// How long one request waits. It is below the timeout of a caller, who then receives the cause.
const OPEN_WITHIN: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub(super) struct DeferredStore {
    pub(super) kind: WorkStore,
    store: OnceLock<Box<dyn Store>>,
    /// Why the store has not opened. `None` once it has.
    error: watch::Sender<Option<StoreError>>,
}

impl DeferredStore {
    pub(super) fn new(kind: WorkStore) -> Arc<Self> {
        let error = StoreError::Unavailable(format!("the {kind} job store has not opened yet"));
        Arc::new(Self { kind, store: OnceLock::new(), error: watch::Sender::new(Some(error)) })
    }

    pub(super) fn set_store(&self, store: Box<dyn Store>) {
        self.store.get_or_init(|| store);
        self.error.send_replace(None);
    }

    pub(super) fn set_error(&self, error: StoreError) {
        self.error.send_replace(Some(error));
    }

    /// Passes a request to the store. Adds no allocation once the store is open.
    fn forward<'a, T: 'a>(
        &'a self,
        request: impl FnOnce(&'a dyn Store) -> StoreFuture<'a, T> + Send + 'a,
    ) -> StoreFuture<'a, T> {
        match self.store.get() {
            Some(store) => request(&**store),
            None => Box::pin(async move { request(self.opened().await?).await }),
        }
    }

    async fn opened(&self) -> Result<&dyn Store, StoreError> {
        let mut errors = self.error.subscribe();
        let settled =
            errors.wait_for(|it| it.as_ref().is_none_or(|it| it.advice() != Advice::Retry));
        drop(tokio::time::timeout(OPEN_WITHIN, settled).await);
        let error = self.error.borrow().clone().unwrap_or(StoreError::Closed);
        self.store.get().map(|store| &**store).ok_or(error)
    }
}

impl Store for DeferredStore {
    fn name(&self) -> &'static str {
        self.kind.as_str()
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        self.forward(|store| store.execute(commands))
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        self.forward(|store| store.query(query))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        self.forward(move |store| store.poll(query, within))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.set_error(StoreError::Closed);
        match self.store.get() {
            Some(store) => store.close(),
            None => Box::pin(async {}),
        }
    }
}
