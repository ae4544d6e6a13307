//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// `GET /v1/health/live` and `/v1/health/ready`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HealthReport {
    /// `live`, or `ready`.
    pub status: String,
}
