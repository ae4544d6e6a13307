//! A store whose requests wait until the configured store has opened.

use std::{sync::OnceLock, time::Duration};

use futures_util::future::BoxFuture;
use purlin_core::{Advice, watch};
use tokio::time::sleep;

use crate::{StoreError, StoreKind, StoreSpec};

/// How long one request waits. It is below the timeout of a caller, who then receives the cause.
const OPEN_WITHIN: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delay after an error that an operator must correct.
const UNUSABLE_RETRY_DELAY: Duration = Duration::from_secs(30);

type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// A store of type `S` that opens later.
#[derive(Debug)]
pub struct Deferred<S: ?Sized> {
    /// The kind of the store that will open.
    pub kind: StoreKind,
    store: OnceLock<Box<S>>,
    /// Why the store has not opened. `None` once it has.
    error: watch::Sender<Option<StoreError>>,
}

impl<S: ?Sized + Send + Sync> Deferred<S> {
    /// Creates a store that has not opened.
    #[must_use]
    pub fn new(spec: &StoreSpec, kind: StoreKind) -> Self {
        let error =
            StoreError::Unavailable(format!("the {kind} {} store has not opened yet", spec.item));
        Self { kind, store: OnceLock::new(), error: watch::Sender::new(Some(error)) }
    }

    /// Passes the waiting and all later requests to `store`.
    pub fn set_store(&self, store: Box<S>) {
        self.store.get_or_init(|| store);
        self.error.send_replace(None);
    }

    /// Sets the error of the requests that find no open store.
    pub fn set_error(&self, error: StoreError) {
        self.error.send_replace(Some(error));
    }

    /// Returns the store if it has opened.
    pub fn get(&self) -> Option<&S> {
        self.store.get().map(|store| &**store)
    }

    /// Passes a request to the store. Adds no allocation once the store is open.
    pub fn forward<'a, T: 'a>(
        &'a self,
        request: impl FnOnce(&'a S) -> StoreFuture<'a, T> + Send + 'a,
    ) -> StoreFuture<'a, T> {
        match self.store.get() {
            Some(store) => request(&**store),
            None => Box::pin(async move { request(self.opened().await?).await }),
        }
    }

    async fn opened(&self) -> Result<&S, StoreError> {
        let mut errors = self.error.subscribe();
        let settled =
            errors.wait_for(|it| it.as_ref().is_none_or(|it| it.advice() != Advice::Retry));
        drop(tokio::time::timeout(OPEN_WITHIN, settled).await);
        let error = self.error.borrow().clone().unwrap_or(StoreError::Closed);
        self.get().ok_or(error)
    }
}

/// Logs `error` unless it repeats the previous one, and waits until the next attempt is due.
pub async fn wait_after(what: &str, error: StoreError, previous: &mut Option<StoreError>) {
    if previous.as_ref() != Some(&error) {
        tracing::warn!(%error, "cannot open the {what}; retrying");
    }
    let is_unusable = matches!(previous.insert(error), StoreError::Unusable(_));
    sleep(if is_unusable { UNUSABLE_RETRY_DELAY } else { RETRY_DELAY }).await;
}
