//! The Erlang or Elixir cluster that a node has joined.

use purlin_endpoint::{Access, Audit, GrantRule, Traffic, content::Json, endpoints};
use serde::{Deserialize, Serialize};

endpoints! {
    /// Lists the BEAM nodes that this node is connected to, or dials.
    ListNodes = GET "/v1/beam/nodes" {
        id: "beam_nodes" in "beam",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        response: 200 Json<BeamNodeList>,
        errors: [],
    }
}

/// The BEAM nodes of one Purlin node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct BeamNodeList {
    /// This node's name in the Erlang cluster. It is null if `beam.name` is not set.
    pub name: Option<String>,
    /// Whether this node carries the topics and groups for its cluster.
    pub relay: bool,
    /// The BEAM nodes, in order of name.
    pub nodes: Vec<BeamNodeReport>,
}

/// One BEAM node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct BeamNodeReport {
    /// Its name, such as `app@10.0.0.5`.
    pub name: String,
    /// Whether there is a connection.
    pub connected: bool,
    /// Its release of OTP, such as `28`.
    pub release: Option<String>,
    /// Why the last attempt to connect has failed.
    pub error: Option<String>,
}
