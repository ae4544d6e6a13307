//! The error of a request. It says whether the request may have had its effect.

use std::fmt;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use purlin::core::Outcome;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    /// The request is wrong, and had no effect.
    Invalid(String),
    /// Another request came first, so this one had no effect.
    Conflict(String),
    /// The request had no effect. It is safe to repeat.
    NotDone(String),
    /// The request may have had its effect. Repeat it only if that is harmless.
    Unknown(String),
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub fn new(outcome: Outcome, why: impl fmt::Display) -> Self {
        match outcome {
            Outcome::NotDone => Self::not_done(why),
            Outcome::Unknown => Self::unknown(why),
        }
    }

    pub fn invalid(why: impl fmt::Display) -> Self {
        Self::Invalid(why.to_string())
    }

    pub fn not_done(why: impl fmt::Display) -> Self {
        Self::NotDone(why.to_string())
    }

    pub fn unknown(why: impl fmt::Display) -> Self {
        Self::Unknown(why.to_string())
    }

    /// Adds the variable that has the address of the server, if the server may be the cause.
    pub fn with_server(mut self, variable: Option<&str>) -> Self {
        if let (Self::NotDone(why) | Self::Unknown(why), Some(variable)) = (&mut self, variable) {
            *why = format!("{why}; check {variable} and its server");
        }
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(why) => write!(f, "invalid request: {why}"),
            Self::Conflict(why) => write!(f, "conflict: {why}"),
            Self::NotDone(why) => write!(f, "not done: {why}"),
            Self::Unknown(why) => write!(f, "outcome unknown: {why}"),
        }
    }
}

impl std::error::Error for Error {}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::NotDone(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
        };
        (status, format!("{self}\n")).into_response()
    }
}
