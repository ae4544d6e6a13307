//! JSON bodies for keys, locks and elections.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The result of writing a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvWritten {
    /// The key's new version. It is 1 for the write that creates the key.
    pub version: u64,
    /// The store's revision now: grows by one with every write of any key.
    pub revision: u64,
}

/// The result of removing a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvDeleted {
    /// Whether the key existed.
    pub removed: bool,
    /// The store's revision now.
    pub revision: u64,
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvPage {
    /// The keys.
    pub entries: Vec<KvEntry>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
    /// The snapshot's revision. A watch from this revision misses no change.
    pub revision: u64,
}

/// Body of `POST /v1/kv-txn`: atomically runs `then` if all conditions hold, otherwise `else`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseReport {
    /// The lease id, used to renew or revoke the lease and to attach keys.
    pub lease: String,
    /// The time until the lease expires unless renewed. To be safe, count from before the request
    /// was sent.
    pub expires_in_ms: u64,
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TxnResult {
    /// The entry that was read.
    pub entry: Option<KvEntry>,
    /// The version of the key that was written.
    pub version: Option<u64>,
    /// Whether the key to remove existed.
    pub removed: Option<bool>,
}

/// One change of `GET /v1/kv-watch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

/// A granted or renewed lock or leadership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GrantReport {
    /// The fencing token. It is always greater than that of every earlier grant.
    pub token: u64,
    /// The lease id, used to renew and release the grant.
    pub lease: String,
    /// The time until the lease expires unless renewed. To be safe, count from before the request
    /// was sent, and renew immediately if the request had to wait.
    pub expires_in_ms: u64,
}

/// The result of releasing a lock, a leadership or a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleasedReport {
    /// Whether there was a grant, a queued request or a lease to release.
    pub released: bool,
}

/// A holder or waiter of a lock, or a candidate in an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClaimReport {
    /// The `owner` name that the client supplied.
    pub owner: String,
    /// The fencing token of the grant, or `null` while the client waits.
    pub token: Option<u64>,
    /// `exclusive` or `shared`.
    pub mode: String,
    /// The lease id.
    pub lease: String,
    /// The time until the lease expires unless renewed, according to the answering node.
    pub expires_in_ms: u64,
}

/// `GET /v1/locks/{name}`: the holders and waiters of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LockReport {
    /// The lock's name.
    pub name: String,
    /// The current holders.
    pub holders: Vec<ClaimReport>,
    /// Up to 100 waiters, in queue order.
    pub queue: Vec<ClaimReport>,
    /// The total number of waiters.
    pub waiting: u64,
}

/// `GET /v1/locks`: locks that are held or waited for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LocksReport {
    /// The locks, in name order.
    pub locks: Vec<LockReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// `GET /v1/elections`: the elections that have a leader or candidates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ElectionsReport {
    /// The elections, in name order.
    pub elections: Vec<ElectionReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// The leader and the waiting candidates of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ElectionReport {
    /// The election's name.
    pub name: String,
    /// The current leader.
    pub leader: LeaderReport,
    /// Up to 100 waiting candidates, in queue order.
    pub candidates: Vec<ClaimReport>,
    /// The total number of waiting candidates.
    pub standing: u64,
}

/// The leader of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderReport {
    /// The leader's fencing token, or `null` if there is no leader.
    pub token: Option<u64>,
    /// The `owner` name that the leader supplied.
    pub owner: Option<String>,
    /// The value that the leader published, if it is text.
    pub value: Option<String>,
    /// The leader's value in base64, if it is not UTF-8.
    pub value_base64: Option<String>,
}
