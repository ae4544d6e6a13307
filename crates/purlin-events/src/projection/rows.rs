//! Read models in Purlin's storage: JSON values under text keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{Projection, Sink, control};
use crate::{
    Batch, EventError, HandlerError, Scope,
    backend::{Commit, Freshness},
};

/// The changes of one batch to a read model in Purlin's storage.
///
/// # Limits
/// A key has at most 900 bytes, a value 1 MiB, and a batch 3 MiB. If two lanes use the same key, the
/// later batch runs again.
#[derive(Debug)]
pub struct Tx {
    scope: Scope,
    prefix: String,
    /// The version and the value of each key that was read.
    read: BTreeMap<String, (u64, Option<Bytes>)>,
    written: BTreeMap<String, Option<Bytes>>,
}

fn decode<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T, EventError> {
    let undecodable =
        |why| EventError::Undecodable(format!("cannot decode the key {key:?}: {why}"));
    crate::typed::read(value).map_err(undecodable)
}

impl Tx {
    fn new(scope: &Scope, prefix: String) -> Self {
        Self { scope: scope.clone(), prefix, read: BTreeMap::new(), written: BTreeMap::new() }
    }

    /// Returns the value of `key`, including the changes of this transaction.
    ///
    /// # Errors
    /// The value is not a `T`, or the back end did not answer.
    pub async fn get<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, EventError> {
        self.bytes(key).await?.map(|value| decode(key, &value)).transpose()
    }

    /// Sets the value of `key`.
    ///
    /// # Errors
    /// The value cannot be written as JSON.
    pub fn put(&mut self, key: &str, value: &impl Serialize) -> Result<(), EventError> {
        let invalid = |why| EventError::Invalid(format!("cannot write {key:?} as JSON: {why}"));
        let value = serde_json::to_vec(value).map_err(invalid)?;
        self.written.insert(format!("{}{key}", self.prefix), Some(value.into()));
        Ok(())
    }

    /// Deletes `key`.
    pub fn delete(&mut self, key: &str) {
        self.written.insert(format!("{}{key}", self.prefix), None);
    }

    async fn bytes(&mut self, key: &str) -> Result<Option<Bytes>, EventError> {
        let key = format!("{}{key}", self.prefix);
        if let Some(value) = self.written.get(&key).or_else(|| Some(&self.read.get(&key)?.1)) {
            return Ok(value.clone());
        }
        let record = Box::pin(self.scope.record(&key, Freshness::Monotonic)).await?;
        let read = record.map_or((0, None), |record| (record.version, Some(record.value)));
        Ok(self.read.entry(key).or_insert(read).1.clone())
    }

    fn into_commit(self) -> Commit {
        let checks = self.read.into_iter().map(|(key, (version, _))| (key, version)).collect();
        Commit { checks, writes: self.written.into_iter().collect() }
    }
}

pub(super) struct RowSink<P> {
    pub(super) scope: Scope,
    pub(super) projection: P,
}

impl<P: Projection<Tx = Tx>> Sink for RowSink<P> {
    async fn prepare(&self, generation: u64, _: bool) -> Result<Commit, HandlerError> {
        let mut tx = Tx::new(&self.scope, control::rows(P::NAME, generation));
        self.projection.setup(&mut tx).await?;
        // The rows are empty if this creates the subscription, and otherwise nothing is written.
        Ok(Commit { checks: Vec::new(), ..tx.into_commit() })
    }

    async fn handle(&self, generation: u64, batch: &Batch) -> Result<(), HandlerError> {
        loop {
            let mut tx = Tx::new(&self.scope, control::rows(P::NAME, generation));
            for event in batch.events().iter().filter(|event| !event.is_forgotten()) {
                self.projection.apply(&mut tx, event).await?;
            }
            if purlin_core::sabotage::is_active("checkpoint-before-write") {
                batch.commit(&Commit::default()).await?;
                return Ok(self.scope.commit(&tx.into_commit()).await.map(drop)?);
            }
            if batch.commit(&tx.into_commit()).await? {
                return Ok(());
            }
        }
    }

    async fn swap(&self, _: u64) -> Result<(), HandlerError> {
        // Readers follow the control record.
        Ok(())
    }
}

/// Reads the live read model of a projection in Purlin's storage. It may lack the newest events.
#[derive(Debug, Clone)]
pub struct ReadModel {
    scope: Scope,
    name: &'static str,
}

impl Scope {
    /// Returns the reader of the read model of `P`. This node need not run `P`.
    #[must_use]
    pub fn read_model<P: Projection<Tx = Tx>>(&self) -> ReadModel {
        ReadModel { scope: self.clone(), name: P::NAME }
    }
}

impl ReadModel {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// [`EventError::NotFound`] if no node has run the projection yet, or the value is not a `T`.
    pub async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, EventError> {
        let first = Box::pin(self.page(key, None, 1)).await?.pop().filter(|(it, _)| it == key);
        first.map(|(_, value)| decode(key, &value)).transpose()
    }

    /// Lists up to `limit` keys that begin with `prefix` and sort after `after`, with their values. A page
    /// also ends at 1,000 keys or 1 MiB, so continue until one is empty.
    ///
    /// # Errors
    /// As [`ReadModel::get`].
    pub async fn list<T: DeserializeOwned>(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, T)>, EventError> {
        let rows = Box::pin(self.page(prefix, after, limit)).await?.into_iter();
        rows.map(|(key, value)| Ok((key.clone(), decode(&key, &value)?))).collect()
    }

    async fn page(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, Bytes)>, EventError> {
        let (scope, name) = (&self.scope, self.name);
        let mut live = scope.control(name, Freshness::Latest).await?.0.live;
        loop {
            let missing = || EventError::NotFound(format!("the read model of {name}"));
            let rows = control::rows(name, live.ok_or_else(missing)?.number);
            let after = after.map(|after| format!("{rows}{after}")).unwrap_or_default();
            let page = scope
                .scan((&format!("{rows}{prefix}"), &after), limit, Freshness::Monotonic)
                .await?;
            // After a swap, the rows of the old generation are deleted.
            let now = scope.control(name, Freshness::Monotonic).await?.0.live;
            if std::mem::replace(&mut live, now) == now {
                return Ok(page
                    .into_iter()
                    .map(|it| (it.key[rows.len()..].to_owned(), it.value))
                    .collect());
            }
        }
    }
}
