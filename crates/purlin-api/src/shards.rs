//! Sharded stores. Single keys and locks use the endpoints of [`kv`](crate::kv) and
//! [`locks`](crate::locks), with the parameter `store`.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Lists the sharded stores, and asks each node that holds a shard which shards it leads.
    List = GET "/v1/shards" {
        id: "shards_list" in "shards",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        response: 200 Json<StoreList>,
        errors: [errors::COORDINATION_READ],
    }

    /// Creates a store, and responds once its shards have formed. It is safe to repeat.
    Create = PUT "/v1/shards/{store}" {
        id: "shards_create" in "shards",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// At most 32 lower-case letters, digits, `-` and `_`
            store: Segment,
        },
        required: {
            /// The number of shards, 1 to 256
            count: u32,
        },
        query: {
            /// The replicas of each shard: 1, 3, 5 or 7; default 3, or 1 with fewer than three `raft.voters`
            replicas: u32,
        },
        response: 200 Json<StoreList> = "The store",
        errors: [errors::COORDINATION_WRITE],
    }

    /// Starts to copy a store's keys and locks to another number of shards, or to change its number of
    /// replicas. The store stays usable. Its current number of shards cancels a copy.
    Reshard = POST "/v1/shards/{store}/reshard" {
        id: "shards_reshard" in "shards",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The store
            store: Segment,
        },
        query: {
            /// The number of shards, 1 to 256
            count: u32,
            /// The replicas of each shard: 1, 3, 5 or 7
            replicas: u32,
        },
        response: 200 Json<StoreList> = "The store, whose change has begun",
        errors: [errors::COORDINATION_WRITE],
    }

    /// Starts to move one replica of a shard, and pins the shard. Without `to`, it unpins the shard, so that
    /// the balancer may move it again.
    Move = POST "/v1/shards/{store}/move" {
        id: "shards_move" in "shards",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The store, or the event scope
            store: Segment,
        },
        required: {
            /// The number of the shard, from 0
            shard: u32,
        },
        query: {
            /// `keys` (default), `tables` or `events`
            kind: String,
            /// The node that gives up its replica; default: one in the zone of `to`
            from: String,
            /// The node that receives a replica
            to: String,
        },
        response: 200 Json<StoreList> = "The store, whose shard has begun to move",
        errors: [errors::COORDINATION_WRITE],
    }

    /// Removes a store with all of its keys, locks and tables.
    Remove = DELETE "/v1/shards/{store}" {
        id: "shards_remove" in "shards",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The store
            store: Segment,
        },
        response: 200 Json<StoreList> = "The store, while its groups end",
        errors: [errors::COORDINATION_WRITE],
    }

    /// Lists a page of a store's keys that start with a prefix, in order. If the prefix has a `{tag}`, only
    /// its shard is read.
    ListKeys = GET "/v1/shards/{store}/keys" {
        id: "shards_keys" in "shards",
        access: Access::Read,
        grant: GrantRule::Query(Service::Kv, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The store
            store: Segment,
        },
        query: {
            /// Only keys with this prefix
            prefix: String,
            /// The `next` value of the previous page
            after: String,
            /// 1 to 1,000 (default); a page may have fewer keys although more follow
            limit: u32,
        },
        response: 200 Json<StorePage>,
        errors: [errors::COORDINATION_READ],
    }

    /// Streams every change to a store's keys that start with a prefix, in the order of each shard.
    ///
    /// Events: `ready` once, then `change`. A `gap` event means that changes were compacted or that the
    /// store was re-sharded: read the keys again. Ids are cursors, so a client can resume on any node with
    /// `Last-Event-ID`.
    WatchKeys = GET "/v1/shards/{store}/watch" {
        id: "shards_watch" in "shards",
        access: Access::Read,
        grant: GrantRule::Query(Service::Kv, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The store
            store: Segment,
        },
        query: {
            /// Only keys with this prefix
            prefix: String,
            /// Start after the `cursor` of a listing's first page; default: now
            cursor: String,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<StoreChange> = "Server-Sent Events",
        errors: [errors::COORDINATION_READ],
    }
}
