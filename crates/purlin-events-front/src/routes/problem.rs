//! Converts the errors of the event store to problem documents.

use axum::http::StatusCode;
use purlin_core::Outcome;
use purlin_events::{Conflict, EventError, StoreError};
use purlin_handler::Problem;
pub(super) use purlin_handler::verbatim::invalid;

type Kind = (StatusCode, &'static str, &'static str);

const INVALID: Kind = (StatusCode::UNPROCESSABLE_ENTITY, "bad_input", "Invalid input");
const TOO_LARGE: Kind =
    (StatusCode::PAYLOAD_TOO_LARGE, "too_large", "A body or message exceeds its limit");

/// 404: `what` does not exist.
pub(super) fn not_found(what: String) -> Problem {
    problem(EventError::NotFound(what))
}

/// 422: a condition belongs to the scope `read`.
pub(super) fn cross_scope(read: &str, appended: &str) -> Problem {
    let detail = format!(
        "a condition on scope {read:.80} cannot guard an append to scope {appended:.80}: keep \
         events that depend on each other in one scope"
    );
    let title = "A condition cannot span scopes";
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "cross_scope", title, detail).with_field(
        "unless.scope",
        read,
        "the scope of the append",
    )
}

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
pub(super) fn problem(error: EventError) -> Problem {
    let (status, code, title) = kind(&error);
    let problem = Problem::new(status, code, title, error.to_string())
        .with_outcome(error.outcome(), &error.advice());
    match &error {
        EventError::Conflict(Conflict::Version { stream, expected, actual }) => problem
            .with_field("stream", stream, &expected.to_string())
            .with_version(Some(actual.to_string())),
        _ => problem,
    }
}

fn kind(error: &EventError) -> Kind {
    let conflict = |code, title| (StatusCode::CONFLICT, code, title);
    match error {
        EventError::Conflict(Conflict::Version { .. }) => {
            conflict("version_mismatch", "The stream has another version")
        }
        EventError::Conflict(Conflict::Condition { .. }) => {
            conflict("condition_matched", "An event matches the condition")
        }
        EventError::Conflict(Conflict::Id { .. }) => {
            conflict("id_reused", "The id belongs to another event")
        }
        EventError::Conflict(Conflict::Deleted { .. }) => {
            conflict("stream_deleted", "The stream was deleted")
        }
        EventError::Conflict(Conflict::Placement { .. }) => {
            conflict("position_taken", "The position or version is taken")
        }
        EventError::Conflict(_) => conflict("wrong_state", "The state does not allow this"),
        EventError::Fenced => conflict("claim_ended", "The batch is no longer claimed"),
        EventError::UnknownType { .. } | EventError::Undecodable(_) => {
            conflict("undecodable", "This node's code cannot read the stored data")
        }
        EventError::NotFound(_) => (StatusCode::NOT_FOUND, "absent", "Not found"),
        EventError::TooLarge { what, .. } => exceeded(what),
        EventError::Store(StoreError::TooLarge(_)) => TOO_LARGE,
        EventError::Store(_) if error.outcome() == Outcome::Unknown => (
            StatusCode::GATEWAY_TIMEOUT,
            "unknown",
            "The request timed out with an unknown outcome",
        ),
        EventError::Store(_) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "events_unavailable",
            "The event store is unavailable",
        ),
        _ => INVALID,
    }
}

/// A smaller request helps with most limits, but not with those of the whole store.
fn exceeded(what: &str) -> Kind {
    let quotas = ["the number of scopes", "the number of subscriptions"];
    if quotas.iter().any(|quota| what.starts_with(quota)) {
        (StatusCode::INSUFFICIENT_STORAGE, "over_quota", "Quota exceeded")
    } else if what.starts_with("the size") || what == "the number of events" {
        TOO_LARGE
    } else {
        INVALID
    }
}
