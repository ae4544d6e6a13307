//! Error responses, as RFC 9457 problem documents.
//!
//! A status code alone does not show whether a retry is safe. Every error body therefore has a
//! `code` (a stable identifier), an `outcome` (`not_done` or `unknown`) and an `advice` (`retry`,
//! `retry_elsewhere`, `same_request_id_only` or `give_up`). For an invalid input it also has the
//! `field`, its `value` and the violated `bound`.

use std::collections::BTreeMap;

use axum::{
    body::Body,
    http::{HeaderValue, Response, StatusCode, header},
    response::IntoResponse,
};
use purlin_core::{Advice, Outcome};
use serde::{Deserialize, Serialize};
use utoipa::{
    ToSchema,
    openapi::{ContentBuilder, RefOr, ResponseBuilder},
};

/// The media type of a problem document (RFC 9457, section 6.1).
pub const PROBLEM_JSON: &str = "application/problem+json";

/// The body of an error response (RFC 9457).
///
/// Clients branch on `code`, `outcome` and `advice`; `title` and `detail` are for people and may
/// be reworded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProblemDocument {
    /// A URI that names the kind of problem: `urn:purlin:problem:` and the `code`.
    #[serde(rename = "type")]
    pub kind: String,
    /// What `code` means, in words; the same for every occurrence.
    pub title: String,
    /// The HTTP status, repeated for readers that see only the body.
    pub status: u16,
    /// What happened this time, with the values and bounds involved.
    pub detail: String,
    /// A stable, machine-readable error code, such as `token_required`.
    pub code: String,
    /// `not_done`: nothing was changed. `unknown`: the request may have taken effect.
    #[schema(example = "not_done")]
    pub outcome: String,
    /// `retry`, `retry_elsewhere`, `same_request_id_only` or `give_up`.
    #[schema(example = "give_up")]
    pub advice: String,
    /// With `retry_elsewhere`: the node to retry on, if a better one is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice_node: Option<String>,
    /// The input at fault: a query parameter, header, path segment or body field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The offending value, shortened to 120 characters; never a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The violated constraint: a limit with its unit, or the allowed values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bound: Option<String>,
    /// For a body of many messages: how many were published before the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<u64>,
    /// With `version_mismatch`: the current version. Omitted if there is no value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// With `wrong_kind`: the kind that the name holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind_held: Option<String>,
    /// With `wrong_kind`: the kind that the request is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind_asked: Option<String>,
}

/// An error returned by a handler. It is sent as a [`ProblemDocument`].
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    status: StatusCode,
    document: Box<ProblemDocument>,
}

/// A response extension that gives the audit log the result of a failed request.
#[derive(Debug, Clone)]
pub(crate) struct ProblemSummary {
    pub(crate) code: String,
    pub(crate) is_unknown: bool,
}

/// The error code for a wrong bearer token.
pub(crate) const TOKEN_WRONG: &str = "token_wrong";

/// The maximum length of `value` in a document: enough to recognise the input without echoing all
/// of it.
const VALUE_CHARS_MAX: usize = 120;

impl Problem {
    /// Creates a problem with the outcome `not_done` and the advice `give_up`.
    pub(crate) fn new(
        status: StatusCode,
        code: &str,
        title: &str,
        detail: impl Into<String>,
    ) -> Self {
        let document = ProblemDocument {
            kind: format!("urn:purlin:problem:{code}"),
            title: title.to_owned(),
            status: status.as_u16(),
            detail: detail.into(),
            code: code.to_owned(),
            outcome: Outcome::NotDone.as_str().to_owned(),
            advice: Advice::GiveUp.as_str().to_owned(),
            advice_node: None,
            field: None,
            value: None,
            bound: None,
            published: None,
            version: None,
            kind_held: None,
            kind_asked: None,
        };
        Self { status, document: Box::new(document) }
    }

    /// 422: an input is invalid.
    pub(crate) fn bad_input(
        field: &str,
        value: &str,
        bound: &str,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_input", "Invalid input", detail)
            .with_field(field, value, bound)
    }

    /// 413: a body or message exceeds its limit. No part of it was used.
    pub(crate) fn too_large(what: &str, bytes_max: usize) -> Self {
        let mut problem = Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "too_large",
            "A body or message exceeds its limit",
            format!("{what} exceeds limit {bytes_max} bytes"),
        );
        problem.document.field = Some(what.to_owned());
        problem.document.bound = Some(format!("{bytes_max} bytes"));
        problem
    }

    /// Sets the outcome and the retry advice.
    pub(crate) fn with_outcome(mut self, outcome: Outcome, advice: &Advice) -> Self {
        outcome.as_str().clone_into(&mut self.document.outcome);
        advice.as_str().clone_into(&mut self.document.advice);
        self.document.advice_node = match advice {
            Advice::RetryElsewhere(Some(node)) => Some(node.to_string()),
            Advice::RetryElsewhere(None)
            | Advice::Retry
            | Advice::SameRequestIdOnly
            | Advice::GiveUp => None,
        };
        self
    }

    /// Sets the invalid field, its value and the violated bound.
    pub(crate) fn with_field(mut self, field: &str, value: &str, bound: &str) -> Self {
        self.document.field = Some(field.to_owned());
        self.document.value = Some(value.chars().take(VALUE_CHARS_MAX).collect());
        self.document.bound = Some(bound.to_owned());
        self
    }

    /// Sets the number of messages that were published before the error.
    pub(crate) fn with_published(mut self, published: u64) -> Self {
        self.document.published = Some(published);
        self
    }

    /// Sets the current version of the value.
    pub(crate) fn with_version(mut self, version: Option<String>) -> Self {
        self.document.version = version;
        self
    }

    /// Sets the stored kind and the requested kind.
    pub(crate) fn with_kinds(mut self, held: &str, expected: &str) -> Self {
        self.document.kind_held = Some(held.to_owned());
        self.document.kind_asked = Some(expected.to_owned());
        self
    }

    /// Serializes the document.
    pub(crate) fn into_json(self) -> Vec<u8> {
        serde_json::to_vec(&self.document)
            .expect("a problem document holds only strings and numbers")
    }

    pub(crate) fn document(&self) -> &ProblemDocument {
        &self.document
    }
}

/// Defines types that list a family of routes' error responses in the API description.
macro_rules! error_responses {
    ($($(#[$doc:meta])* $name:ident: $statuses:expr;)*) => {$(
        $(#[$doc])*
        pub(crate) struct $name;

        impl utoipa::IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<utoipa::openapi::Response>> {
                described(&$statuses)
            }
        }
    )*};
}

error_responses! {
    /// Requests for tokens and the audit log.
    AccessErrors: [
        ("404", "This node has no such token"),
        ("409", "This node has no data dir, or cannot issue certificates"),
        ("500", "Applied in memory, but not confirmed on disk: outcome `unknown`"),
        ("503", "This node is draining, or cannot read its tokens or its audit log"),
        ("507", "The limit of active tokens is reached"),
    ];
    /// Reads from this node.
    ReadErrors: [
        ("404", "Not found"),
        ("503", "This node is temporarily unable to serve the request"),
    ];
    /// Reads of a replicated value.
    StateReadErrors: [
        ("404", "Not found"),
        ("409", "The name holds another kind of value"),
    ];
    /// Writes to the records of reviews.
    ReviewWriteErrors: [
        ("404", "Check not found"),
        ("408", "The body did not arrive"),
        ("413", "The body is too large"),
        ("500", "Sent to the members, but not on this node's disk: outcome `unknown`"),
        ("503", "This node could not load its records"),
    ];
    /// Writes to replicated state.
    WriteErrors: [
        ("404", "Not found"),
        ("408", "The body did not arrive"),
        ("409", "The name holds another kind of value, or the version does not match"),
        ("413", "The body is too large"),
        ("500", "Applied in memory, but not confirmed on disk: outcome `unknown`"),
        ("503", "The node is draining, or its clock cannot issue a timestamp"),
        ("507", "The key limit is reached"),
    ];
    /// Reads of keys, locks and elections.
    CoordinationReadErrors: [
        ("404", "Not found"),
        ("503", "There is no leader or no majority, or consensus is disabled on this node"),
    ];
    /// Writes to keys, leases, locks and elections.
    CoordinationWriteErrors: [
        ("408", "The body did not arrive"),
        ("409", "The version does not match, or another client is the holder"),
        ("413", "The body is too large"),
        ("502", "The Raft group failed to process the request"),
        ("503", "There is no leader, majority or disk space, or consensus is disabled"),
        ("504", "The request timed out and may have taken effect: outcome `unknown`"),
        ("507", "A quota of the group is exceeded"),
    ];
    /// Changes to presences.
    PresenceWriteErrors: [
        ("408", "The body did not arrive"),
        ("413", "The body is too large"),
        ("503", "This node is temporarily unable to write"),
        ("507", "The presence limit of the node or key is reached"),
    ];
    /// Starts and stops of programs.
    ProgramErrors: [
        ("404", "Program not found"),
        ("408", "The body did not arrive"),
        ("409", "The name is in use with other settings, or no node runs programs"),
        ("413", "The body is too large"),
        ("503", "No node can handle the request now"),
        ("504", "The chosen node did not respond: outcome `unknown`"),
        ("507", "The program limit is reached"),
    ];
    /// Releases and moves of children.
    ChildErrors: [
        ("404", "Supervisor or child not found"),
        ("409", "The child's state does not allow the operation"),
        ("503", "No node can start the child, or its move is unconfirmed"),
    ];
    /// Changes to jobs, queues and workflows.
    JobWriteErrors: [
        ("404", "Not found"),
        ("408", "The body did not arrive"),
        ("409", "The state of the job or queue does not allow the operation"),
        ("413", "The body is too large"),
        ("503", "The job store is unavailable"),
        ("504", "The request may have taken effect: outcome `unknown`"),
        ("507", "The job store or the workflow's inbox is full"),
    ];
    /// Management of Raft groups.
    GroupErrors: [
        ("404", "This node is not a member of the group"),
        ("408", "The body did not arrive"),
        ("409", "The group refuses the operation, or Raft is disabled on this node"),
        ("413", "The body is too large"),
        ("503", "The leader is unreachable or has no majority"),
        ("504", "The outcome is unknown"),
    ];
}

/// Builds the responses for `statuses` and for the errors that every route can return.
fn described(statuses: &[(&str, &str)]) -> BTreeMap<String, RefOr<utoipa::openapi::Response>> {
    let schema = utoipa::openapi::Ref::from_schema_name("ProblemDocument");
    let content = ContentBuilder::new().schema(Some(schema)).build();
    let response = |what: &str| {
        ResponseBuilder::new().description(what).content(PROBLEM_JSON, content.clone()).build()
    };
    let common = [
        ("401", "The token is missing or wrong"),
        ("403", "The token lacks the role or a grant, or a request without a token is foreign"),
        ("422", "Invalid input"),
        ("429", "The token exceeds its rate limit"),
    ];
    common
        .iter()
        .chain(statuses)
        .map(|&(status, what)| (status.to_owned(), response(what).into()))
        .collect()
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response<Body> {
        let (status, has_wrong_token) = (self.status, self.document.code == TOKEN_WRONG);
        let is_unknown = self.document.outcome == Outcome::Unknown.as_str();
        let summary = ProblemSummary { code: self.document.code.clone(), is_unknown };
        let mut response = Response::new(Body::from(self.into_json()));
        response.extensions_mut().insert(summary);
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if status == StatusCode::UNAUTHORIZED {
            // RFC 6750, section 3.1: no error is named when no token was sent.
            let challenge = match has_wrong_token {
                true => "Bearer realm=\"purlin\", error=\"invalid_token\"",
                false => "Bearer realm=\"purlin\"",
            };
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_input_problem_identifies_the_input() {
        let problem =
            Problem::bad_input("buffer", "0", "1 to 65536 messages", "buffer must not be 0");
        let json = serde_json::to_value(problem.document()).unwrap();
        assert_eq!(json["status"], 422);
        assert_eq!(json["type"], "urn:purlin:problem:bad_input");
        assert_eq!(json["field"], "buffer");
        assert_eq!(json["value"], "0");
        assert_eq!(json["bound"], "1 to 65536 messages");
        assert_eq!(json["outcome"], "not_done");
        assert_eq!(json["advice"], "give_up");
        assert!(json.get("published").is_none());
    }

    #[test]
    fn the_challenge_reports_invalid_token_only_if_one_was_sent() {
        let challenge = |code| {
            let problem = Problem::new(StatusCode::UNAUTHORIZED, code, "x", "y");
            let response = problem.into_response();
            response.headers()[header::WWW_AUTHENTICATE].to_str().unwrap().to_owned()
        };
        assert_eq!(challenge("token_required"), "Bearer realm=\"purlin\"");
        assert!(challenge(TOKEN_WRONG).ends_with("error=\"invalid_token\""));
    }

    #[test]
    fn a_long_value_is_shortened_at_a_character_not_inside_one() {
        let problem = Problem::bad_input("topic", &"ü".repeat(500), "x", "y");
        assert_eq!(problem.document().value.as_deref().unwrap().chars().count(), 120);
    }
}
