//! Routes for collaboratively edited texts.

use axum::{
    Json,
    body::Body,
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse as _, Response},
};
use purlin_api::state::{self as api, RemovedReport, SpliceRequest, TextReport};
use purlin_core::Advice;
use purlin_handler::{JsonObject, Module, Problem, input::value, problem::absent};
use purlin_replica::{Kind, StateError, TextError, WriteError};

use super::{Family, Target};

#[derive(Debug)]
pub(super) struct Texts;

impl Family for Texts {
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

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetText, _>(text)
        .serve::<api::PutText, _>(put_text)
        .serve::<api::SpliceText, _>(splice)
        .serve::<api::RemoveText, _>(remove_text)
}

async fn text(target: Target<Texts>) -> Result<Response, Problem> {
    let cell = target.set().get(target.name.as_bytes());
    let text = cell.as_ref().and_then(|cell| cell.text());
    let text = text.ok_or_else(|| absent("text", &target.name))?;
    let chars = HeaderValue::from(text.chars());
    let kind = (header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    let headers = [kind, (header::HeaderName::from_static("purlin-chars"), chars)];
    Ok((headers, text.to_string()).into_response())
}

async fn put_text(
    target: Target<Texts>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<TextReport>, Problem> {
    let body = value(&target.context, &headers, body).await?;
    let text = std::str::from_utf8(&body).map_err(|error| {
        Problem::bad_input("body", "(not text)", "UTF-8", format!("the body is not UTF-8: {error}"))
    })?;
    target.changed(target.set().replace_text(target.name.clone(), text)).await
}

async fn splice(target: Target<Texts>, body: JsonObject) -> Result<Json<TextReport>, Problem> {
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

async fn remove_text(target: Target<Texts>) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
