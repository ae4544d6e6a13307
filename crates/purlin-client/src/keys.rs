//! The strongly consistent key-value store: keys, transactions and watches.
//!
//! Reads are linearizable. Every method needs a Raft majority, and fails with the code `no_leader`
//! or `no_quorum` without one.

use std::time::Duration;

use bytes::Bytes;
use purlin_api::kv;
use purlin_endpoint::content::Unchecked;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    Client, Error, Request,
    locks::Lock,
    payload,
    request::millis,
    stream::{ResumeScope, Watch},
};

/// The keys of a cluster.
#[derive(Debug, Clone)]
pub struct Keys(Client);

impl Client {
    /// Returns the strongly consistent keys.
    #[must_use]
    pub fn keys(&self) -> Keys {
        Keys(self.clone())
    }
}

impl Keys {
    /// Reads a key. Returns `None` if it is absent.
    pub async fn get(&self, key: &str) -> Result<Option<Versioned>, Error> {
        let Some(found) = self.0.find(Request::to(kv::Get::new(key), ())).await? else {
            return Ok(None);
        };
        let version = found.number("purlin-version")?;
        let revision = found.number("purlin-revision")?;
        Ok(Some(Versioned { value: found.body, version, revision }))
    }

    /// Writes a value of at most 1 MiB.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.put_with(key, value, &PutOptions::default()).await
    }

    /// Writes a value with a condition or an expiry. A failed condition has the code
    /// `version_mismatch`.
    pub async fn put_with(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<Written, Error> {
        let put = kv::Put::new(key).if_version(options.if_version).ttl_ms(options.ttl.map(millis));
        let put = put.lease(options.lease.map(|lease| lease.to_string()));
        self.0.json(Request::to(put, value)).await
    }

    /// Removes a key. Returns whether it existed.
    pub async fn delete(&self, key: &str) -> Result<bool, Error> {
        self.0.remove(Request::to(kv::Remove::new(key), ())).await
    }

    /// Reads one page of the keys that start with `prefix`. Pass a page's `next` as `after`.
    pub async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Page, Error> {
        self.0.json(Request::to(kv::List::new().prefix(prefix).after(after), ())).await
    }

    /// Runs a transaction atomically. Failed conditions are not an error: check `succeeded`.
    pub async fn transact(&self, txn: &Txn) -> Result<TxnResult, Error> {
        let body = json!({ "if": txn.conditions, "then": txn.then, "else": txn.otherwise });
        self.0.json(Request::to(kv::Transact::new(), Unchecked(body))).await
    }

    /// Streams the changes to the keys that start with `prefix`, after the revision `after` or from
    /// now. It resumes on any node. Changes of a partly received transaction then arrive twice.
    pub async fn watch(&self, prefix: &str, after: Option<u64>) -> Result<Watch<Change>, Error> {
        let request = Request::to(kv::Watch::new().prefix(prefix).from(after), ());
        self.0.watch(request, ResumeScope::AnyNode).await
    }
}

/// The condition and expiry of a write.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct PutOptions {
    if_version: Option<u64>,
    ttl: Option<Duration>,
    lease: Option<u64>,
}

impl PutOptions {
    /// Writes only if the key has this version. An absent key has version 0.
    pub fn if_version(self, version: u64) -> Self {
        Self { if_version: Some(version), ..self }
    }

    /// Removes the key after `ttl`: from 100 ms to 30 days.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Removes the key when the lease of `lock` ends.
    pub fn while_holding(self, lock: &Lock) -> Self {
        Self { lease: Some(lock.lease()), ..self }
    }
}

/// A value with its version.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versioned {
    /// The value.
    pub value: Bytes,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The store's revision at the read. A watch after this revision misses no change.
    pub revision: u64,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Written {
    /// The key's new version.
    pub version: u64,
    /// The store's new revision.
    pub revision: u64,
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    #[serde(flatten, deserialize_with = "payload::required")]
    pub value: Bytes,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The revision of the key's last write.
    pub modified: u64,
}

/// Keys in order, from one consistent snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Page {
    /// At most 1,000 keys.
    pub entries: Vec<Entry>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
    /// The snapshot's revision. A watch after this revision misses no change.
    pub revision: u64,
}

/// A write, removal or expiry of a key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// The revision of the change. All changes of one transaction share it.
    pub revision: u64,
    /// The key.
    pub key: String,
    /// The new value, or `None` if the key was removed.
    #[serde(flatten, deserialize_with = "payload::optional")]
    pub value: Option<Bytes>,
    /// The new version, or `None` if the key was removed.
    pub version: Option<u64>,
}

/// Conditions, the operations that run if all of them hold, and the reads that run otherwise.
///
/// ```
/// # use purlin_client::keys::Txn;
/// let txn = Txn::default().if_version("stock", 4).put("stock", "9").delete("order/7");
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Txn {
    conditions: Vec<Value>,
    then: Vec<Value>,
    otherwise: Vec<Value>,
}

impl Txn {
    /// Requires that `key` has this version. An absent key has version 0.
    pub fn if_version(self, key: &str, version: u64) -> Self {
        self.condition(json!({ "key": key, "version": version }))
    }

    /// Requires that `key` has this value.
    pub fn if_value(self, key: &str, value: impl AsRef<[u8]>) -> Self {
        self.condition(json!({ "key": key, "value_base64": payload::encode(value.as_ref()) }))
    }

    /// Requires that the cluster still grants `lock`, so that a former holder cannot write.
    pub fn if_holding(self, lock: &Lock) -> Self {
        self.condition(lock.condition())
    }

    /// Writes a key.
    pub fn put(self, key: &str, value: impl AsRef<[u8]>) -> Self {
        let value = payload::encode(value.as_ref());
        self.operation(json!({ "put": { "key": key, "value_base64": value } }))
    }

    /// Removes a key.
    pub fn delete(self, key: &str) -> Self {
        self.operation(json!({ "delete": key }))
    }

    /// Reads a key, as it was before the transaction.
    pub fn get(self, key: &str) -> Self {
        self.operation(json!({ "get": key }))
    }

    /// Reads a key if a condition fails.
    pub fn else_get(mut self, key: &str) -> Self {
        self.otherwise.push(json!({ "get": key }));
        self
    }

    fn condition(mut self, condition: Value) -> Self {
        self.conditions.push(condition);
        self
    }

    fn operation(mut self, operation: Value) -> Self {
        self.then.push(operation);
        self
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
#[must_use = "the conditions may have failed: check `succeeded`"]
pub struct TxnResult {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The result of each operation that ran, in order.
    pub results: Vec<OperationResult>,
    /// The store's revision afterwards.
    pub revision: u64,
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct OperationResult {
    /// After a read: the entry, if the key exists.
    pub entry: Option<Entry>,
    /// After a write: the key's new version.
    pub version: Option<u64>,
    /// After a removal: whether the key existed.
    pub removed: Option<bool>,
}
