//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// A granted or renewed lock or leadership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReleasedReport {
    /// Whether there was a grant, a queued request or a lease to release.
    pub released: bool,
}

/// A holder or waiter of a lock, or a candidate in an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LocksReport {
    /// The locks, in name order.
    pub locks: Vec<LockReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// `GET /v1/elections`: the elections that have a leader or candidates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ElectionsReport {
    /// The elections, in name order.
    pub elections: Vec<ElectionReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// The leader and the waiting candidates of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
