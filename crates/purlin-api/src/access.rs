//! Tokens and the audit log.

mod bodies;

use purlin_endpoint::{Access, Audit, GrantRule, Role, Traffic, content::Json, endpoints};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Lists the issued tokens, including ended ones, without their secrets.
    ListTokens = GET "/v1/tokens" {
        id: "tokens_list" in "access",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        response: 200 Json<TokensReport>,
        errors: [errors::ACCESS],
    }

    /// Creates a token that every node accepts, or a join token that this node accepts once.
    ///
    /// The token is on this node's disk before the response. It needs no majority.
    CreateToken = POST "/v1/tokens" {
        id: "tokens_create" in "access",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        body: Json<TokenRequest>,
        response: 200 Json<TokenCreated>,
        errors: [errors::ACCESS],
    }

    /// Revokes a token and ends its open streams, on every node. Safe to repeat.
    RevokeToken = DELETE "/v1/tokens/{id}" {
        id: "tokens_revoke" in "access",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        path: {
            /// The token's id
            id: Segment,
        },
        response: 200 Json<TokenRevoked>,
        errors: [errors::ACCESS],
    }

    /// Reads this node's audit log, from its newest page to its oldest.
    ReadAuditLog = GET "/v1/audit" {
        id: "audit_list" in "access",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        query: {
            /// Cursor: the `next` value of the previous page
            after: String,
        },
        response: 200 Json<AuditLogPage>,
        errors: [errors::ACCESS],
    }
}
