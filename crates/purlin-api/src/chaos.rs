//! Fault experiments.

use std::time::Duration;

use purlin_endpoint::{Access, Audit, GrantRule, Role, Traffic, content::Untyped, endpoints};

use crate::errors;

endpoints! {
    /// Lists the members with their active chaos faults.
    ///
    /// A member's `agent` is null unless it replied and both it and this node set `chaos.allow`.
    GetStatus = GET "/v1/chaos" {
        id: "chaos_status" in "cluster",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Untyped = "The members and their agents",
        errors: [errors::READ],
    }

    /// Heals all chaos faults and ends the running experiment. Safe to repeat.
    Heal = POST "/v1/chaos/heal" {
        id: "chaos_heal" in "cluster",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        response: 200 Untyped = "As `GET /v1/chaos`",
        errors: [&[(409, "`chaos_not_allowed`")]],
    }

    /// Relays a request of `purlin chaos run` to all members that allow experiments.
    ///
    /// The body is internal to that command, and may change between releases.
    Relay = POST "/v1/chaos/relay" {
        id: "chaos_relay" in "cluster",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        // An experiment calls this endpoint four times a second to renew its faults.
        audit: Audit::OncePer(Duration::from_secs(10)),
        body: Untyped,
        response: 200 Untyped = "As `GET /v1/chaos`",
        errors: [&[
            (409, "`chaos_not_allowed`"),
            (413, "The body exceeds 1 MiB"),
            (422, "The request is invalid"),
        ]],
    }
}
