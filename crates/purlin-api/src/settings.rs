//! The settings that can change while a node runs.

mod bodies;
#[cfg(feature = "node")]
mod conversions;

use purlin_endpoint::{Access, Audit, GrantRule, Role, Traffic, content::Json, endpoints};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Lists the settings that can change while this node runs. `/v1/config` lists all keys.
    List = GET "/v1/settings" {
        id: "settings_list" in "settings",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Never,
        response: 200 Json<SettingsReport>,
        errors: [errors::READ],
    }

    /// Lists the latest changes of this node's settings, oldest first.
    GetHistory = GET "/v1/settings/history" {
        id: "settings_history" in "settings",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Never,
        response: 200 Json<SettingsHistory>,
        errors: [errors::READ],
    }

    /// Sets or removes overrides on this node, all or none.
    ///
    /// An override takes precedence over the file, the environment and the flags, and survives a
    /// restart. Other nodes are not affected.
    Change = POST "/v1/settings" {
        id: "settings_change" in "settings",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        query: {
            /// `true`: validate the change and report its effect, but do not apply it
            preview: bool,
            /// Refuse the change unless the node is at this revision
            if_revision: u64,
            /// The reason, for the history
            why: String,
        },
        body: Json<SettingsRequest>,
        response: 200 Json<SettingsChangeReport>,
        errors: [errors::READ, &[(409, "A key needs a restart, or the revision does not match")]],
    }

    /// Restores the values that this node had at an earlier revision.
    ///
    /// The rollback is a new revision. A value that a reload has changed is restored as an override.
    Rollback = POST "/v1/settings/rollback" {
        id: "settings_rollback" in "settings",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        query: {
            /// The revision to restore; by default the latest change is undone
            to: u64,
            /// `true`: validate the change and report its effect, but do not apply it
            preview: bool,
            /// Refuse the change unless the node is at this revision
            if_revision: u64,
            /// The reason, for the history
            why: String,
        },
        response: 200 Json<SettingsChangeReport>,
        errors: [errors::READ, &[(409, "The history is empty, or the revision does not match")]],
    }

    /// Reads this node's configuration file again, as SIGHUP does, and applies its live keys.
    ///
    /// An invalid file changes nothing.
    Reload = POST "/v1/settings/reload" {
        id: "settings_reload" in "settings",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        query: {
            /// `true`: validate the change and report its effect, but do not apply it
            preview: bool,
            /// Refuse the change unless the node is at this revision
            if_revision: u64,
            /// The reason, for the history
            why: String,
        },
        response: 200 Json<SettingsChangeReport>,
        errors: [errors::READ, &[(409, "The node cannot reload, or the revision does not match")]],
    }
}
