//! The event store: events, streams and persistent subscriptions.
//!
//! An append, an import or a new subscription creates its scope. The handlers check grants, whose names
//! have the form `SCOPE/STREAM`.

mod bodies;
mod expected;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Empty, Events, Json},
    endpoints,
};

pub use self::{
    bodies::*,
    expected::{Expectation, Expected},
};
use crate::errors;

endpoints! {
    /// Lists the scopes with their heads, and names the back end.
    ListScopes = GET "/v1/eventstore" {
        id: "eventstore_scopes" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<EventScopes>,
        errors: [errors::READ],
    }

    /// Appends events: all of them or none.
    ///
    /// If every event has an `id`, a repetition stores nothing and returns the same positions. A
    /// conflict has the code `version_mismatch` with the stream's `version`, `condition_matched`,
    /// `id_reused` or `stream_deleted`. The events keep the request's `traceparent`.
    Append = POST "/v1/eventstore/{scope}/events" {
        id: "eventstore_append" in "eventstore",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
        },
        body: Json<AppendRequest> = "At most 10,000 events, of 1 MiB each and 2 MiB together, in 8 MiB of JSON",
        response: 200 Json<AppendReport>,
        errors: [errors::EVENT_WRITE],
    }

    /// Reads a page of events, oldest first.
    ///
    /// A page can be short or empty although more events match. Continue until `next` is null.
    Read = GET "/v1/eventstore/{scope}/events" {
        id: "eventstore_read" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
        },
        query: {
            /// Only the events of this stream
            stream: String,
            /// Only the events of streams whose names begin with this text
            prefix: String,
            /// Only events with this tag. If it is repeated, an event needs all the tags
            tag: Vec<String>,
            /// Only events of this type. If it is repeated, an event needs one of the types
            r#type: Vec<String>,
            /// Only events that this id has caused
            causation: String,
            /// Only events with this correlation
            correlation: String,
            /// In place of the other filters: alternatives as JSON, such as `[{"tags": ["a"]}, {"types": ["B"]}]`
            query: String,
            /// Only events after this position. As a cursor: the `next` value of the previous page
            after: u64,
            /// Only events before this position. It is the cursor with `backward`
            before: u64,
            /// `true`: newest first
            backward: bool,
            /// 1 to 10,000; default 1,000
            limit: u32,
        },
        response: 200 Json<EventPage>,
        errors: [errors::READ],
    }

    /// Returns an event with its causes, its effects and the events of the same correlation.
    Get = GET "/v1/eventstore/{scope}/events/{position}" {
        id: "eventstore_get" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The position, or `by-id` together with the parameter `id`
            position: Segment,
        },
        query: {
            /// The id of the event
            id: String,
        },
        response: 200 Json<EventGraph>,
        errors: [errors::READ],
    }

    /// Streams the stored events in order, and then the new ones.
    ///
    /// Events: `ready` once, then `event`, whose id is the position. A client can resume with
    /// `Last-Event-ID` on any node. A slow client misses nothing.
    Subscribe = GET "/v1/eventstore/{scope}/subscribe" {
        id: "eventstore_subscribe" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
        },
        query: {
            /// Only the events of this stream
            stream: String,
            /// Only the events of streams whose names begin with this text
            prefix: String,
            /// Only events with this tag. If it is repeated, an event needs all the tags
            tag: Vec<String>,
            /// Only events of this type. If it is repeated, an event needs one of the types
            r#type: Vec<String>,
            /// Only events that this id has caused
            causation: String,
            /// Only events with this correlation
            correlation: String,
            /// In place of the other filters: alternatives as JSON, such as `[{"tags": ["a"]}, {"types": ["B"]}]`
            query: String,
            /// Start after this position; default 0
            after: u64,
        },
        headers: {
            /// The id of the last event seen. It overrides `after`
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<StoredEvent> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Lists a page of streams, in order of name.
    ListStreams = GET "/v1/eventstore/{scope}/streams" {
        id: "eventstore_streams" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
        },
        query: {
            /// Only streams whose names begin with this text
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000; default 1,000
            limit: u32,
        },
        response: 200 Json<EventStreams>,
        errors: [errors::READ],
    }

    /// Deletes a stream for ever, or truncates it. Safe to repeat.
    ///
    /// A deleted stream accepts no further event. A truncated stream keeps its version.
    DeleteStream = DELETE "/v1/eventstore/{scope}/streams/{stream}" {
        id: "eventstore_delete_stream" in "eventstore",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the stream
            stream: Rest,
        },
        query: {
            /// Truncate: remove only the events below this version
            before: u64,
        },
        response: 200 Json<RemovedEvents>,
        errors: [errors::EVENT_WRITE],
    }

    /// Returns the state of an aggregate at a version. This node must have the aggregate's code.
    GetState = GET "/v1/eventstore/{scope}/state/{stream}" {
        id: "eventstore_state" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the aggregate's stream
            stream: Rest,
        },
        query: {
            /// Default: the current version
            version: u64,
        },
        response: 200 Json<AggregateState>,
        errors: [errors::READ],
    }

    /// Deletes the key of a subject, which makes the data of its events unreadable. Safe to repeat.
    Forget = DELETE "/v1/eventstore/{scope}/subjects/{subject}" {
        id: "eventstore_forget" in "eventstore",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The subject
            subject: Rest,
        },
        response: 200 Json<ForgottenSubject>,
        errors: [errors::EVENT_WRITE],
    }

    /// Stores events from another store, and skips those whose ids are already stored.
    ///
    /// It accepts events as a read returns them. An event keeps its `position`, `version` and `at_ms`
    /// if it has them. A position or version that is taken is the conflict `position_taken`.
    Import = POST "/v1/eventstore/{scope}/import" {
        id: "eventstore_import" in "eventstore",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Always,
        path: {
            /// The name of the scope
            scope: Segment,
        },
        body: Json<EventImport> = "With the limits of an append",
        response: 200 Json<ImportedEvents>,
        errors: [errors::EVENT_WRITE],
    }

    /// Lists the persistent subscriptions and projections with their lag.
    ListSubscriptions = GET "/v1/eventstore/{scope}/subscriptions" {
        id: "eventstore_subscriptions" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
        },
        response: 200 Json<EventSubscriptions>,
        errors: [errors::READ],
    }

    /// Creates a persistent subscription, or replaces its definition. An existing one keeps its position.
    PutSubscription = PUT "/v1/eventstore/{scope}/subscriptions/{name}" {
        id: "eventstore_put_subscription" in "eventstore",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription
            name: Segment,
        },
        body: Json<SubscriptionDefinition> = "It replaces the whole definition; {} selects all events",
        response: 200 Json<EventSubscription>,
        errors: [errors::EVENT_WRITE],
    }

    /// Deletes a subscription with its dead letters.
    ///
    /// For a projection it also deletes the read model in Purlin's storage, which a node that runs the
    /// projection builds again.
    DeleteSubscription = DELETE "/v1/eventstore/{scope}/subscriptions/{name}" {
        id: "eventstore_delete_subscription" in "eventstore",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription or projection
            name: Segment,
        },
        response: 204 Empty = "Deleted",
        errors: [errors::EVENT_WRITE],
    }

    /// Claims the next batch of a subscription, and can wait for one.
    ///
    /// End the batch with `ack` or `fail`. Otherwise it fails after the subscription's `ack_within_ms`.
    Claim = POST "/v1/eventstore/{scope}/subscriptions/{name}/claim" {
        id: "eventstore_claim" in "eventstore",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription
            name: Segment,
        },
        query: {
            /// The longest wait for a batch, at most 300,000; default 0
            wait_ms: u64,
            /// The name that the status shows as the holder of the claim; default: the node's name
            consumer: String,
        },
        response: 200 Json<ClaimedEvents>,
        errors: [errors::EVENT_WRITE],
    }

    /// Acknowledges a batch, on any node. If it is no longer claimed, the code is `claim_ended`.
    Ack = POST "/v1/eventstore/{scope}/subscriptions/{name}/ack" {
        id: "eventstore_ack" in "eventstore",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription
            name: Segment,
        },
        body: Json<BatchAck>,
        response: 204 Empty = "Acknowledged",
        errors: [errors::EVENT_WRITE],
    }

    /// Reports that a batch was not handled. Its events are delivered again, in smaller batches.
    Fail = POST "/v1/eventstore/{scope}/subscriptions/{name}/fail" {
        id: "eventstore_fail" in "eventstore",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription
            name: Segment,
        },
        body: Json<BatchFailure>,
        response: 204 Empty = "Recorded",
        errors: [errors::EVENT_WRITE],
    }

    /// Lists a page of the events that a subscription or projection has parked, oldest first.
    ListDeadLetters = GET "/v1/eventstore/{scope}/subscriptions/{name}/dead-letters" {
        id: "eventstore_dead_letters" in "eventstore",
        access: Access::Read,
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription or projection
            name: Segment,
        },
        query: {
            /// Cursor: the `next` value of the previous page
            after: u64,
            /// 1 to 1,000; default 100
            limit: u32,
        },
        response: 200 Json<ParkedEvents>,
        errors: [errors::READ],
    }

    /// Replays, discards or parks dead letters, moves a subscription, or rebuilds a projection.
    ///
    /// `replay` delivers dead letters again, at most 1,000 at once. `discard` deletes them. `park`
    /// parks the event that blocks each failing lane. `seek` continues after `position`. `rebuild`
    /// builds a projection's read model again beside the live one. `retire` stops delivering the events of `type`.
    ChangeSubscription = POST "/v1/eventstore/{scope}/subscriptions/{name}/{action}" {
        id: "eventstore_change_subscription" in "eventstore",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Body(Service::Events),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the scope
            scope: Segment,
            /// The name of the subscription or projection
            name: Segment,
            /// `replay`, `discard`, `park`, `seek`, `rebuild` or `retire`
            action: Segment,
        },
        query: {
            /// For `replay` and `discard`: only this dead letter. `seek` requires it
            position: u64,
            /// For `retire`; default: all events that the waiting release does not handle
            r#type: String,
        },
        response: 200 Json<SubscriptionChange>,
        errors: [errors::EVENT_WRITE],
    }
}
