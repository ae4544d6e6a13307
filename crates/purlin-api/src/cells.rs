//! Cells and regions: the federation, exports, the homes of tenants, and regional and global keys.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Binary, Data, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Reports the cells with their lag, the global group, and this cell's exports.
    GetStatus = GET "/v1/cells" {
        id: "cells_status" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        response: 200 Json<CellsReport>,
        errors: [errors::COORDINATION_READ],
    }

    /// Removes a cell that is lost for good, so that another cluster can take its name.
    Forget = DELETE "/v1/cells/{cell}" {
        id: "cells_forget" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The cell
            cell: Segment,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Replaces the voters of the global group.
    SetVoters = PUT "/v1/cell-voters" {
        id: "cells_voters" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        required: {
            /// Gateways such as `eu--n1`, separated by commas
            voters: String,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Declares an export of this cell, or replaces the one with its name. It crosses only between cells that
    /// both declare it.
    PutExport = PUT "/v1/cell-exports" {
        id: "cells_export" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        required: {
            /// `topics:PATTERN`, `crdt:PREFIX`, `flags[:PREFIX]`, `method:NAME`, `events:SCOPE` or `tenants`
            name: String,
        },
        query: {
            /// `both` (default), `send` or `receive`
            direction: String,
            /// Only these cells, separated by commas; default: all
            cells: String,
            /// Bytes per second to each cell, at least 1,024; default 4 MiB
            budget: u64,
            /// Default `true`
            compress: bool,
            /// Store the events of other cells in `NAME.from-CELL`; default: the name of the scope
            copied_as: String,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Removes an export of this cell. The data that has crossed stays.
    RemoveExport = DELETE "/v1/cell-exports" {
        id: "cells_unexport" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        required: {
            /// `topics:PATTERN`, `crdt:PREFIX`, `flags[:PREFIX]`, `method:NAME`, `events:SCOPE` or `tenants`
            name: String,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Pauses or resumes an export of this cell, in both directions.
    PauseExport = POST "/v1/cell-exports/pause" {
        id: "cells_pause" in "cells",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        query: {
            /// The export; default: all
            name: String,
            /// `false` resumes; default `true`
            paused: bool,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Lists a page of tenants with their homes.
    ListTenants = GET "/v1/tenants" {
        id: "tenants_list" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        query: {
            /// Only the tenants of this home
            cell: String,
            /// The `next` value of the previous page
            after: String,
        },
        response: 200 Json<TenantList>,
        errors: [errors::COORDINATION_READ],
    }

    /// Returns the home of a tenant.
    GetTenant = GET "/v1/tenants/{tenant}" {
        id: "tenants_get" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        response: 200 Json<TenantHome>,
        errors: [errors::COORDINATION_READ],
    }

    /// Creates a tenant, begins its planned handover, or sets its standbys. It is safe to repeat.
    PutTenant = PUT "/v1/tenants/{tenant}" {
        id: "tenants_put" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        query: {
            /// The home; the current one cancels a handover
            cell: String,
            /// The cells that receive a copy, separated by commas, or `none`; a new tenant has two by default
            standbys: String,
        },
        response: 200 Json<TenantHome>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Begins to remove a tenant with its keys in all cells.
    RemoveTenant = DELETE "/v1/tenants/{tenant}" {
        id: "tenants_remove" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Rehearses a failover, and changes nothing.
    Rehearse = GET "/v1/tenants/{tenant}/failover" {
        id: "tenants_rehearse" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        query: {
            /// The standby that takes over; default: the one with the most writes
            to: String,
        },
        response: 200 Json<FailoverPlan>,
        errors: [errors::COORDINATION_READ],
    }

    /// Begins a forced failover. It loses the writes that the target has not received when the home's lease ends.
    FailOver = POST "/v1/tenants/{tenant}/failover" {
        id: "tenants_failover" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        query: {
            /// The standby that takes over; default: the one with the most writes
            to: String,
            /// Only if the tenant still has this epoch, which makes the request safe to repeat
            epoch: u64,
        },
        response: 200 Json<FailoverPlan>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Lists the writes that forced failovers have lost.
    GetLost = GET "/v1/tenants/{tenant}/lost" {
        id: "tenants_lost" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        response: 200 Json<LossList>,
        errors: [errors::COORDINATION_READ],
    }

    /// Discards the list of lost writes, which ends its alarm.
    DiscardLost = DELETE "/v1/tenants/{tenant}/lost" {
        id: "tenants_discard_lost" in "cells",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// At most 64 lower-case letters, digits, `-`, `_` and `.`
            tenant: Segment,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Lists a page of a tenant's keys.
    ListRegional = GET "/v1/regional" {
        id: "regional_list" in "cells",
        access: Access::Read,
        grant: GrantRule::Query(Service::Tenants, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        required: {
            /// `TENANT/`, and optionally the beginning of the keys
            prefix: String,
        },
        query: {
            /// The `next` value of the previous page
            after: String,
            /// Reads this cell's copy, which may be stale, instead of the home's
            copy: bool,
        },
        response: 200 Json<CellKeyPage>,
        errors: [errors::COORDINATION_READ],
    }

    /// Reads a key of a tenant, at its home.
    GetRegional = GET "/v1/regional/{key}" {
        id: "regional_get" in "cells",
        access: Access::Read,
        grant: GrantRule::Path(Service::Tenants, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// `TENANT/KEY`; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Reads this cell's copy, which may be stale, instead of the home's
            copy: bool,
        },
        response: 200 Json<CellKey>,
        errors: [errors::COORDINATION_READ],
    }

    /// Writes a key of a tenant, at its home.
    PutRegional = PUT "/v1/regional/{key}" {
        id: "regional_put" in "cells",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Tenants, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// `TENANT/KEY`; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Only if the key has this version; 0: only if it is absent
            if_version: u64,
        },
        body: Data<Binary> = "At most 128 KiB",
        response: 200 Json<CellKeyWritten>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Deletes a key of a tenant, at its home.
    RemoveRegional = DELETE "/v1/regional/{key}" {
        id: "regional_remove" in "cells",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Tenants, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// `TENANT/KEY`; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Only if the key has this version; 0: only if it is absent
            if_version: u64,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Lists a page of the global keys.
    ListGlobal = GET "/v1/global" {
        id: "global_list" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only keys with this prefix
            prefix: String,
            /// The `next` value of the previous page
            after: String,
        },
        response: 200 Json<CellKeyPage>,
        errors: [errors::COORDINATION_READ],
    }

    /// Reads a global key.
    GetGlobal = GET "/v1/global/{key}" {
        id: "global_get" in "cells",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        response: 200 Json<CellKey>,
        errors: [errors::COORDINATION_READ],
    }

    /// Writes a global key.
    PutGlobal = PUT "/v1/global/{key}" {
        id: "global_put" in "cells",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Only if the key has this version; 0: only if it is absent
            if_version: u64,
        },
        body: Data<Binary> = "At most 128 KiB",
        response: 200 Json<CellKeyWritten>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Deletes a global key.
    RemoveGlobal = DELETE "/v1/global/{key}" {
        id: "global_remove" in "cells",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Only if the key has this version; 0: only if it is absent
            if_version: u64,
        },
        response: 200 Json<CellChanged>,
        errors: [errors::COORDINATION_WRITE],
    }
}
