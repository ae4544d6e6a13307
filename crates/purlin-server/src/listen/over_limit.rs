//! Decides which requests are served above the connection limit.
//!
//! Idle clients must not make the node appear down, or prevent an operator from seeing the problem,
//! changing the limit or revoking the token that fills the node.
//!
//! | declared traffic | served |
//! |---|---|
//! | `Probe`, `Scrape`, `Emergency` | to every caller that the endpoint allows |
//! | `Critical` | to an administrator who sends `purlin-priority: operator`, as the commands do |
//! | any other | never |
//!
//! The header is needed because applications may share the admin token. Their lease renewals and
//! reads of the member list should get 503 and go to another node.

use axum::http::HeaderMap;
use purlin_access::Role;
use purlin_endpoint::Traffic;
use purlin_route::{Problem, caller::Credential as _};

use crate::{access::Identity, edge};

/// The extension of a request that arrived above the connection limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OverLimit {
    pub(super) connections_max: usize,
}

impl OverLimit {
    /// Admits or refuses a request before its token is checked. Returns `Some` if the decision
    /// depends on [`Self::check_caller`].
    pub(crate) fn check_request(
        self,
        traffic: Traffic,
        headers: &HeaderMap,
    ) -> Result<Option<Self>, Problem> {
        let has_priority = headers.get("purlin-priority").is_some_and(|it| it == "operator");
        match traffic {
            Traffic::Probe | Traffic::Scrape | Traffic::Emergency => Ok(None),
            Traffic::Critical if has_priority => Ok(Some(self)),
            _ => Err(edge::too_many_connections(self.connections_max)),
        }
    }

    /// Refuses a caller without a token of the role `administer`.
    pub(crate) fn check_caller(self, identity: &Identity) -> Result<(), Problem> {
        if !matches!(identity, Identity::Anonymous)
            && identity.permissions().role >= Role::Administer
        {
            return Ok(());
        }
        Err(edge::too_many_connections(self.connections_max))
    }
}
