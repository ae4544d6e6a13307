//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// An answer to a check that cannot be measured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AnswerRequest {
    /// Whether the answer is yes, which passes the check.
    pub yes: bool,
    /// The name of the author, 1 to 100 bytes. The name of an issued token or OIDC subject is put before it.
    pub author: String,
    /// The reason or evidence, at most 1,000 bytes.
    #[serde(default)]
    pub note: String,
    /// Days until the answer expires, 1 to 730; default 180.
    pub days: Option<u32>,
}

/// The result of a drill that has just ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DrillRequest {
    /// Whether the drill succeeded.
    pub passed: bool,
    /// A description, which is shortened to one line.
    #[serde(default)]
    pub what: String,
}
