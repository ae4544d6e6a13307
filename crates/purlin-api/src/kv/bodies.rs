//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// The result of writing a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KvWritten {
    /// The key's new version. It is 1 for the write that creates the key.
    pub version: u64,
    /// The store's revision now: grows by one with every write of any key.
    pub revision: u64,
}

/// The result of removing a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KvDeleted {
    /// Whether the key existed.
    pub removed: bool,
    /// The store's revision now.
    pub revision: u64,
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KvEntry {
    /// The key.
    pub key: String,
    /// The value, if it is text.
    pub value: Option<String>,
    /// The value in base64, if it is not UTF-8.
    pub value_base64: Option<String>,
    /// The key's version.
    pub version: u64,
    /// The revision at which the key was last created.
    pub created: u64,
    /// The revision of the key's last write.
    pub modified: u64,
    /// The lease that the key is attached to. The key is removed when the lease ends.
    pub lease: Option<String>,
    /// A lower bound on the time until the key expires.
    pub expires_in_ms: Option<u64>,
}

/// `GET /v1/kv`: a page of keys in order, from one consistent snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KvPage {
    /// The keys.
    pub entries: Vec<KvEntry>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
    /// The snapshot's revision. A watch from this revision misses no change.
    pub revision: u64,
}

/// Body of `POST /v1/kv-txn`: atomically runs `then` if all conditions hold, otherwise `else`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TxnRequest {
    /// The conditions, at most 128. An empty list always holds.
    #[serde(default, rename = "if")]
    pub conditions: Vec<TxnCondition>,
    /// The operations to run if all conditions hold: at most 128, with no key written twice.
    #[serde(default)]
    pub then: Vec<TxnOperation>,
    /// The operations to run if a condition fails: at most 128, with no key written twice.
    #[serde(default, rename = "else")]
    pub otherwise: Vec<TxnOperation>,
}

/// A condition of a transaction: `key` and one of `version`, `modified`, `value`, `value_base64`
/// and `exists`; or `lock` (or `election`) and `token`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TxnCondition {
    /// The key to compare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The comparison operator: `=` (default), `!=`, `<` or `>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is: Option<String>,
    /// The version to compare with. An absent key has version 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The revision to compare with that of the key's last write, which is 0 for an absent key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modified: Option<u64>,
    /// The value to compare with, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value to compare with, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// `true` if the key must exist, `false` if it must be absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// The lock whose holder must have `token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// The election whose leader must have `token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub election: Option<String>,
    /// The fencing token of the grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// An operation in a transaction. Set exactly one field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TxnOperation {
    /// Write a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub put: Option<TxnPut>,
    /// Read this key, as it was before the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub get: Option<String>,
    /// Remove this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delete: Option<String>,
}

/// A write of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TxnPut {
    /// The key to write.
    pub key: String,
    /// The value, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The key's time to live, in milliseconds from the write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The lease to attach the key to. The key is removed when the lease ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

/// A granted or renewed lease, to which keys can be attached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseReport {
    /// The lease id, used to renew or revoke the lease and to attach keys.
    pub lease: String,
    /// The time until the lease expires unless renewed. To be safe, count from before the request
    /// was sent.
    pub expires_in_ms: u64,
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TxnReport {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The results of the operations in the branch that ran, in order.
    pub results: Vec<TxnResult>,
    /// The store's revision now.
    pub revision: u64,
}

/// The result of one operation. Exactly one field is not `null`, except that all are `null` for a
/// read of an absent key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TxnResult {
    /// The entry that was read.
    pub entry: Option<KvEntry>,
    /// The version of the key that was written.
    pub version: Option<u64>,
    /// Whether the key to remove existed.
    pub removed: Option<bool>,
}

/// One change of `GET /v1/kv-watch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KvChange {
    /// The revision of the change. All changes of one transaction share a revision.
    pub revision: u64,
    /// The key that changed.
    pub key: String,
    /// The key's new version, or `null` if it was removed or expired.
    pub version: Option<u64>,
    /// The value, if it is text.
    pub value: Option<String>,
    /// The value in base64, if it is not UTF-8.
    pub value_base64: Option<String>,
}
