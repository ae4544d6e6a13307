//! Pipelines: their state, audit and dead letters, and an operator's commands.
//!
//! Dead letters hold users' data, so even reading them needs a token with the role `operate`. A change has
//! its arguments in the query, because the audit log records no bodies.

mod bodies;

use std::time::Duration;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Empty, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

const PIPELINE_GRANT: GrantRule = GrantRule::Path(Service::Pipelines, "name");

endpoints! {
    /// Lists the pipelines that the token's grants cover, with their state on each node.
    List = GET "/v1/pipelines" {
        id: "pipelines_list" in "pipelines",
        access: Access::Read,
        grant: GrantRule::Body(Service::Pipelines),
        traffic: Traffic::Critical,
        audit: Audit::Never,
        response: 200 Json<PipelineList>,
        errors: [errors::READ],
    }

    /// Returns the state of a pipeline on each node. It needs no majority.
    Info = GET "/v1/pipelines/{name}" {
        id: "pipelines_info" in "pipelines",
        access: Access::Read,
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        response: 200 Json<PipelineReport>,
        errors: [errors::READ],
    }

    /// Deletes the ledger and the limits of a pipeline that runs nowhere and has no dead letters.
    ///
    /// If the pipeline starts again, a source without a broker is read from its start.
    Remove = DELETE "/v1/pipelines/{name}" {
        id: "pipelines_remove" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        response: 204 Empty = "Removed",
        errors: [errors::PIPELINE_WRITE],
    }

    /// Reports from the ledger whether a message is missing, and names each hole with its cause.
    ///
    /// The status is 200 for every verdict. The pipeline need not run.
    AuditLedger = GET "/v1/pipelines/{name}/audit" {
        id: "pipelines_audit" in "pipelines",
        access: Access::Read,
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        query: {
            /// The length of the interval, which ends now; default: the whole ledger
            since_ms: u64,
        },
        response: 200 Json<PipelineAudit>,
        errors: [errors::READ],
    }

    /// Returns the recent deliveries of a key. Nodes keep them in memory only.
    Trace = GET "/v1/pipelines/{name}/trace" {
        id: "pipelines_trace" in "pipelines",
        access: Access::Read,
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        required: {
            /// The lane, key or id of a message
            key: String,
        },
        response: 200 Json<PipelineTrace>,
        errors: [errors::READ, &[(409, "The pipeline does not run")]],
    }

    /// Starts no further message on any node, also after a restart. Safe to repeat.
    Pause = POST "/v1/pipelines/{name}/pause" {
        id: "pipelines_pause" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        response: 200 Json<PipelineApplied>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Ends a pause, and gives the halted messages their tries again.
    Resume = POST "/v1/pipelines/{name}/resume" {
        id: "pipelines_resume" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        response: 200 Json<PipelineApplied>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Overrides the limits of the definition on each node, also after a restart. Safe to repeat.
    SetLimits = PUT "/v1/pipelines/{name}/limits" {
        id: "pipelines_set_limits" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        query: {
            /// The messages whose steps run at once
            at_once: u32,
            /// The attempts that start per second, such as `100` or `100/s`, or `unlimited`
            rate: String,
        },
        response: 200 Json<PipelineApplied>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Returns to the limits of the definition. A pause continues.
    ResetLimits = DELETE "/v1/pipelines/{name}/limits" {
        id: "pipelines_reset_limits" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        response: 200 Json<PipelineApplied>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Makes dead letters of the messages that have halted a pipeline, so that it continues.
    Skip = POST "/v1/pipelines/{name}/skip" {
        id: "pipelines_skip" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        query: {
            /// Only the messages of this partition
            partition: String,
            /// Only the messages at this position
            position: String,
        },
        response: 200 Json<PipelineApplied>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Makes a log continue at a position. Messages from there on are delivered again.
    ///
    /// Positions that this skips become a hole in the audit.
    Rewind = POST "/v1/pipelines/{name}/rewind" {
        id: "pipelines_rewind" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        required: {
            /// The partition, as the audit names it
            partition: String,
            /// The position, as the audit writes it
            position: String,
        },
        response: 200 Json<PipelineApplied>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Returns a page of dead letters, each with the start of its payload.
    ListDeadLetters = GET "/v1/pipelines/{name}/dead-letters" {
        id: "pipelines_dead_letters" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::OncePer(Duration::from_mins(1)),
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        query: {
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 100; default 100
            limit: u32,
        },
        response: 200 Json<DeadLetterPage>,
        errors: [errors::READ],
    }

    /// Deletes all dead letters that are stored now. Their messages are then lost.
    DeleteDeadLetters = DELETE "/v1/pipelines/{name}/dead-letters" {
        id: "pipelines_delete_dead_letters" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        required: {
            /// Must be `true`
            all: bool,
        },
        response: 200 Json<DeadLettersDeleted>,
        errors: [errors::PIPELINE_WRITE],
    }

    /// Returns a dead letter with its payload, key and headers.
    GetDeadLetter = GET "/v1/pipelines/{name}/dead-letters/{id}" {
        id: "pipelines_dead_letter" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
            /// The id of the dead letter
            id: Segment,
        },
        response: 200 Json<DeadLetterContent>,
        errors: [errors::READ],
    }

    /// Deletes a dead letter. Its message is then lost.
    DeleteDeadLetter = DELETE "/v1/pipelines/{name}/dead-letters/{id}" {
        id: "pipelines_delete_dead_letter" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
            /// The id of the dead letter
            id: Segment,
        },
        response: 204 Empty = "Deleted",
        errors: [errors::PIPELINE_WRITE],
    }

    /// Passes a dead letter through all steps and routes, and deletes it if that succeeds.
    ///
    /// The code is `replay_failed` if it fails again. Other sinks may then have accepted the message.
    Replay = POST "/v1/pipelines/{name}/dead-letters/{id}/replay" {
        id: "pipelines_replay" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
            /// The id of the dead letter
            id: Segment,
        },
        response: 204 Empty = "Replayed and deleted",
        errors: [errors::PIPELINE_WRITE],
    }

    /// Replays the next 100 dead letters, or fewer if they exceed 16 MiB.
    ///
    /// The letters of one lane keep their order. The status is 200 also if some of them fail again.
    ReplayPage = POST "/v1/pipelines/{name}/replay" {
        id: "pipelines_replay_page" in "pipelines",
        access: Access::Token(Role::Operate),
        grant: PIPELINE_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name of the pipeline
            name: Segment,
        },
        query: {
            /// Cursor: the `next` value of the previous page
            after: String,
        },
        response: 200 Json<DeadLettersReplayed>,
        errors: [errors::PIPELINE_WRITE],
    }
}
