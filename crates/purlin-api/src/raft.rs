//! Raft groups.

mod bodies;
#[cfg(feature = "coordination")]
mod conversions;

use purlin_endpoint::{Access, Audit, GrantRule, Role, Traffic, content::Json, endpoints};

pub use self::bodies::*;
use crate::errors;

/// The group of the replicated job store. It follows the members of the group `main`.
pub const JOB_GROUP: &str = "purlin.work";
/// The start of the group name of each scope of the event store. These groups also follow `main`.
pub const EVENT_GROUP_PREFIX: &str = "purlin.events.";
/// The same for each group of tables.
pub const TABLE_GROUP_PREFIX: &str = "purlin.tables.";
/// The start of the group name of each shard. The balancer chooses their members.
pub const SHARD_GROUP_PREFIX: &str = "purlin.shard.";
/// The keys that record on which nodes Raft groups are. Only nodes change them, and backups omit them.
pub const PLACEMENT_KEY_PREFIXES: [&str; 3] =
    ["raft/founders/", "raft/shards/", "raft/shard-token"];

/// Whether `key` has one of the [`PLACEMENT_KEY_PREFIXES`], or belongs to the catalogue of groups.
#[must_use]
pub fn is_placement_key(key: &str) -> bool {
    key.starts_with("raft/catalogue/")
        || PLACEMENT_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

endpoints! {
    /// Lists the Raft groups that this node is a member of. With `everywhere`, also lists the groups of
    /// every other node. Only a leader reports its followers' progress.
    ListGroups = GET "/v1/raft/groups" {
        id: "raft_groups" in "raft",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        query: {
            /// `true`: include the groups of every member that responds within 2 s
            everywhere: bool,
        },
        response: 200 Json<RaftGroupsReport>,
        errors: [errors::READ],
    }

    /// Transfers the leadership of a group to another voter. Any member forwards the request to the
    /// leader.
    Transfer = POST "/v1/raft/transfer" {
        id: "transfer" in "raft",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RaftTransferRequest>,
        response: 200 Json<RaftGroupsReport> = "The target is the leader",
        errors: [errors::GROUP],
    }

    /// Replaces the voters and learners of a group, which may change several members at once. With
    /// `spread`, the leader chooses that many voters so that a majority survives the loss of one zone,
    /// if there are enough zones. New members catch up before they vote. Any member forwards the
    /// request to the leader.
    ChangeMembers = POST "/v1/raft/members" {
        id: "raft_members" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RaftMembersRequest>,
        response: 200 Json<RaftGroupsReport> = "The new members, or the proposed members of a dry run",
        errors: [errors::GROUP],
    }

    /// Resumes a group's state machine after a panicking command halted it on all members. That command
    /// is skipped. Any member forwards the request to the leader.
    Resume = POST "/v1/raft/resume" {
        id: "raft_resume" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RaftResumeRequest>,
        response: 200 Json<RaftGroupsReport> = "The state machine has resumed",
        errors: [errors::GROUP],
    }

    /// Recovers a group that has permanently lost its majority: this node becomes the only member, with
    /// its own log. Without `yes_lose`, only reports what would be kept and lost. If a recovery on
    /// another node excluded this node, discards this node's log so that it can be added again.
    Recover = POST "/v1/raft/recover" {
        id: "recover" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RaftRecoverRequest>,
        response: 200 Json<RaftRecoveryReport> = "What the recovery keeps and discards",
        errors: [errors::GROUP],
    }

    /// Recovers every group that has permanently lost its majority, each from its newest copy. Without
    /// `yes_lose`, only reports what would be lost. Refused unless `lost` names each member that does not
    /// reply. Safe to repeat.
    RecoverAll = POST "/v1/raft/recover-all" {
        id: "recover_all" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RecoveryRequest>,
        response: 200 Json<RecoveryReport> = "The groups that need or needed a recovery",
        errors: [errors::GROUP],
    }

    /// Checks that each group in which a node votes keeps a caught-up majority without it.
    CheckStop = GET "/v1/raft/safe-to-stop/{node}" {
        id: "safe_to_stop" in "raft",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// A member's name
            node: Segment,
        },
        response: 200 Json<SafeToStopReport> = "The node is safe to stop",
        errors: [errors::READ, errors::STOP],
    }

    /// Makes the same check, and reserves the stop. Other checks and drains then count the node as
    /// stopped, until the time ends or the node has started again.
    HoldStop = POST "/v1/raft/safe-to-stop/{node}" {
        id: "hold_stop" in "raft",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// A member's name
            node: Segment,
        },
        query: {
            /// How long the stop is reserved: 100 to 86,400,000. Default 300,000
            hold_ms: u64,
        },
        response: 200 Json<SafeToStopReport> = "The node is safe to stop, and the stop is reserved",
        errors: [errors::READ, errors::STOP, &[(504, "The stop may have been reserved")]],
    }

    /// Ends the reservation of a stop that will not happen. Succeeds if there is none.
    ReleaseStop = DELETE "/v1/raft/safe-to-stop/{node}" {
        id: "release_stop" in "raft",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// A member's name
            node: Segment,
        },
        response: 200 Json<ReleasedStopReport> = "The stop is not reserved",
        errors: [errors::READ, &[(409, "Raft is disabled on this node"), (504, "The reservation may have ended")]],
    }

    /// Returns the autopilot's settings, and how many failures the cluster tolerates.
    GetAutopilot = GET "/v1/raft/autopilot" {
        id: "autopilot" in "raft",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        response: 200 Json<AutopilotReport>,
        errors: [errors::READ, &[(409, "Raft is disabled on this node")]],
    }

    /// Switches the autopilot, which replaces dead voters with other nodes.
    SetAutopilot = POST "/v1/raft/autopilot" {
        id: "set_autopilot" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<AutopilotRequest>,
        response: 200 Json<AutopilotReport> = "The new settings",
        errors: [errors::GROUP],
    }

    /// Removes this node from a group and deletes its copy of the group's data. The other members
    /// continue.
    Leave = POST "/v1/raft/leave" {
        id: "leave" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RaftLeaveRequest>,
        response: 200 Json<RaftGroupsReport> = "This node has left the group",
        errors: [errors::GROUP],
    }

    /// Deletes a group permanently. Every member deletes the group's data; unreachable members do so
    /// when they return. Any node with a handle to the group forwards the request to the leader. `main`
    /// cannot be deleted.
    EndGroup = POST "/v1/raft/end" {
        id: "end" in "raft",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RaftEndRequest>,
        response: 200 Json<RaftGroupsReport> = "The group was deleted",
        errors: [errors::GROUP],
    }
}
