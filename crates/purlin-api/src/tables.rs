//! Tables: JSON rows with a key and indexes, queries, transactions and watches.
//!
//! A table's name is `NAME` or `GROUP.NAME`, and grants are prefixes of that name. Rows keep their
//! text, except that a response has tabs in place of the line breaks between values.
//!
//! A key is a query parameter, because it may be empty or have several fields.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Empty, Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

const TABLE_GRANT: GrantRule = GrantRule::Path(Service::Tables, "table");

endpoints! {
    /// Lists the tables that the token's grants cover, and names the store.
    List = GET "/v1/tables" {
        id: "tables_list" in "tables",
        access: Access::Read,
        grant: GrantRule::Body(Service::Tables),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// List the groups that do not answer in `unavailable`, instead of failing
            partial: bool,
        },
        response: 200 Json<TableList>,
        errors: [errors::READ],
    }

    /// Creates a table, or adds the indexes and column types that it lacks. Safe to repeat.
    ///
    /// It removes no index, and does not wait for a long build. The key of a table cannot change. A new
    /// type is refused if a stored row has another.
    Create = PUT "/v1/tables/{table}" {
        id: "tables_create" in "tables",
        access: Access::Write(Role::Operate),
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// `NAME` or `GROUP.NAME`
            table: Segment,
        },
        body: Json<TableDefinition>,
        response: 200 Json<TableReport>,
        errors: [errors::TABLE_WRITE],
    }

    /// Returns a table's key, size, indexes and column types.
    Info = GET "/v1/tables/{table}" {
        id: "tables_info" in "tables",
        access: Access::Read,
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
        },
        response: 200 Json<TableReport>,
        errors: [errors::READ],
    }

    /// Removes a table with all its rows.
    Remove = DELETE "/v1/tables/{table}" {
        id: "tables_remove" in "tables",
        access: Access::Token(Role::Operate),
        grant: TABLE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the table
            table: Segment,
        },
        response: 204 Empty = "Removed",
        errors: [errors::TABLE_WRITE],
    }

    /// Adds an index, which is built while the table stays in use. Safe to repeat.
    AddIndex = PUT "/v1/tables/{table}/indexes/{fields}" {
        id: "tables_add_index" in "tables",
        access: Access::Write(Role::Operate),
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
            /// The fields, separated by commas
            fields: Segment,
        },
        query: {
            /// `true`: no two rows may have the same values
            unique: bool,
        },
        response: 200 Json<TableReport>,
        errors: [errors::TABLE_WRITE],
    }

    /// Removes an index.
    RemoveIndex = DELETE "/v1/tables/{table}/indexes/{fields}" {
        id: "tables_remove_index" in "tables",
        access: Access::Token(Role::Operate),
        grant: TABLE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the table
            table: Segment,
            /// The fields, separated by commas
            fields: Segment,
        },
        response: 204 Empty = "Removed",
        errors: [errors::TABLE_WRITE],
    }

    /// Returns a row with its revision.
    ///
    /// The code is `absent` if the row does not exist, and `no_such_table` if the table does not.
    Get = GET "/v1/tables/{table}/row" {
        id: "tables_get" in "tables",
        access: Access::Read,
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
        },
        query: {
            /// The key as typed, once for each of its fields: `42` finds the number or the text, `"42"` only the text
            key: Vec<String>,
            /// In place of `key`: the exact key as JSON, which is an array if it has several fields
            key_json: String,
            /// `linearizable` (default), `lease` or `stale`
            read: String,
        },
        response: 200 Json<TableRow>,
        errors: [errors::READ],
    }

    /// Stores the body as a row. It replaces the row with the same key.
    ///
    /// A conflict has the code `version_mismatch` with the row's revision as `version`, `duplicate` or
    /// `newer_version`.
    Put = PUT "/v1/tables/{table}/row" {
        id: "tables_put" in "tables",
        access: Access::Write(Role::Operate),
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
        },
        query: {
            /// Only if the row has this revision
            if_revision: u64,
            /// `true`: only if no row has the key
            if_absent: bool,
            /// The time to live in milliseconds. Default: a replaced row keeps its deadline
            ttl_ms: u64,
            /// `true`: removes the time to live
            permanent: bool,
            /// The version of the row's schema; required if the table has several
            version: u32,
        },
        body: Json<RawJson> = "A JSON object of at most 1 MiB, with the fields of the key",
        response: 200 Json<RowWritten>,
        errors: [errors::TABLE_WRITE],
    }

    /// Deletes a row.
    Delete = DELETE "/v1/tables/{table}/row" {
        id: "tables_delete" in "tables",
        access: Access::Write(Role::Operate),
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
        },
        query: {
            /// The key as typed, once for each of its fields: `42` finds the number or the text, `"42"` only the text
            key: Vec<String>,
            /// In place of `key`: the exact key as JSON, which is an array if it has several fields
            key_json: String,
            /// Only if the row has this revision
            if_revision: u64,
        },
        response: 200 Json<RowDeleted>,
        errors: [errors::TABLE_WRITE],
    }

    /// Returns a page of the rows that meet all conditions.
    ///
    /// A page can be short or empty although more rows match. Continue until `next` is null. If no index
    /// narrows the conditions, the code is `needs_scan`.
    Query = GET "/v1/tables/{table}/rows" {
        id: "tables_query" in "tables",
        access: Access::Read,
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
        },
        query: {
            /// A condition as typed, such as `age>=18`, with `=`, `!=`, `<`, `<=`, `>`, `>=` or `^=` (begins with)
            r#where: Vec<String>,
            /// More conditions as JSON, such as `[{"field": "age", "is": ">=", "value": 18}]`
            conditions: String,
            /// The fields of the index that gives the order, separated by commas
            by: String,
            /// `true`: in descending order
            backward: bool,
            /// 1 to 10,000; default 100. A page also ends at 2,000 rows or about 512 KiB
            limit: u32,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// `true`: allows conditions that read the whole table
            scan: bool,
            /// `linearizable` (default), `lease` or `stale`
            read: String,
        },
        response: 200 Json<RowPage>,
        errors: [errors::READ, &[(409, "The index is not ready")]],
    }

    /// Streams every change to the rows of a table, in order.
    ///
    /// Events: `ready` once, then `change`. A `gap` event means that changes are no longer stored: read the
    /// rows again. A client can resume on any node with `Last-Event-ID`.
    Watch = GET "/v1/tables/{table}/watch" {
        id: "tables_watch" in "tables",
        access: Access::Read,
        grant: TABLE_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the table
            table: Segment,
        },
        query: {
            /// Start after this revision, such as that of a page; default: the current revision
            after: u64,
        },
        headers: {
            /// The id of the last event seen. It overrides `after`
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<RowChange> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Applies checks, puts and deletes to the tables of one group: all of them or none.
    ///
    /// If the refused operation is known, the problem's `field` is `operations[N]`, counted from 0. A
    /// conflict has the code `version_mismatch`, `duplicate`, `newer_version` or `fenced`.
    ///
    /// Its jobs and events are stored once after the commit. They need the same rights as on their own routes.
    Transact = POST "/v1/tables-txn" {
        id: "tables_transact" in "tables",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Tables),
        traffic: Traffic::Application,
        audit: Audit::Never,
        body: Json<TableTransaction> = "At most 10,000 operations, with 2 MiB of rows",
        response: 200 Json<TableCommit>,
        errors: [errors::TABLE_WRITE],
    }
}
