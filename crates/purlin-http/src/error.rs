//! The errors of a request.

use purlin_core::Outcome;

/// Why a request has no complete response. The text names only the server, because the path and the
/// query may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The connection or the TLS handshake failed. The request was not sent.
    #[error("cannot connect to {server}: {reason}")]
    Connect {
        /// The host and port of the URL.
        server: String,
        /// The innermost error.
        reason: String,
    },
    /// The connection ended before the response began. The request may have been served.
    #[error("no response from {server}: {reason}{mark}", mark = self.outcome().mark())]
    NoResponse {
        /// The host and port of the URL.
        server: String,
        /// The innermost error.
        reason: String,
    },
    /// The connection ended before the body did.
    #[error("incomplete response from {server}: {reason}{mark}", mark = self.outcome().mark())]
    Incomplete {
        /// The host and port of the URL.
        server: String,
        /// The innermost error.
        reason: String,
    },
    /// The body is longer than the caller allowed.
    #[error(
        "response from {server} exceeds limit of {bytes_max} bytes{mark}",
        mark = self.outcome().mark()
    )]
    TooLarge {
        /// The host and port of the URL.
        server: String,
        /// The caller's limit.
        bytes_max: usize,
    },
}

impl Error {
    /// Returns whether the server may have acted on the request.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Connect { .. } => Outcome::NotDone,
            _ => Outcome::Unknown,
        }
    }
}

/// Returns the text of the innermost error. The outer errors of hyper name only a category.
pub(crate) fn cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
