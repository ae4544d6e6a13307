//! Routes for last-writer-wins registers and multi-value registers.

use axum::{Json, body::Body, http::HeaderMap, response::Response};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use purlin_core::Advice;
use purlin_replica::Kind;

use super::{
    Family, Target,
    body::{value, value_response, written_response},
};
use crate::{
    problem::{Problem, StateReadErrors, WriteErrors},
    shapes::{Binary, RemovedReport, ValuesReport, WrittenReport},
    state::absent,
};

#[derive(Debug)]
pub(in crate::routes) struct Registers;

impl Family for Registers {
    const PREFIX: &'static str = "/v1/registers/";
    const KINDS: &'static [Kind] = &[Kind::Register];
}

#[derive(Debug)]
pub(in crate::routes) struct Values;

impl Family for Values {
    const PREFIX: &'static str = "/v1/values/";
    const KINDS: &'static [Kind] = &[Kind::MultiValue];
}

/// Returns a register's raw value, with the headers `Purlin-Version` and `Purlin-Origin`.
#[utoipa::path(
    get, path = "/v1/registers/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `register`"),
    ),
    responses((status = 200, description = "The value", content_type = "application/octet-stream", body = Binary), StateReadErrors),
)]
pub(in crate::routes) async fn register(target: Target<Registers>) -> Result<Response, Problem> {
    let cell = target.set().get(target.name.as_bytes());
    let written = cell.as_ref().and_then(|cell| cell.register());
    written
        .map(|it| value_response(&target.app, it))
        .ok_or_else(|| absent("register", &target.name))
}

/// Stores the body as a register's value. Of two concurrent writes, the later hybrid timestamp
/// wins.
#[utoipa::path(
    put, path = "/v1/registers/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `register`"),
    ),
    request_body(content = Binary, description = "At most 1 MiB", content_type = "application/octet-stream"),
    responses((status = 200, body = WrittenReport), WriteErrors),
)]
pub(in crate::routes) async fn put_register(
    target: Target<Registers>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let value = value(&target.app, &headers, body).await?;
    let done = target.set().put(target.name.clone(), value, None);
    Ok(written_response(target.written(done, &Advice::Retry).await?))
}

/// Removes a register's value. Writes that this node has not yet received survive.
#[utoipa::path(
    delete, path = "/v1/registers/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `register`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_register(
    target: Target<Registers>,
) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}

/// Returns all values of a multi-value register, or 404 if it has none. There are several after
/// concurrent writes.
#[utoipa::path(
    get, path = "/v1/values/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `multi_value`"),
    ),
    responses((status = 200, body = ValuesReport), StateReadErrors),
)]
pub(in crate::routes) async fn values(
    target: Target<Values>,
) -> Result<Json<ValuesReport>, Problem> {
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

/// Writes a multi-value register, replacing all values that this node has received. A concurrent
/// value is kept alongside until a node that has received both writes again.
#[utoipa::path(
    put, path = "/v1/values/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `multi_value`"),
    ),
    request_body(content = Binary, description = "At most 1 MiB", content_type = "application/octet-stream"),
    responses((status = 200, body = WrittenReport), WriteErrors),
)]
pub(in crate::routes) async fn put_value(
    target: Target<Values>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<WrittenReport>, Problem> {
    let value = value(&target.app, &headers, body).await?;
    target.written(target.set().set_value(target.name.clone(), value), &Advice::Retry).await?;
    Ok(Json(WrittenReport { version: None }))
}

/// Removes all values of a multi-value register that this node has received.
#[utoipa::path(
    delete, path = "/v1/values/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "Always `multi_value`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_values(
    target: Target<Values>,
) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
