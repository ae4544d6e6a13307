//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

use crate::state::EntryReport;

/// `GET /v1/ephemeral`: values whose keys begin with the prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EphemeralReport {
    /// The entries of this page, in key order.
    pub entries: Vec<EntryReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// The data of a `change` event of `GET /v1/ephemeral-watch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EphemeralChange {
    /// The key, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value after the change, or `null` if it no longer exists.
    pub now: Option<EntryReport>,
    /// `here`: written on this node. `told`: received from another node. `expired`: the time to
    /// live elapsed. `dropped`: this node no longer replicates the key.
    #[cfg_attr(feature = "openapi", schema(example = "told"))]
    pub cause: String,
    /// With `told`: the node that sent the change.
    pub told_by: Option<String>,
}
