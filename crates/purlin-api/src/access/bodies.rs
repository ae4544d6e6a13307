//! The JSON bodies of these endpoints.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Body of `POST /v1/tokens`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TokenRequest {
    /// A label of 1 to 64 letters, digits, `-`, `_`, `.` and `@`. For `join`, the new node's name.
    pub name: String,
    /// `read`, `operate` or `administer`, or `join` for a token that admits one node.
    pub role: String,
    /// Up to 64 of `SERVICE` or `SERVICE:PREFIX`. Without grants, the role covers the whole API.
    #[serde(default)]
    pub grants: Vec<String>,
    /// The lifetime. Default: no expiry, or one hour for `join`, which allows at most 7 days.
    pub expires_in_ms: Option<u64>,
    /// The requests per second that each node admits. Default: no limit.
    pub rate_max: Option<u32>,
    /// The size limit of a request body, at most 16 MiB. Default: the limit of each route.
    pub body_bytes_max: Option<u32>,
}

/// An issued token, without its secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokenReport {
    /// The public part of the token: 16 hexadecimal digits.
    pub id: String,
    /// The label, or the name of the node that a join token admits.
    pub name: String,
    /// `active`, `expired`, `revoked`, `used`, or `unreadable` if a later release created it.
    pub state: String,
    /// `read`, `operate`, `administer` or `join`.
    pub role: String,
    /// The grants. Empty if the role covers the whole API.
    pub grants: Vec<String>,
    /// When the token was created.
    pub created_at_ms: u64,
    /// The caller that created the token.
    pub created_by: String,
    /// When the token expires.
    pub expires_at_ms: Option<u64>,
    /// The requests per second that each node admits.
    pub rate_max: Option<u32>,
    /// The size limit of a request body.
    pub body_bytes_max: Option<u32>,
    /// The only node that accepts a join token.
    pub issuer: Option<String>,
}

/// Response to `GET /v1/tokens`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokensReport {
    /// All tokens that this node knows, the oldest first.
    pub tokens: Vec<TokenReport>,
}

/// Response to `POST /v1/tokens`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokenCreated {
    /// The text to send as the bearer token. No later response contains it.
    pub secret: String,
    /// The new token.
    pub token: TokenReport,
    /// The members that may refuse the token until they reconnect or are upgraded.
    pub unconfirmed: Vec<String>,
}

impl fmt::Debug for TokenCreated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenCreated").field("token", &self.token).finish_non_exhaustive()
    }
}

/// Response to `DELETE /v1/tokens/{id}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokenRevoked {
    /// The revoked token.
    pub token: TokenReport,
    /// The members, including stopped ones, that may accept the token until they reconnect or
    /// `http.tokens_isolated_max` has passed.
    pub unconfirmed: Vec<String>,
}

/// Response to `GET /v1/audit`: one file of a node's audit log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct AuditLogPage {
    /// The node that wrote the log.
    pub node: String,
    /// The lines as stored, the oldest first. Each is a JSON object, unless it is damaged.
    pub lines: Vec<String>,
    /// The cursor of the next older page, if there is one.
    pub next: Option<String>,
}
