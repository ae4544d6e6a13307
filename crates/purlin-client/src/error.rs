//! The errors of a request, each with its outcome.

use purlin_core::{Advice, NodeName, Outcome};
use purlin_http::http::StatusCode;
use serde::Deserialize;

use crate::{node::NodeUrl, request::Request};

/// Why a request did not succeed. [`Error::outcome`] says whether it may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A URL, token, file or value of the caller is invalid. Nothing was sent: correct it.
    #[error("{0}")]
    Invalid(String),
    /// No node accepted a connection, or none responded to a read in time. Nothing changed: retry.
    #[error("{}: {}", if *timed_out { "no node responds" } else { "cannot reach a node" }, failures.join(", "))]
    #[non_exhaustive]
    Unreachable {
        /// The URL of each node, with the reason in parentheses.
        failures: Vec<String>,
        /// Whether a request was still open when the time ended.
        timed_out: bool,
    },
    /// A node, or a proxy before it, responded with an error. The problem states the outcome.
    #[error("{0}")]
    Refused(Box<Problem>),
    /// The response to a read was interrupted or invalid. Nothing changed.
    #[error("{0}")]
    Unreadable(String),
    /// A write was sent, but no valid response arrived. Repeat it only if that is harmless.
    #[error("{0}{mark}", mark = self.outcome().mark())]
    Unknown(String),
}

purlin_core::outcomes!(Error {
    Invalid => NotDone, GiveUp;
    Unreachable | Unreadable => NotDone, Retry;
    Refused(problem) => problem.outcome, problem.advice.clone();
    Unknown => Unknown, SameRequestIdOnly;
});

impl Error {
    /// Returns the node's stable error code, such as `version_mismatch`, `held` or `no_quorum`.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Refused(problem) => problem.code.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn unknown(what: &str) -> Self {
        Self::Unknown(format!("{what}; it may or may not have been done"))
    }
}

/// An error response: a node's problem document (RFC 9457), or the status from a proxy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{detail}{}{mark}",
    code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default(),
    mark = outcome.mark()
)]
#[non_exhaustive]
pub struct Problem {
    /// The node that responded.
    pub node: NodeUrl,
    /// The HTTP status.
    pub status: StatusCode,
    /// The stable error code. It is `None` if the response is not from a node.
    pub code: Option<String>,
    /// The cause, for people. The wording may change.
    pub detail: String,
    /// Whether the request may have taken effect.
    pub outcome: Outcome,
    /// Whether and how the request may be repeated.
    pub advice: Advice,
    /// The input at fault: a query parameter, header, path segment or body field.
    pub field: Option<String>,
    /// With `version_mismatch`: the current version, if there is a value.
    pub version: Option<String>,
    /// For a body of many messages: how many were published before the error.
    pub published: Option<u64>,
}

#[derive(Default, Deserialize)]
struct Document {
    title: Option<String>,
    detail: Option<String>,
    code: Option<String>,
    outcome: Option<String>,
    advice: Option<String>,
    advice_node: Option<String>,
    field: Option<String>,
    version: Option<String>,
    published: Option<u64>,
}

impl Problem {
    /// Interprets the error response to `request`, whose body may be anything.
    pub(crate) fn parse(
        node: &NodeUrl,
        request: &Request,
        status: StatusCode,
        body: &[u8],
    ) -> Self {
        let document: Document = serde_json::from_slice(body).unwrap_or_default();
        let outcome = match document.outcome.as_deref() {
            Some("not_done") => Outcome::NotDone,
            // A proxy also responds with 502 or 504 after it has forwarded the request.
            None if request.is_read() || !status.is_server_error() => Outcome::NotDone,
            _ => Outcome::Unknown,
        };
        let better = document.advice_node.and_then(|name| NodeName::parse(&name).ok());
        let advice = match document.advice.as_deref() {
            Some("retry") => Advice::Retry,
            Some("retry_elsewhere") => Advice::RetryElsewhere(better),
            Some("give_up") => Advice::GiveUp,
            _ if outcome == Outcome::Unknown => Advice::SameRequestIdOnly,
            None if status.is_server_error() => Advice::RetryElsewhere(None),
            _ => Advice::GiveUp,
        };
        let Document { title, detail, code, field, version, published, .. } = document;
        let fallback = || format!("{node}{} responded with {status}", request.path());
        let (node, detail) = (node.clone(), detail.or(title).unwrap_or_else(fallback));
        Self { node, status, code, detail, outcome, advice, field, version, published }
    }

    /// Whether the node is leaving and did nothing, so that another node can take the request.
    pub(crate) fn is_draining(&self) -> bool {
        self.code.as_deref() == Some("draining")
            && self.outcome == Outcome::NotDone
            && self.published.unwrap_or(0) == 0
    }
}
