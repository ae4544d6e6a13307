//! Routes for last-writer-wins registers and multi-value registers.

use axum::{Json, body::Body, http::HeaderMap, response::Response};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use purlin_api::state::{self as api, RemovedReport, ValuesReport, WrittenReport};
use purlin_core::Advice;
use purlin_handler::{Module, Problem, input::value, problem::absent, replica::written_response};
use purlin_replica::Kind;

use super::{Family, Target, body::value_response};

#[derive(Debug)]
pub(super) struct Registers;

impl Family for Registers {
    const KINDS: &'static [Kind] = &[Kind::Register];
}

#[derive(Debug)]
pub(super) struct Values;

impl Family for Values {
    const KINDS: &'static [Kind] = &[Kind::MultiValue];
}

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetRegister, _>(register)
        .serve::<api::PutRegister, _>(put_register)
        .serve::<api::RemoveRegister, _>(remove_register)
        .serve::<api::GetValues, _>(values)
        .serve::<api::PutValue, _>(put_value)
        .serve::<api::RemoveValues, _>(remove_values)
}

async fn register(target: Target<Registers>) -> Result<Response, Problem> {
    let cell = target.set().get(target.name.as_bytes());
    let written = cell.as_ref().and_then(|cell| cell.register());
    written
        .map(|it| value_response(&target.context, it))
        .ok_or_else(|| absent("register", &target.name))
}

async fn put_register(
    target: Target<Registers>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let value = value(&target.context, &headers, body).await?;
    let done = target.set().put(target.name.clone(), value, None);
    Ok(written_response(target.written(done, &Advice::Retry).await?))
}

async fn remove_register(target: Target<Registers>) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}

async fn values(target: Target<Values>) -> Result<Json<ValuesReport>, Problem> {
    let cell =
        target.set().get(target.name.as_bytes()).ok_or_else(|| absent("name", &target.name))?;
    let is_text = |value: &&Bytes| std::str::from_utf8(value).is_ok();
    let (text, other): (Vec<&Bytes>, Vec<&Bytes>) = cell.values().partition(is_text);
    Ok(Json(ValuesReport {
        name: target.name,
        values: text.iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect(),
        values_base64: other.iter().map(|it| STANDARD.encode(it)).collect(),
    }))
}

async fn put_value(
    target: Target<Values>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<WrittenReport>, Problem> {
    let value = value(&target.context, &headers, body).await?;
    target.written(target.set().set_value(target.name.clone(), value), &Advice::Retry).await?;
    Ok(Json(WrittenReport { version: None }))
}

async fn remove_values(target: Target<Values>) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
