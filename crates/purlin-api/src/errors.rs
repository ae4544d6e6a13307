//! The body of an error response, and the error statuses that several endpoints share.

use purlin_endpoint::Errors;
use serde::{Deserialize, Serialize};

/// The media type of a problem document (RFC 9457, section 6.1).
pub const PROBLEM_JSON: &str = "application/problem+json";

/// The body of an error response (RFC 9457).
///
/// Clients branch on `code`, `outcome` and `advice`; `title` and `detail` are for people and may
/// be reworded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProblemDocument {
    /// A URI that names the kind of problem: `urn:purlin:problem:` and the `code`.
    #[serde(rename = "type")]
    pub kind: String,
    /// What `code` means, in words; the same for every occurrence.
    pub title: String,
    /// The HTTP status, repeated for readers that see only the body.
    pub status: u16,
    /// What happened this time, with the values and bounds involved.
    pub detail: String,
    /// A stable, machine-readable error code, such as `token_required`.
    pub code: String,
    /// `not_done`: nothing was changed. `unknown`: the request may have taken effect.
    #[cfg_attr(feature = "openapi", schema(example = "not_done"))]
    pub outcome: String,
    /// `retry`, `retry_elsewhere`, `same_request_id_only` or `give_up`.
    #[cfg_attr(feature = "openapi", schema(example = "give_up"))]
    pub advice: String,
    /// With `retry_elsewhere`: the node to retry on, if a better one is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice_node: Option<String>,
    /// The input at fault: a query parameter, header, path segment or body field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The offending value, shortened to 120 characters; never a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The violated constraint: a limit with its unit, or the allowed values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bound: Option<String>,
    /// For a body of many messages: how many were published before the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<u64>,
    /// With `version_mismatch`: the current version. Omitted if there is no value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// With `wrong_kind`: the kind that the name holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind_held: Option<String>,
    /// With `wrong_kind`: the kind that the request is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind_asked: Option<String>,
}

/// Requests for tokens and the audit log.
pub(crate) const ACCESS: Errors = &[
    (404, "This node has no such token"),
    (409, "This node has no data dir, or cannot issue certificates"),
    (500, "Applied in memory, but not confirmed on disk: outcome `unknown`"),
    (503, "This node is draining, or cannot read its tokens or its audit log"),
    (507, "The limit of active tokens is reached"),
];

/// Reads from this node.
pub(crate) const READ: Errors =
    &[(404, "Not found"), (503, "This node is temporarily unable to serve the request")];

/// Reads of a replicated value.
pub(crate) const STATE_READ: Errors =
    &[(404, "Not found"), (409, "The name holds another kind of value")];

/// Writes to the records of reviews.
pub(crate) const REVIEW_WRITE: Errors = &[
    (404, "Check not found"),
    (408, "The body did not arrive"),
    (413, "The body is too large"),
    (500, "Sent to the members, but not on this node's disk: outcome `unknown`"),
    (503, "This node could not load its records"),
];

/// Writes to replicated state.
pub(crate) const WRITE: Errors = &[
    (404, "Not found"),
    (408, "The body did not arrive"),
    (409, "The name holds another kind of value, or the version does not match"),
    (413, "The body is too large"),
    (500, "Applied in memory, but not confirmed on disk: outcome `unknown`"),
    (503, "The node is draining, or its clock cannot issue a timestamp"),
    (507, "The key limit is reached"),
];

/// Reads of keys, locks and elections.
pub(crate) const COORDINATION_READ: Errors = &[
    (404, "Not found"),
    (503, "There is no leader or no majority, or consensus is disabled on this node"),
];

/// Writes to keys, leases, locks and elections.
pub(crate) const COORDINATION_WRITE: Errors = &[
    (408, "The body did not arrive"),
    (409, "The version does not match, or another client is the holder"),
    (413, "The body is too large"),
    (502, "The Raft group failed to process the request"),
    (503, "There is no leader, majority or disk space, or consensus is disabled"),
    (504, "The request timed out and may have taken effect: outcome `unknown`"),
    (507, "A quota of the group is exceeded"),
];

/// Changes to presences.
pub(crate) const PRESENCE_WRITE: Errors = &[
    (408, "The body did not arrive"),
    (413, "The body is too large"),
    (503, "This node is temporarily unable to write"),
    (507, "The presence limit of the node or key is reached"),
];

/// Starts and stops of programs.
pub(crate) const PROGRAM: Errors = &[
    (404, "Program not found"),
    (408, "The body did not arrive"),
    (409, "The name is in use with other settings, or no node runs programs"),
    (413, "The body is too large"),
    (503, "No node can handle the request now"),
    (504, "The chosen node did not respond: outcome `unknown`"),
    (507, "The program limit is reached"),
];

/// Releases and moves of children.
pub(crate) const CHILD: Errors = &[
    (404, "Supervisor or child not found"),
    (409, "The child's state does not allow the operation"),
    (503, "No node can start the child, or its move is unconfirmed"),
];

/// Changes to jobs, queues and workflows.
pub(crate) const JOB_WRITE: Errors = &[
    (404, "Not found"),
    (408, "The body did not arrive"),
    (409, "The state of the job or queue does not allow the operation"),
    (413, "The body is too large"),
    (503, "The job store is unavailable"),
    (504, "The request may have taken effect: outcome `unknown`"),
    (507, "The job store or the workflow's inbox is full"),
];

/// Changes to events, streams and subscriptions.
pub(crate) const EVENT_WRITE: Errors = &[
    (404, "Not found"),
    (408, "The body did not arrive"),
    (409, "The stored events do not allow the append, or the batch is no longer claimed"),
    (413, "The body or an event is too large"),
    (503, "The event store is unavailable"),
    (504, "The request may have taken effect: outcome `unknown`"),
    (507, "The event store is full"),
];

/// Changes to tables and rows.
pub(crate) const TABLE_WRITE: Errors = &[
    (404, "Table or index not found"),
    (408, "The body did not arrive"),
    (409, "The stored rows or the fencing token do not allow the write"),
    (413, "The body or a row is too large"),
    (503, "The tables are unavailable"),
    (504, "The request may have taken effect: outcome `unknown`"),
    (507, "The limit of groups or tables is reached"),
];

/// Changes to pipelines and their dead letters.
pub(crate) const PIPELINE_WRITE: Errors = &[
    (404, "Pipeline, partition or dead letter not found"),
    (409, "The state of the pipeline does not allow the operation, or a replay has failed"),
    (503, "The store or a member is unavailable"),
    (504, "The request may have taken effect: outcome `unknown`"),
];

/// Checks whether a node may stop.
pub(crate) const STOP: Errors =
    &[(409, "`not_safe`: a Raft group needs the node. `raft_off`: Raft is disabled on this node")];

/// Management of Raft groups.
pub(crate) const GROUP: Errors = &[
    (404, "This node is not a member of the group"),
    (408, "The body did not arrive"),
    (409, "The group refuses the operation, or Raft is disabled on this node"),
    (413, "The body is too large"),
    (503, "The leader is unreachable or has no majority"),
    (504, "The outcome is unknown"),
];
