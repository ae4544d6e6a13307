//! Signals, queries, forks and rehearsals of workflows.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Data, Json, JsonLines, Optional, Untyped},
    endpoints,
};
use purlin_work_engine::{self as engine};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Sends a signal. It is stored until the workflow waits for it.
    Signal = POST "/v1/workflows/{id}/signals/{name}" {
        id: "workflows_signal" in "workflows",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The id, or `KIND:KEY`
            id: Segment,
            /// The name of the signal
            name: Segment,
        },
        headers: {
            /// As for `POST /v1/jobs`
            idempotency_key: "Idempotency-Key",
        },
        body: Optional<Untyped<engine::Json>> = "The payload: any JSON value of at most 256 KiB; default `null`",
        response: 200 Json<WorkflowId>,
        errors: [errors::JOB_WRITE],
    }

    /// Returns the value that a workflow exposes under a name, or the result of the step of that name.
    Query = GET "/v1/workflows/{id}/queries/{name}" {
        id: "workflows_query" in "workflows",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The id, or `KIND:KEY`
            id: Segment,
            /// The name of the value or step
            name: Segment,
        },
        response: 200 Untyped<engine::Json>,
        errors: [errors::READ],
    }

    /// Starts a copy of a workflow that keeps the results of its earlier steps.
    Fork = POST "/v1/workflows/{id}/fork" {
        id: "workflows_fork" in "workflows",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The id, or `KIND:KEY`
            id: Segment,
        },
        headers: {
            /// As for `POST /v1/jobs`
            idempotency_key: "Idempotency-Key",
        },
        body: Optional<Untyped> = "`from`: the first step to run again, as `name`, `name#2` or `name:key`; default: the first failed or compensated step",
        response: 200 Json<WorkflowId>,
        errors: [errors::JOB_WRITE],
    }

    /// Records an operator's decision for a parked workflow, and resumes it.
    ///
    /// To try the blocked step again instead, use `/v1/jobs/retry`. This route takes no
    /// `Idempotency-Key`: after an unknown outcome, read the workflow before you repeat the request.
    Resolve = POST "/v1/workflows/{id}/resolve" {
        id: "workflows_resolve" in "workflows",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The id, or `KIND:KEY`
            id: Segment,
        },
        body: Untyped = "`action`: `done` (the blocked step or compensation was done manually, with an optional `result`), `failed` (the step had no effect), `abandon` (discard without further compensation) or `unpin` (let any release continue it)",
        response: 200 Json<WorkflowId>,
        errors: [errors::JOB_WRITE],
    }

    /// Exports the unfinished workflows with their journals: a header, then one `JobDetail` per line.
    Export = GET "/v1/workflows/export" {
        id: "workflows_export" in "workflows",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only this kind
            kind: String,
        },
        response: 200 Data<JsonLines>,
        errors: [errors::READ],
    }

    /// Rehearses the unfinished workflows against this node's code. No step runs.
    ///
    /// `stopped` lists the workflows that the code cannot continue, and `changed` those whose steps
    /// differ. Each has `id`, `kind`, `reason`, and the step lists `stored` and `rehearsed`. `unchecked`
    /// counts the workflows for which this node lacks the code or the encryption key, and `pinned`
    /// those that are left to another release.
    Check = GET "/v1/workflows/check" {
        id: "workflows_check" in "workflows",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only this kind
            kind: String,
        },
        response: 200 Untyped,
        errors: [errors::READ],
    }

    /// Rehearses exported workflows against this node's code. No step runs.
    CheckExport = POST "/v1/workflows/check" {
        id: "workflows_check_export" in "workflows",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Data<JsonLines> = "An export of at most 64 MiB",
        response: 200 Untyped = "As `GET /v1/workflows/check`",
        errors: [errors::JOB_WRITE],
    }
}
