//! Routes for collaboratively edited texts.

use axum::{
    Json,
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use purlin_api::state::{self as api, RemovedReport, SpliceRequest, TextReport};
use purlin_core::{Advice, Fnv1a};
use purlin_handler::{JsonObject, Module, Params, Problem, input::value, problem::absent};
use purlin_replica::{Kind, Splice};

use super::{Family, Target};

#[derive(Debug)]
pub(super) struct Texts;

impl Family for Texts {
    const KINDS: &'static [Kind] = &[Kind::Text];
}

impl Target<Texts> {
    /// Applies the splice that `edit` makes of the current text, if that has the version which the request names.
    async fn edit(
        &self,
        (headers, params): (&HeaderMap, &Params),
        edit: impl FnOnce(&str) -> Splice,
    ) -> Result<Response, Problem> {
        let if_match = headers.get(header::IF_MATCH).map(|it| it.to_str().unwrap_or_default());
        let named = Vec::from_iter(params.get("if_version").into_iter().chain(if_match));
        let mut mismatch = None;
        let done = self.set().edit_text(self.name.clone(), |text| {
            let current = version(text);
            mismatch = Some(current).filter(|current| !named.iter().all(|it| names(it, current)));
            mismatch.is_none().then(|| edit(text))
        });
        if let Some(current) = mismatch {
            let detail = "the text has changed: read it again, and repeat the edit";
            let problem =
                Problem::new(StatusCode::CONFLICT, "version_mismatch", "Version mismatch", detail);
            return Err(problem.with_version(Some(current)));
        }
        // A retry would apply the edit twice.
        let text = self.written(done, &Advice::GiveUp).await?;
        let report = TextReport { name: self.name.clone(), chars: text.chars().count() as u64 };
        Ok((version_headers(&text), Json(report)).into_response())
    }
}

/// An edit means the same in equal texts, so the version is a hash, and any node can compare it.
fn version(text: &str) -> String {
    format!("{:016x}", Fnv1a::hash(text.as_bytes()))
}

fn version_headers(text: &str) -> [(&'static str, String); 2] {
    let version = version(text);
    [("etag", format!("\"{version}\"")), ("purlin-version", version)]
}

/// Whether `tags` is `version`, or a list of entity tags that has it.
fn names(tags: &str, version: &str) -> bool {
    let bare = tags.split(',').map(|it| it.trim().trim_start_matches("W/").trim_matches('"'));
    bare.into_iter().any(|it| it == "*" || it == version)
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
    let text = text.to_string();
    Ok((headers, version_headers(&text), text).into_response())
}

async fn put_text(
    target: Target<Texts>,
    headers: HeaderMap,
    params: Params,
    body: Body,
) -> Result<Response, Problem> {
    let body = value(&target.context, &headers, body).await?;
    let text = std::str::from_utf8(&body).map_err(|error| {
        Problem::bad_input("body", "(not text)", "UTF-8", format!("the body is not UTF-8: {error}"))
    })?;
    target.edit((&headers, &params), |before| Splice::between(before, text)).await
}

async fn splice(
    target: Target<Texts>,
    headers: HeaderMap,
    params: Params,
    body: JsonObject,
) -> Result<Response, Problem> {
    let SpliceRequest { at, delete, insert } = body.read("{\"at\", \"delete\", \"insert\"}")?;
    let index = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    let edit = |text: &str| Splice {
        at: at.map_or_else(|| text.chars().count(), index),
        delete: index(delete),
        insert,
    };
    target.edit((&headers, &params), edit).await
}

async fn remove_text(target: Target<Texts>) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
