//! Converts the errors of tables to problem documents.

use axum::http::StatusCode;
use purlin_core::Outcome;
use purlin_handler::Problem;
use purlin_tables::{StoreError, TableError};

const MISMATCH: Kind = (StatusCode::CONFLICT, "version_mismatch", "The row has another revision");
/// How the errors begin whose limits belong to a node or a group. A smaller request does not help.
const QUOTAS: [&str; 2] = ["the number of groups", "the group has"];

type Kind = (StatusCode, &'static str, &'static str);

/// 404: a row or an index does not exist.
pub(super) fn absent(detail: String) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "absent", "Not found", detail)
}

/// 409: a row does not meet a condition. `revision` is `None` if it does not exist.
pub(super) fn mismatch(table: &str, key: &str, revision: Option<u64>) -> Problem {
    let state = match revision {
        None => "does not exist".to_owned(),
        Some(0) => "was written by an earlier operation".to_owned(),
        Some(revision) => format!("exists, with revision {revision}"),
    };
    let (status, code, title) = MISMATCH;
    Problem::new(status, code, title, format!("the row {key:.100} of {table} {state}"))
        .with_version(revision.filter(|revision| *revision > 0).map(|it| it.to_string()))
}

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
pub(super) fn problem(error: TableError) -> Problem {
    let (status, code, title) = kind(&error);
    let revision = match error {
        TableError::Mismatch { actual: actual @ 1.., .. } => Some(actual.to_string()),
        _ => None,
    };
    Problem::new(status, code, title, error.to_string())
        .with_outcome(error.outcome(), &error.advice())
        .with_version(revision)
}

fn kind(error: &TableError) -> Kind {
    let conflict = |code, title| (StatusCode::CONFLICT, code, title);
    let invalid = |code, title| (StatusCode::UNPROCESSABLE_ENTITY, code, title);
    let unavailable = |code, title| (StatusCode::SERVICE_UNAVAILABLE, code, title);
    match error {
        TableError::NotFound(_) => (StatusCode::NOT_FOUND, "no_such_table", "No such table"),
        TableError::Mismatch { .. } => MISMATCH,
        TableError::Duplicate(_) => conflict("duplicate", "A unique index has the value"),
        TableError::NewerVersion(_) => conflict("newer_version", "The row has a newer version"),
        TableError::Undecodable(_) => conflict("undecodable", "A stored row cannot be read"),
        TableError::IndexNotReady(_) => conflict("index_not_ready", "The index is not ready"),
        TableError::Fenced { .. } => conflict("fenced", "The fencing token is stale"),
        TableError::NeedsScan(_) => invalid("needs_scan", "No index narrows the query"),
        TableError::CrossGroup(_) => invalid("cross_group", "A transaction cannot span groups"),
        TableError::TooLarge(why) if QUOTAS.iter().any(|quota| why.starts_with(quota)) => {
            (StatusCode::INSUFFICIENT_STORAGE, "over_quota", "Quota exceeded")
        }
        TableError::TooLarge(_) | TableError::Store(StoreError::TooLarge(_)) => {
            (StatusCode::PAYLOAD_TOO_LARGE, "too_large", "A body or message exceeds its limit")
        }
        TableError::TimedOut(_) => unavailable("timed_out", "The transaction did not end in time"),
        TableError::Store(_) if error.outcome() == Outcome::Unknown => (
            StatusCode::GATEWAY_TIMEOUT,
            "unknown",
            "The request timed out with an unknown outcome",
        ),
        TableError::Store(_) => unavailable("tables_unavailable", "The tables are unavailable"),
        _ => invalid("bad_input", "Invalid input"),
    }
}
