//! Converts errors of keys, locks and elections to problem documents, and entries to JSON.

use axum::http::StatusCode;
use purlin_api::{kv::KvEntry, text_or_base64};
use purlin_consensus::{CommandError, LogTime, ReadError, machine::Refused};
use purlin_coordination::{
    CoordinationCapability,
    client::{Coordinator, KvError, LockError, RequestError},
    machine::{Entry, limits},
};
use purlin_core::Advice;
use purlin_handler::{ClusterHost, Problem};
use purlin_shards::ShardError;

/// Converts an entry to its JSON form. `now` is the group's log time.
pub(crate) fn entry(key: &str, entry: &Entry, now: Option<LogTime>) -> KvEntry {
    let (value, value_base64) = text_or_base64(&entry.value);
    KvEntry {
        key: key.to_owned(),
        value,
        value_base64,
        version: entry.version,
        created: entry.created,
        modified: entry.modified,
        lease: entry.lease.map(|lease| lease.to_string()),
        expires_in_ms: now
            .zip(entry.until)
            .map(|(now, until)| u64::try_from(now.until(until).as_millis()).unwrap_or(u64::MAX)),
    }
}

/// Returns the client for keys, locks and elections, or 503 if none is configured.
pub fn coordinator(node: &ClusterHost) -> Result<&Coordinator, Problem> {
    node.service::<CoordinationCapability>().coordinator().ok_or_else(not_enabled)
}

/// 503: this node has no coordination group configured.
fn not_enabled() -> Problem {
    let detail = "keys, locks and elections are disabled on this node: set raft.voters";
    Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "not_enabled",
        "Consensus is not enabled on this node",
        detail,
    )
    .with_outcome(purlin_core::Outcome::NotDone, &Advice::RetryElsewhere(None))
}

/// Converts the error of a key to a problem document.
#[must_use]
pub fn kv_problem(error: &KvError) -> Problem {
    match error {
        KvError::Conflict { version, .. } => version_mismatch(*version, error.to_string()),
        KvError::Compacted(_) => Problem::new(
            StatusCode::GONE,
            "compacted",
            "The requested revision was compacted",
            error.to_string(),
        ),
        KvError::Ask(error) => request_problem(error),
        _ => unavailable("refused", error.to_string()),
    }
}

/// Converts the error of managing a sharded store to a problem document.
pub(crate) fn shard_problem(error: &ShardError) -> Problem {
    let text = error.to_string();
    match error {
        ShardError::Invalid(_) => {
            Problem::new(StatusCode::BAD_REQUEST, "bad_input", "Invalid input", text)
        }
        ShardError::NotFound(_) => {
            Problem::new(StatusCode::NOT_FOUND, "no_such_store", "No such store", text)
        }
        ShardError::Disabled => return not_enabled(),
        ShardError::Unknown(_) => Problem::new(
            StatusCode::GATEWAY_TIMEOUT,
            "unknown",
            "The change may still complete",
            text,
        ),
        _ => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "unavailable",
            "The store cannot change now",
            text,
        ),
    }
    .with_outcome(error.outcome(), &error.advice())
}

/// 409: the key does not have the expected version.
pub(crate) fn version_mismatch(version: u64, detail: String) -> Problem {
    let title = "Version mismatch";
    Problem::new(StatusCode::CONFLICT, "version_mismatch", title, detail)
        .with_version((version > 0).then(|| version.to_string()))
}

pub(crate) fn lock_problem(error: &LockError) -> Problem {
    let held = |title| Problem::new(StatusCode::CONFLICT, "held", title, error.to_string());
    match error {
        LockError::Taken { .. } => held("Held by another client"),
        LockError::TimedOut { .. } => held("Timed out in the queue"),
        LockError::Lost(_) => lease_ended("the lease ended while the request was queued"),
        LockError::Ask(error) => return request_problem(error),
        _ => return unavailable("refused", error.to_string()),
    }
    .with_outcome(error.outcome(), &error.advice())
}

/// 410: the lease has ended or never existed.
pub(crate) fn lease_ended(detail: &str) -> Problem {
    Problem::new(StatusCode::GONE, "lease_over", "The lease has ended or does not exist", detail)
}

/// Converts the error of a command or read to a problem document.
#[must_use]
pub fn request_problem(error: &RequestError) -> Problem {
    let problem = match error {
        RequestError::Command(error) => command_problem(error),
        RequestError::Read(error) => read_problem(error),
        _ => unavailable("refused", error.to_string()),
    };
    problem.with_outcome(error.outcome(), &error.advice())
}

fn command_problem(error: &CommandError) -> Problem {
    let text = error.to_string();
    match error {
        CommandError::NoLeader { .. } => unavailable("no_leader", text),
        CommandError::NoQuorum { .. } => unavailable("no_quorum", text),
        CommandError::Refused(refused) => machine_problem(refused),
        CommandError::Full { .. } => unavailable("full", text),
        CommandError::NoSpace { .. } => unavailable("no_space", text),
        CommandError::SessionsFull(_) => unavailable("sessions_full", text),
        CommandError::TooNew { .. } => unavailable("too_new", text),
        CommandError::Stopped { .. } => unavailable("group_stopped", text),
        CommandError::Left { .. } => unavailable("left", text),
        CommandError::Resharding { .. } => unavailable("resharding", text),
        CommandError::Halted { .. } => unavailable("halted", text),
        CommandError::Denied(_) => Problem::new(
            StatusCode::FORBIDDEN,
            "member_denied",
            "The member policy denies it",
            text,
        ),
        CommandError::Unknown => Problem::new(
            StatusCode::GATEWAY_TIMEOUT,
            "unknown",
            "The request timed out with an unknown outcome",
            text,
        ),
        _ => Problem::new(
            StatusCode::BAD_GATEWAY,
            "group_failed",
            "The Raft group failed to process the request",
            text,
        ),
    }
}

/// Converts the error of a read to a problem document.
#[must_use]
pub fn read_problem(error: &ReadError) -> Problem {
    let code = match error {
        ReadError::NoLeader { .. } => "no_leader",
        ReadError::NoQuorum { .. } => "no_quorum",
        ReadError::NotMember { .. } => "not_member",
        ReadError::Left { .. } => "left",
        ReadError::Resharding { .. } => "resharding",
        _ => "not_readable",
    };
    unavailable(code, error.to_string()).with_outcome(error.outcome(), &error.advice())
}

fn unavailable(code: &str, detail: String) -> Problem {
    let title = "The Raft group is unavailable";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, code, title, detail)
}

fn machine_problem(refused: &Refused) -> Problem {
    let text = refused.to_string();
    match refused {
        Refused::AboveLimit { field, .. } if field == "bytes of the value" => {
            Problem::too_large("the value", limits::VALUE_BYTES_MAX)
        }
        Refused::AboveLimit { field, value, limit } => {
            Problem::bad_input(field, &value.to_string(), &format!("at most {limit}"), text)
        }
        Refused::Malformed { field, value, why } => Problem::bad_input(field, value, why, text),
        Refused::OverQuota { field, value, limit } => {
            Problem::new(StatusCode::INSUFFICIENT_STORAGE, "over_quota", "Quota exceeded", text)
                .with_field(field, &value.to_string(), &limit.to_string())
        }
    }
}
