//! Jobs, queues and cron entries.
//!
//! A workflow is a job, so these also start, list and cancel workflows.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Events, Json, Optional, Untyped},
    endpoints,
};
use purlin_work_engine::{JobDetail, JobEvent, JobPage, QueueView, Why};

pub use self::bodies::*;
use crate::errors;

/// The schema `EnqueueRequest`: one job, or an object with `jobs` and optional `callbacks`.
///
/// The server adds that schema to its description, from the type with which it parses jobs.
#[derive(Debug)]
pub enum NewJobs {}

#[cfg(feature = "openapi")]
impl purlin_endpoint::openapi::Schema for NewJobs {
    fn describe(_: &mut purlin_endpoint::openapi::Document) -> serde_json::Value {
        purlin_endpoint::openapi::reference("EnqueueRequest")
    }
}

endpoints! {
    /// Enqueues jobs or starts workflows: all of them or none.
    ///
    /// A job of a kind that no node runs is stored with a warning, and waits for such a node.
    Enqueue = POST "/v1/jobs" {
        id: "jobs_enqueue" in "jobs",
        // A job can run an operating-system command, so every change needs a token.
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        headers: {
            /// A repetition with the same key and body returns the same ids. With another body it is refused
            idempotency_key: "Idempotency-Key",
        },
        body: Untyped<NewJobs> = "At most 2 MiB",
        response: 200 Json<EnqueueReport>,
        errors: [errors::JOB_WRITE],
    }

    /// Lists a page of jobs, newest first.
    ///
    /// A page can be short or empty although more jobs match. Continue until `next` is null.
    List = GET "/v1/jobs" {
        id: "jobs_list" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// States, separated by commas
            state: String,
            /// Only jobs of this queue
            queue: String,
            /// Only this kind
            kind: String,
            /// Only jobs with this tag
            tag: String,
            /// Only jobs of this tenant
            tenant: String,
            /// A JSON object of argument paths and their values, such as `{"order": 7, "to.name": "Ada"}`
            args: String,
            /// Only the jobs of this workflow or batch
            parent: u64,
            /// `true`: only workflows
            workflows: bool,
            /// Cursor: the `next` value of the previous page
            after: u64,
            /// 1 to 1,000; default 100
            limit: u32,
        },
        response: 200 Json<JobPage>,
        errors: [errors::READ],
    }

    /// Returns a job with its result, errors and journal, and can wait for it to end.
    Get = GET "/v1/jobs/{id}" {
        id: "jobs_get" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The id, or the kind and unique key as `KIND:KEY`
            id: Segment,
        },
        query: {
            /// The longest wait, at most 300,000. Check `job.state` afterwards
            wait_ms: u64,
        },
        response: 200 Json<JobDetail>,
        errors: [errors::READ],
    }

    /// Explains what a job waits for, with the limit, its key and the place in line.
    Explain = GET "/v1/jobs/{id}/why" {
        id: "jobs_why" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The id, or `KIND:KEY`
            id: Segment,
        },
        response: 200 Json<Why>,
        errors: [errors::READ],
    }

    /// Returns the last 16 KiB of output of each of a job's last ten tries, as plain text.
    ///
    /// Output may hold secrets, so this needs a token that may change jobs. The output of an encrypted
    /// kind is decrypted if this node has its key.
    Logs = GET "/v1/jobs/{id}/logs" {
        id: "jobs_logs" in "jobs",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The id, or `KIND:KEY`
            id: Segment,
        },
        response: 200 Json<JobLogs>,
        errors: [errors::READ],
    }

    /// Cancels unfinished jobs. A running job is stopped, and a workflow compensates its steps.
    Cancel = POST "/v1/jobs/cancel" {
        id: "jobs_cancel" in "jobs",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Untyped = "`{\"ids\": [7, 8]}`, or the filters of `GET /v1/jobs` as fields, or `{\"all\": true}`",
        response: 200 Json<ChangedJobs>,
        errors: [errors::JOB_WRITE],
    }

    /// Makes jobs available now, and resumes parked workflows.
    ///
    /// A filter without `state` selects only retrying, parked and discarded jobs. A compensated
    /// workflow starts again only by id. A completed or abandoned workflow needs a fork.
    Retry = POST "/v1/jobs/retry" {
        id: "jobs_retry" in "jobs",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        headers: {
            /// As for `POST /v1/jobs`
            idempotency_key: "Idempotency-Key",
        },
        body: Untyped = "As for `/v1/jobs/cancel`",
        response: 200 Json<ChangedJobs>,
        errors: [errors::JOB_WRITE],
    }

    /// Deletes jobs that have ended, without archiving them.
    Delete = POST "/v1/jobs/delete" {
        id: "jobs_delete" in "jobs",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Untyped = "As for `/v1/jobs/cancel`",
        response: 200 Json<ChangedJobs>,
        errors: [errors::JOB_WRITE],
    }

    /// Streams the changes of all jobs, in order.
    ///
    /// Events: `ready` once, then `change`. After a `gap` event, list the jobs again. A client can
    /// resume with `Last-Event-ID` on any node that uses the same job store.
    Watch = GET "/v1/jobs-watch" {
        id: "jobs_watch" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Start after this event; default: the latest event
            from: u64,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<JobEvent> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Lists the queues with their limits, job counts and nodes.
    ListQueues = GET "/v1/queues" {
        id: "queues_list" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<QueuesReport>,
        errors: [errors::READ],
    }

    /// Pauses, resumes, drains or scales a queue on all nodes. Safe to repeat.
    ///
    /// `pause` starts no more jobs. `drain` refuses new jobs and runs the stored ones. `resume` ends
    /// both. `scale` sets limits.
    ChangeQueue = POST "/v1/queues/{name}/{action}" {
        id: "queues_change" in "jobs",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the queue
            name: Segment,
            /// `pause`, `resume`, `drain` or `scale`
            action: Segment,
        },
        query: {
            /// `true`: create the queue if it does not exist
            create: bool,
        },
        body: Optional<Untyped> = "Only for `scale`: the numbers `local_limit`, `global_limit` and `tenant_limit`; `rate` and `tenant_rate`, such as `10/s`; `weights` by tenant. `null` removes a limit",
        response: 200 Json<QueueView>,
        errors: [errors::JOB_WRITE],
    }

    /// Lists the kinds of jobs and workflows, with their defaults and the nodes that run them.
    ListKinds = GET "/v1/job-kinds" {
        id: "jobs_kinds" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<KindsReport>,
        errors: [errors::READ],
    }

    /// Lists the cron entries in plain words, with their next runs.
    ListCron = GET "/v1/cron" {
        id: "cron_list" in "jobs",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<CronReport>,
        errors: [errors::READ],
    }

    /// Runs, pauses, resumes or removes a cron entry.
    ///
    /// `run` enqueues the entry's job now, again with each request. `pause` lasts across restarts.
    /// `resume` continues with the next tick. After `remove`, a node that still defines the entry adds
    /// it again when it starts.
    ChangeCron = POST "/v1/cron/{name}/{action}" {
        id: "cron_change" in "jobs",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Whole(Service::Jobs),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the cron entry
            name: Segment,
            /// `run`, `pause`, `resume` or `remove`
            action: Segment,
        },
        response: 200 Json<CronChangeReport>,
        errors: [errors::JOB_WRITE],
    }
}
