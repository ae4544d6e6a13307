//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// The workflow that a request changed or created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct WorkflowId {
    /// The workflow's job id.
    pub id: u64,
}
