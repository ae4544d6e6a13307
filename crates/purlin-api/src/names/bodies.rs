//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `GET /v1/registry`: a page of registered process names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegistryReport {
    /// The answering node.
    pub node: String,
    /// The requested scope, or `null` with `local=true`.
    pub scope: Option<String>,
    /// Entries whose name starts with the prefix, by name.
    pub entries: Vec<RegistryEntry>,
    /// Whether more results exist than are listed.
    pub truncated: bool,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// `GET /v1/registry-scopes`: the scopes that hold names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScopesReport {
    /// Scopes whose name starts with the prefix, by name.
    pub scopes: Vec<String>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// One registered name, or one process under a shared key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegistryEntry {
    /// The name, or the key that several processes share.
    pub name: String,
    /// Whether this is a unique name rather than a shared key.
    pub unique: bool,
    /// The process: `node@incarnation#number`.
    pub pid: String,
    /// The node that runs the process.
    pub node: String,
    /// The process's server type.
    pub kind: String,
    /// The registration's current metadata.
    pub metadata: BTreeMap<String, String>,
    /// The hybrid timestamp of the registration. `null` for local names.
    pub since: Option<String>,
    /// The hybrid timestamp of the last change. `null` for local names.
    pub version: Option<String>,
}

/// `GET /v1/groups`: groups of processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupsReport {
    /// The requested scope.
    pub scope: String,
    /// Groups whose name starts with the prefix, by name.
    pub groups: Vec<GroupReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A process group and its size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupReport {
    /// The group's name.
    pub name: String,
    /// The total number of members.
    pub members: u64,
}

/// `GET /v1/groups/{group}`: the members of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupMembersReport {
    /// The group.
    pub name: String,
    /// The total number of members.
    pub count: u64,
    /// The members on this page, ordered by node.
    pub members: Vec<GroupMember>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupMember {
    /// The process: `node@incarnation#number`.
    pub pid: String,
    /// The node that runs the process.
    pub node: String,
    /// The process's server type.
    pub kind: String,
    /// The member's current metadata.
    pub metadata: BTreeMap<String, String>,
    /// The hybrid timestamp at which the process joined.
    pub since: String,
}

/// The data of a `change` event for a name or group: the old entry, the new entry and the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NameChange {
    /// The event's sequence number on the answering node.
    pub revision: u64,
    /// When this node observed the event, in Unix milliseconds by its own clock.
    pub at_ms: u64,
    /// The name or group.
    pub name: String,
    /// Why: `registered`, `updated`, `unregistered`, `normal`, `crashed`, `conflict`, `node_down`,
    /// `node_back`, `node_left`, `node_drained`, `node_restarted`, `node_forgotten` or
    /// `unexplained`.
    pub why: String,
    /// With `crashed`: the error message.
    pub error: Option<String>,
    /// The entry before the change, if any.
    pub before: Option<RegistryEntry>,
    /// The entry after the change, if any.
    pub now: Option<RegistryEntry>,
}
