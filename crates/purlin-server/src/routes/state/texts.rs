//! Routes for collaboratively edited texts.

use axum::{
    Json,
    body::Body,
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse as _, Response},
};
use purlin_core::Advice;
use purlin_replica::{Kind, StateError, TextError, WriteError};

use super::{Family, Target, body::value};
use crate::{
    json::JsonObject,
    problem::{Problem, StateReadErrors, WriteErrors},
    shapes::{RemovedReport, SpliceRequest, TextReport},
    state::absent,
};

#[derive(Debug)]
pub(in crate::routes) struct Texts;

impl Family for Texts {
    const PREFIX: &'static str = "/v1/texts/";
    const KINDS: &'static [Kind] = &[Kind::Text];
}

impl Target<Texts> {
    fn chars(&self) -> u64 {
        let cell = self.set().get(self.name.as_bytes());
        cell.as_ref().and_then(|cell| cell.text()).map_or(0, |text| text.chars() as u64)
    }

    async fn changed(&self, done: Result<(), StateError>) -> Result<Json<TextReport>, Problem> {
        // A retry would apply the edit twice.
        self.written(done, &Advice::GiveUp).await?;
        Ok(Json(TextReport { name: self.name.clone(), chars: self.chars() }))
    }
}

/// Returns a text, or 404 if it does not exist. The header `Purlin-Chars` gives its length in
/// characters.
#[utoipa::path(
    get, path = "/v1/texts/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `text`"),
    ),
    responses((status = 200, description = "The text", content_type = "text/plain", body = String), StateReadErrors),
)]
pub(in crate::routes) async fn text(target: Target<Texts>) -> Result<Response, Problem> {
    let cell = target.set().get(target.name.as_bytes());
    let text = cell.as_ref().and_then(|cell| cell.text());
    let text = text.ok_or_else(|| absent("text", &target.name))?;
    let chars = HeaderValue::from(text.chars());
    let kind = (header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    let headers = [kind, (header::HeaderName::from_static("purlin-chars"), chars)];
    Ok((headers, text.to_string()).into_response())
}

/// Replaces a text with the body, which must be UTF-8 of at most 1 MiB. The common prefix and
/// suffix are not rewritten, so concurrent edits in them are kept.
#[utoipa::path(
    put, path = "/v1/texts/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `text`"),
    ),
    request_body(content = String, content_type = "text/plain"),
    responses((status = 200, body = TextReport), WriteErrors),
)]
pub(in crate::routes) async fn put_text(
    target: Target<Texts>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<TextReport>, Problem> {
    let body = value(&target.app, &headers, body).await?;
    let text = std::str::from_utf8(&body).map_err(|error| {
        Problem::bad_input("body", "(not text)", "UTF-8", format!("the body is not UTF-8: {error}"))
    })?;
    target.changed(target.set().replace_text(target.name.clone(), text)).await
}

/// Deletes and inserts characters at one position. The position refers to this node's text when the
/// request arrives, which other edits may have shifted.
///
/// Not idempotent: when the outcome is `unknown`, read the text before repeating.
#[utoipa::path(
    post, path = "/v1/texts/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `text`"),
    ),
    request_body(content = SpliceRequest, content_type = "application/json"),
    responses((status = 200, body = TextReport), WriteErrors),
)]
pub(in crate::routes) async fn splice(
    target: Target<Texts>,
    body: JsonObject,
) -> Result<Json<TextReport>, Problem> {
    let request: SpliceRequest = body.read("{\"at\", \"delete\", \"insert\"}")?;
    let index = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    let (name, set) = (target.name.clone(), target.set());
    let done = match request.at {
        Some(at) => {
            let end = index(at.saturating_add(request.delete));
            set.splice_text(name, index(at)..end, &request.insert)
        }
        None if request.delete == 0 => set.append_text(name, &request.insert),
        None => {
            let chars = index(target.chars());
            let at = chars.saturating_add(1);
            Err(WriteError::from(TextError::OutOfRange { at, chars }).into())
        }
    };
    target.changed(done).await
}

/// Removes the part of a text that this node has received.
#[utoipa::path(
    delete, path = "/v1/texts/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `text`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_text(
    target: Target<Texts>,
) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
