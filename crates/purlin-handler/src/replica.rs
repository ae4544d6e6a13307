//! Responses and problems of replicated data, in which CRDTs, flags and tokens are stored.

use axum::{
    Json,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin_api::state::WrittenReport;
use purlin_core::{Advice, HlcTimestamp, Outcome};
use purlin_replica::{
    KEY_BYTES_MAX, PATH_KEYS_MAX, ReplicaSet, StateError, TEXT_BYTES_MAX, TextError,
    VALUE_BYTES_MAX, WriteError,
};
use purlin_store::log::AppendError;

use crate::Problem;

/// Builds the response to a write, with the version in both the body and a header.
#[must_use]
pub fn written_response(at: HlcTimestamp) -> Response {
    let version = at.to_string();
    let header = HeaderValue::try_from(&version).expect("a timestamp is ASCII");
    let mut response = Json(WrittenReport { version: Some(version) }).into_response();
    response.headers_mut().insert(header::HeaderName::from_static("purlin-version"), header);
    response
}

/// Converts a replicated state error to a problem.
#[must_use]
pub fn refused(error: &StateError) -> Problem {
    let conflict = |code, title| Problem::new(StatusCode::CONFLICT, code, title, error.to_string());
    let bad = |field, value: &str, bound: &str| {
        Problem::bad_input(field, value, bound, error.to_string())
    };
    let problem = match error {
        StateError::Key(size) => {
            bad("key", &format!("{} bytes", size.0), &format!("1 to {KEY_BYTES_MAX} bytes"))
        }
        StateError::Name => bad("name", "(a zero byte)", "no zero bytes"),
        StateError::Write(WriteError::WrongKind { key, is: held, asked: expected }) => {
            let name = String::from_utf8_lossy(key.key()).into_owned();
            conflict("wrong_kind", "The name holds another kind of value")
                .with_field("name", &name, &format!("a {expected}; it holds a {held}"))
                .with_kinds(held.as_str(), expected.as_str())
        }
        StateError::Write(WriteError::OnlyGrows { key, kind }) => {
            let name = String::from_utf8_lossy(key.key()).into_owned();
            let title = "A grow-only value does not allow removals";
            conflict("only_grows", title).with_field("name", &name, &format!("a {kind} only grows"))
        }
        StateError::Write(WriteError::Text(TextError::OutOfRange { at, chars })) => {
            bad("at", &at.to_string(), &format!("0 to {chars}, the end of the text"))
        }
        StateError::Write(WriteError::Text(TextError::TooLong { .. })) => {
            Problem::too_large("the text", TEXT_BYTES_MAX)
        }
        StateError::Write(WriteError::Text(error)) => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "text_full",
            "The text has too many fragments",
            error.to_string(),
        ),
        StateError::Write(WriteError::Path { keys, .. }) => {
            let bound = format!("1 to {PATH_KEYS_MAX} keys, none empty, {KEY_BYTES_MAX} bytes");
            bad("key", &format!("{keys} keys"), &bound)
        }
        StateError::Write(WriteError::TooLarge { .. }) => {
            Problem::too_large("the value", VALUE_BYTES_MAX)
        }
        StateError::Write(WriteError::Overflow { by, .. }) => {
            let bound = "this node's share stays within 64 bits";
            Problem::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "counter_overflow",
                "Counter overflow",
                error.to_string(),
            )
            .with_field("by", &by.to_string(), bound)
        }
        StateError::Write(WriteError::Overwritten { is, .. }) => {
            conflict("version_mismatch", "Version mismatch")
                .with_version(is.map(|version| version.to_string()))
        }
        StateError::Write(WriteError::OutsideInterest { key, keeps }) => Problem::new(
            StatusCode::MISDIRECTED_REQUEST,
            "outside_interest",
            "This node does not replicate the key",
            error.to_string(),
        )
        .with_field("name", &String::from_utf8_lossy(key.key()), &keeps.to_string()),
        StateError::Full { max, .. } => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "state_full",
            "The key limit is reached",
            error.to_string(),
        )
        .with_field("keys", &error.to_string(), &format!("{max} keys")),
        StateError::Restoring(why) => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "restore_unfinished",
            "A restore has not ended",
            why.clone(),
        ),
        StateError::Leaving => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "draining",
            "This node is leaving the cluster",
            error.to_string(),
        ),
        StateError::Write(_) | StateError::Clock(_) | _ => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "clock_refused",
            "This node's clock cannot issue a timestamp",
            error.to_string(),
        ),
    };
    problem.with_outcome(error.outcome(), &error.advice())
}

/// Waits until earlier writes are on disk, if the set is durable.
///
/// `again` is the retry advice on failure. The write is then still applied in memory and
/// replicated.
pub async fn persisted(set: &ReplicaSet, again: &Advice) -> Result<(), Problem> {
    set.persisted().await.map_err(|error| not_persisted(&error, again))
}

fn not_persisted(error: &AppendError, again: &Advice) -> Problem {
    Problem::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        "not_persisted",
        "The write is not confirmed on disk",
        format!(
            "the write is applied in memory and being replicated, but the disk failed: {error}"
        ),
    )
    .with_outcome(Outcome::Unknown, again)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_flush_has_an_unknown_outcome() {
        let problem = not_persisted(&AppendError::Write("disk full".to_owned()), &Advice::Retry);
        assert_eq!(problem.document().outcome, "unknown");
        assert!(problem.document().detail.contains("disk full"));
    }
}
