//! Reads JSON bodies from their text. `JsonObject` would change the bytes of events and rows.

use axum::{
    extract::{FromRequest, Request},
    http::StatusCode,
};
use purlin_core::text::{self, Nearness};
use serde::de::DeserializeOwned;

use crate::{Context, Problem, input::read_body, json::check_media};

/// Holds the 2 MiB of one append as both `data` and `data_base64`, with the field names of 10,000 events.
const BODY_BYTES_MAX: usize = 8 << 20;

/// A request body that is a JSON object.
#[derive(Debug)]
pub struct Body<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Context> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, context: &Context) -> Result<Self, Problem> {
        let text = receive(request, context).await?;
        match text.trim_ascii_start().bytes().next() {
            None => Err(invalid("the body is empty; this route needs a JSON object")),
            Some(b'{') => parse("body", &text).map(Self),
            Some(_) => Err(invalid("the body is not a JSON object")),
        }
    }
}

async fn receive(request: Request, context: &Context) -> Result<String, Problem> {
    let (head, body) = request.into_parts();
    check_media(&head.headers)?;
    let body = read_body("the request", body, BODY_BYTES_MAX, context.body_within()).await?;
    text::decode(&body).map_err(|error| invalid(format!("invalid body: {error}")))
}

/// Parses `json`, which the error calls `what`.
pub fn parse<T: DeserializeOwned>(what: &str, json: &str) -> Result<T, Problem> {
    serde_json::from_str(json).map_err(|error| explain(what, &error.to_string()))
}

/// 422. The document does not repeat the input, because the data may be personal.
pub fn invalid(detail: impl Into<String>) -> Problem {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_input", "Invalid input", detail)
}

/// Adds the nearest known name to serde's error for an unknown field.
fn explain(what: &str, error: &str) -> Problem {
    let mut names = error.strip_prefix("unknown field `").unwrap_or_default().split('`').step_by(2);
    let unknown = format!("{:.64}", names.next().unwrap_or_default());
    let hint = text::nearest(&unknown, names, Nearness::Similarity(0.8));
    let hint = hint.map(|name| format!("; did you mean `{name:.64}`?")).unwrap_or_default();
    invalid(format!("invalid {what}: {error:.500}{hint}"))
}
