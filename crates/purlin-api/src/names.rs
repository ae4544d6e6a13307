//! Process names and process groups.

mod bodies;
#[cfg(feature = "names")]
pub(crate) mod conversions;

use purlin_endpoint::{
    Access, Audit, GrantRule, Service, Traffic,
    content::{Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Lists the cluster's process names that start with `prefix`, in this node's view.
    ///
    /// `shared=true` lists the processes registered under shared keys. `local=true` lists this node's
    /// local names.
    ListNames = GET "/v1/registry" {
        id: "registry" in "names",
        access: Access::Read,
        grant: GrantRule::Query(Service::Registry, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only names with this prefix; default: all
            prefix: String,
            /// Names of this scope; default `default`
            scope: String,
            /// `true`: shared keys instead of unique names
            shared: bool,
            /// `true`: this node's local names and keys, at most 10,000
            local: bool,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<RegistryReport>,
        errors: [errors::READ],
    }

    /// Lists the scopes that contain names, in name order.
    ListScopes = GET "/v1/registry-scopes" {
        id: "scopes" in "names",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Registry),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only scopes with this prefix; default: all
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<ScopesReport>,
        errors: [errors::READ],
    }

    /// Looks up the process registered under a name, in this node's view.
    GetName = GET "/v1/registry/{name}" {
        id: "name" in "names",
        access: Access::Read,
        grant: GrantRule::Path(Service::Registry, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// A name of this scope; default `default`
            scope: String,
        },
        response: 200 Json<RegistryEntry>,
        errors: [errors::READ, &[(404, "The name is not registered")]],
    }

    /// Streams changes to names and shared keys.
    ///
    /// Events: `ready` once, then `change` with an id. A client that reconnects with `Last-Event-ID`
    /// receives exactly the events after that id. If the node no longer retains them all, it first
    /// sends a `gap` event: list the names again. Changes before the first `ready` are sent only with
    /// `recent`, so list the names after `ready`.
    WatchNames = GET "/v1/registry-watch" {
        id: "watch_registry" in "names",
        access: Access::Read,
        grant: GrantRule::Query(Service::Registry, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only names with this prefix
            prefix: String,
            /// Names of this scope; default `default`
            scope: String,
            /// Without `Last-Event-ID`: start this many changes back, counted over all scopes; 0 to 10,000, default 0
            recent: u64,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<NameChange> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Lists the process groups whose names start with `prefix`, in this node's view.
    ListGroups = GET "/v1/groups" {
        id: "names_groups" in "names",
        access: Access::Read,
        grant: GrantRule::Query(Service::Groups, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only groups with this prefix; default: all
            prefix: String,
            /// Groups of this scope; default `default`
            scope: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<GroupsReport>,
        errors: [errors::READ],
    }

    /// Lists the members of a process group, in this node's view. An unknown group is empty.
    ListGroupMembers = GET "/v1/groups/{group}" {
        id: "names_members" in "names",
        access: Access::Read,
        grant: GrantRule::Path(Service::Groups, "group"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            group: Rest,
        },
        query: {
            /// A group of this scope; default `default`
            scope: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<GroupMembersReport>,
        errors: [errors::READ],
    }

    /// Streams the joins and leaves of process groups. Events work as in `/v1/registry-watch`.
    WatchGroups = GET "/v1/groups-watch" {
        id: "watch_groups" in "names",
        access: Access::Read,
        grant: GrantRule::Query(Service::Groups, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only groups with this prefix
            prefix: String,
            /// Groups of this scope; default `default`
            scope: String,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<NameChange> = "Server-Sent Events",
        errors: [errors::READ],
    }
}
