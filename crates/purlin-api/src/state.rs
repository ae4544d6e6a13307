//! Replicated counters, sets, maps, registers, switches and texts.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Binary, Data, Events, Json, Text},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

fn grant_for_set(set: &str) -> GrantRule {
    GrantRule::Query(if set == "ephemeral" { Service::Ephemeral } else { Service::State }, "prefix")
}

endpoints! {
    /// Lists this node's replica sets, with key counts, the lag of each neighbour and replication
    /// counters.
    GetStatus = GET "/v1/state" {
        id: "status" in "state",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<StateReport>,
        errors: [errors::READ],
    }

    /// Lists the names in a replica set, each with its kind, size, last writer and time of the last
    /// write.
    ListKeys = GET "/v1/state/{set}/keys" {
        id: "catalogue" in "state",
        access: Access::Read,
        grant: GrantRule::By("set", grant_for_set),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// `crdt` or `ephemeral`; flags are at /v1/flags
            set: Segment,
        },
        query: {
            /// Only names with this prefix
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 500, default 500
            limit: u32,
        },
        response: 200 Json<CatalogueReport>,
        errors: [errors::READ],
    }

    /// Streams the changes to a replica set, each with its origin.
    ///
    /// Events: `ready` once, then `change`. A `lag` event means that the client was too slow and missed
    /// changes: read the state again. Changes before `ready` are not sent, so read the initial state
    /// separately.
    Watch = GET "/v1/state/{set}/watch" {
        id: "state_watch" in "state",
        access: Access::Read,
        grant: GrantRule::By("set", grant_for_set),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// `crdt` or `ephemeral`
            set: Segment,
        },
        query: {
            /// Only names with this prefix
            prefix: String,
        },
        response: 200 Events<StateChange> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Returns a counter's value: the sum of all increments that this node has received. An unknown
    /// counter is 0.
    GetCounter = GET "/v1/counters/{name}" {
        id: "counter" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// `counter`, `grow_counter` or `resettable_counter`; default: the existing type, else `counter`
            r#type: String,
        },
        response: 200 Json<CounterReport>,
        errors: [errors::STATE_READ],
    }

    /// Adds to a counter, or resets a `resettable_counter` to zero. The change is on this node's disk
    /// before the response, and is sent to the other nodes immediately.
    ///
    /// Adding is not idempotent: when the outcome is `unknown`, read the counter before repeating.
    AddToCounter = POST "/v1/counters/{name}" {
        id: "add" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// `counter`, `grow_counter` or `resettable_counter`; default: the existing type, else `counter`
            r#type: String,
        },
        body: Json<CounterRequest>,
        response: 200 Json<CounterReport>,
        errors: [errors::WRITE],
    }

    /// Removes a counter. Increments that this node has not yet received survive.
    RemoveCounter = DELETE "/v1/counters/{name}" {
        id: "remove_counter" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// `counter`, `grow_counter` or `resettable_counter`; default: the existing type, else `counter`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Lists a page of a map's entries in key order, each with its writer and timestamp. An unknown map
    /// is empty.
    GetMap = GET "/v1/maps/{name}" {
        id: "map" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
        },
        query: {
            /// `map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`
            r#type: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000; a page also ends at 4 MiB
            limit: u32,
        },
        response: 200 Json<MapReport>,
        errors: [errors::STATE_READ],
    }

    /// Removes all entries of a map. Writes that this node has not yet received survive.
    RemoveMap = DELETE "/v1/maps/{name}" {
        id: "remove_map" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
        },
        query: {
            /// `map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Returns the raw value of a map key, with the headers `Purlin-Version` and `Purlin-Origin`.
    GetField = GET "/v1/maps/{name}/{key}" {
        id: "field" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
            /// Slashes may be literal or %2F; with the name at most 1,022 bytes. In a `nested_map` a slash separates keys, and %2F is a slash inside a key
            key: Rest,
        },
        query: {
            /// `map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`
            r#type: String,
        },
        response: 200 Data<Binary> = "The value",
        errors: [errors::STATE_READ],
    }

    /// Stores the body as the value of a map key. A write wins over a concurrent removal. Of two
    /// concurrent writes, the later hybrid timestamp wins. In a `nested_map`, the write replaces the
    /// value or submap that this node has at that path.
    PutField = PUT "/v1/maps/{name}/{key}" {
        id: "put_field" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
            /// Slashes may be literal or %2F; with the name at most 1,022 bytes. In a `nested_map` a slash separates keys, and %2F is a slash inside a key
            key: Rest,
        },
        query: {
            /// `map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`
            r#type: String,
        },
        body: Data<Binary> = "At most 1 MiB",
        response: 200 Json<WrittenReport>,
        errors: [errors::WRITE],
    }

    /// Removes a map key, or a value or whole submap of a `nested_map`. Writes that this node has not
    /// yet received survive.
    RemoveField = DELETE "/v1/maps/{name}/{key}" {
        id: "remove_field" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
            /// Slashes may be literal or %2F; with the name at most 1,022 bytes. In a `nested_map` a slash separates keys, and %2F is a slash inside a key
            key: Rest,
        },
        query: {
            /// `map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Returns a register's raw value, with the headers `Purlin-Version` and `Purlin-Origin`.
    GetRegister = GET "/v1/registers/{name}" {
        id: "register" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `register`
            r#type: String,
        },
        response: 200 Data<Binary> = "The value",
        errors: [errors::STATE_READ],
    }

    /// Stores the body as a register's value. Of two concurrent writes, the later hybrid timestamp
    /// wins.
    PutRegister = PUT "/v1/registers/{name}" {
        id: "put_register" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `register`
            r#type: String,
        },
        body: Data<Binary> = "At most 1 MiB",
        response: 200 Json<WrittenReport>,
        errors: [errors::WRITE],
    }

    /// Removes a register's value. Writes that this node has not yet received survive.
    RemoveRegister = DELETE "/v1/registers/{name}" {
        id: "remove_register" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `register`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Returns all values of a multi-value register, or 404 if it has none. There are several after
    /// concurrent writes.
    GetValues = GET "/v1/values/{name}" {
        id: "values" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `multi_value`
            r#type: String,
        },
        response: 200 Json<ValuesReport>,
        errors: [errors::STATE_READ],
    }

    /// Writes a multi-value register, replacing all values that this node has received. A concurrent
    /// value is kept alongside until a node that has received both writes again.
    PutValue = PUT "/v1/values/{name}" {
        id: "put_value" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `multi_value`
            r#type: String,
        },
        body: Data<Binary> = "At most 1 MiB",
        response: 200 Json<WrittenReport>,
        errors: [errors::WRITE],
    }

    /// Removes all values of a multi-value register that this node has received.
    RemoveValues = DELETE "/v1/values/{name}" {
        id: "remove_values" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `multi_value`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Lists a page of a set's elements, in order. An unknown set is empty.
    GetSet = GET "/v1/sets/{name}" {
        id: "set" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
        },
        query: {
            /// `set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`
            r#type: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000; a page also ends at 4 MiB
            limit: u32,
        },
        response: 200 Json<SetReport>,
        errors: [errors::STATE_READ],
    }

    /// Removes all elements of a set that this node has received. Other elements added concurrently
    /// survive. A `grow_set` refuses removals.
    RemoveSet = DELETE "/v1/sets/{name}" {
        id: "remove_set" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
        },
        query: {
            /// `set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Checks whether a set contains an element. Responds with 404 if it does not.
    GetElement = GET "/v1/sets/{name}/{element}" {
        id: "element" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
            /// Slashes may be literal or %2F; with the name at most 1,022 bytes
            element: Rest,
        },
        query: {
            /// `set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`
            r#type: String,
        },
        response: 200 Json<ElementReport>,
        errors: [errors::STATE_READ],
    }

    /// Adds an element to a set. If an add and a removal are concurrent, the add wins in a `set` and
    /// the removal wins in a `remove_wins_set`.
    InsertElement = PUT "/v1/sets/{name}/{element}" {
        id: "insert" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
            /// Slashes may be literal or %2F; with the name at most 1,022 bytes
            element: Rest,
        },
        query: {
            /// `set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`
            r#type: String,
        },
        response: 200 Json<ElementReport>,
        errors: [errors::WRITE],
    }

    /// Removes an element from a set. Adds that this node has not yet received survive, except in a
    /// `remove_wins_set`.
    RemoveElement = DELETE "/v1/sets/{name}/{element}" {
        id: "remove_element" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// One path segment; write slashes as %2F
            name: Segment,
            /// Slashes may be literal or %2F; with the name at most 1,022 bytes
            element: Rest,
        },
        query: {
            /// `set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Returns whether a switch is on, in this node's replica. An unknown switch is off.
    GetSwitch = GET "/v1/switches/{name}" {
        id: "switch" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// `enable_wins` or `disable_wins`: which of two concurrent changes wins; default: the existing type, else `enable_wins`
            r#type: String,
        },
        response: 200 Json<SwitchReport>,
        errors: [errors::STATE_READ],
    }

    /// Turns a switch on or off.
    PutSwitch = PUT "/v1/switches/{name}" {
        id: "put_switch" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// `enable_wins` or `disable_wins`: which of two concurrent changes wins; default: the existing type, else `enable_wins`
            r#type: String,
        },
        body: Json<SwitchRequest>,
        response: 200 Json<SwitchReport>,
        errors: [errors::WRITE],
    }

    /// Removes a switch, which then reads as off and has no kind. Changes that this node has not yet
    /// received survive.
    RemoveSwitch = DELETE "/v1/switches/{name}" {
        id: "remove_switch" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// `enable_wins` or `disable_wins`: which of two concurrent changes wins; default: the existing type, else `enable_wins`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Returns a text, or 404 if it does not exist. The header `Purlin-Chars` gives its length in
    /// characters, and `Purlin-Version` and `ETag` its version.
    GetText = GET "/v1/texts/{name}" {
        id: "text" in "state",
        access: Access::Read,
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `text`
            r#type: String,
        },
        response: 200 Data<Text> = "The text",
        errors: [errors::STATE_READ],
    }

    /// Replaces a text with the body, which must be UTF-8 of at most 1 MiB. The common prefix and
    /// suffix are not rewritten, so concurrent edits in them are kept.
    PutText = PUT "/v1/texts/{name}" {
        id: "put_text" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `text`
            r#type: String,
            /// Edit only if the text still has this `Purlin-Version`. The header `If-Match` does the same
            if_version: String,
        },
        body: Data<Text>,
        response: 200 Json<TextReport>,
        errors: [errors::WRITE],
    }

    /// Deletes and inserts characters at one position. The position refers to this node's text when the
    /// request arrives, so name the version that you have read.
    ///
    /// Not idempotent: when the outcome is `unknown`, read the text before repeating.
    SpliceText = POST "/v1/texts/{name}" {
        id: "splice" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `text`
            r#type: String,
            /// Edit only if the text still has this `Purlin-Version`. The header `If-Match` does the same
            if_version: String,
        },
        body: Json<SpliceRequest>,
        response: 200 Json<TextReport>,
        errors: [errors::WRITE],
    }

    /// Removes the part of a text that this node has received.
    RemoveText = DELETE "/v1/texts/{name}" {
        id: "remove_text" in "state",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::State, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            name: Rest,
        },
        query: {
            /// Always `text`
            r#type: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }
}
