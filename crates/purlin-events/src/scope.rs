//! The handle of one scope, and its access to records.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use purlin_backend::{BATCH_BYTES_MAX, Deferred, StoreKind};
use purlin_core::Outcome;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::{
    Appended, EventError,
    aggregate::Aggregates,
    backend::{Backend, Commit, Freshness, Listing, Record},
    capability::STORE,
    head::Head,
    limits::{VALUE_BYTES_MAX, check_size},
    store::Runtime,
};

/// The size of a record's key, in bytes.
const KEY_BYTES_MAX: usize = 1_024;
/// The most records in one request.
pub(crate) const RECORDS_PER_PAGE: usize = 1_000;

/// Events with one total order. A condition can span any events of a scope, and none outside it.
/// Cheap to clone.
#[derive(Clone)]
pub struct Scope(pub(crate) Arc<Shared>);

pub(crate) struct Shared {
    name: String,
    pub(crate) backend: Deferred<dyn Backend>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) head: Head,
    /// Notified when this node has changed a subscription.
    pub(crate) changed: Notify,
    pub(crate) aggregates: Aggregates,
    /// The structs that this node's projections and process managers read, by the name of their type.
    pub(crate) expected_types: parking_lot::RwLock<BTreeMap<&'static str, BTreeSet<&'static str>>>,
}

/// The size of a scope.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScopeInfo {
    /// The greatest position that can be read.
    pub head: u64,
}

impl Scope {
    pub(crate) fn new(name: &str, kind: StoreKind, runtime: Arc<Runtime>) -> Self {
        Self(Arc::new(Shared {
            name: name.to_owned(),
            backend: Deferred::new(&STORE, kind),
            runtime,
            head: Head::default(),
            changed: Notify::new(),
            aggregates: Aggregates::default(),
            expected_types: Default::default(),
        }))
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the current size.
    ///
    /// # Errors
    /// The back end did not answer.
    pub async fn info(&self) -> Result<ScopeInfo, EventError> {
        self.backend().await?.info(Freshness::Latest).await
    }

    /// Waits briefly for the back end to open.
    #[purlin_macros::compiled_once]
    pub(crate) async fn backend(&self) -> Result<&dyn Backend, EventError> {
        self.0.runtime.check_not_restoring(self.name())?;
        match self.0.backend.get() {
            Some(backend) => Ok(backend),
            None => {
                let backend = self.0.backend.forward(|it| Box::pin(async move { Ok(it) })).await?;
                // A restore may have begun during the wait.
                Ok(self.0.runtime.check_not_restoring(self.name()).map(|()| backend)?)
            }
        }
    }

    pub(crate) fn random(&self) -> u64 {
        self.0.runtime.rng.lock().next_u64()
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.0.runtime.clock.wall().as_millis()
    }

    /// Runs `task` until the node stops.
    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.runtime.tasks.add(task);
    }

    pub(crate) fn count_append(&self, result: &Result<Appended, EventError>) {
        let outcome = match result {
            Ok(appended) => {
                metrics::counter!("purlin_events_stored_total").increment(appended.stored as u64);
                return metrics::counter!("purlin_events_appends_total", "outcome" => "done")
                    .increment(1);
            }
            Err(EventError::Conflict(_)) => "conflict",
            Err(error) if error.outcome() == Outcome::Unknown => "unknown",
            Err(EventError::Store(_)) => "unavailable",
            Err(_) => "invalid",
        };
        metrics::counter!("purlin_events_appends_total", "outcome" => outcome).increment(1);
    }

    pub(crate) async fn record(
        &self,
        key: &str,
        age: Freshness,
    ) -> Result<Option<Record>, EventError> {
        Ok(self.records(&[key.to_owned()], age).await?.pop().flatten())
    }

    /// Reads the record of each of `keys`. Small records are read at one moment.
    pub(crate) async fn records(
        &self,
        keys: &[String],
        age: Freshness,
    ) -> Result<Vec<Option<Record>>, EventError> {
        keys.iter().try_for_each(|key| check_key(key))?;
        let mut records = Vec::with_capacity(keys.len());
        while records.len() < keys.len() {
            let end = keys.len().min(records.len() + RECORDS_PER_PAGE);
            records.extend(self.backend().await?.get(&keys[records.len()..end], age).await?);
        }
        Ok(records)
    }

    /// Lists one page of the records whose keys begin with `prefix` and sort after `after`.
    pub(crate) async fn scan(
        &self,
        (prefix, after): (&str, &str),
        limit: usize,
        age: Freshness,
    ) -> Result<Vec<Record>, EventError> {
        [prefix, after].into_iter().try_for_each(check_key)?;
        let limit = limit.clamp(1, RECORDS_PER_PAGE);
        let listing = Listing { prefix: prefix.to_owned(), after: after.to_owned(), limit };
        self.backend().await?.scan(&listing, age).await
    }

    /// Returns `false` if a check fails.
    pub(crate) async fn commit(&self, commit: &Commit) -> Result<bool, EventError> {
        let mut bytes = 0;
        let reads = commit.checks.iter().map(|(key, _)| (key, 0));
        let writes = commit.writes.iter().map(|(key, it)| (key, it.as_ref().map_or(0, Bytes::len)));
        for (key, size) in reads.chain(writes) {
            check_key(key)?;
            check_size("the size of a value", size, VALUE_BYTES_MAX)?;
            bytes += key.len() + size + 16;
        }
        check_size("the size of a transaction", bytes, BATCH_BYTES_MAX)?;
        self.backend().await?.commit(commit).await
    }

    /// Deletes the records whose keys begin with `prefix`, in several steps.
    pub(crate) async fn clear(&self, prefix: &str) -> Result<(), EventError> {
        loop {
            let records = self.scan((prefix, ""), RECORDS_PER_PAGE, Freshness::Latest).await?;
            if records.is_empty() {
                return Ok(());
            }
            let writes = records.into_iter().map(|record| (record.key, None)).collect();
            self.commit(&Commit { checks: Vec::new(), writes }).await?;
        }
    }
}

fn check_key(key: &str) -> Result<(), EventError> {
    check_size("the size of a key", key.len(), KEY_BYTES_MAX)
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "scope {}", self.name())
    }
}
