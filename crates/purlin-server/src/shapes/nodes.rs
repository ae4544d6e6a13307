//! JSON bodies for removing a node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Response to `POST /v1/members/{node}/retire`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RetireReport {
    /// The Raft groups from which the member was removed, each with its new voters.
    pub voters: BTreeMap<String, Vec<String>>,
    /// The groups that this node does not use, each with its leader. Repeat the request there.
    pub remaining: BTreeMap<String, String>,
}

/// Response to `POST /v1/members/{node}/forget`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ForgottenReport {
    /// The members that no longer list the node.
    pub confirmed: Vec<String>,
    /// The members that may still list the node, each with the reason.
    pub unconfirmed: BTreeMap<String, String>,
}
