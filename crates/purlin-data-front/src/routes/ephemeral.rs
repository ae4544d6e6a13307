//! Routes for ephemeral values: small, replicated, in-memory values with an optional time to live.

use std::time::Duration;

use axum::{Json, body::Body, extract::State, http::HeaderMap, response::Response};
use purlin_api::{
    ephemeral::{self as api, EphemeralChange, EphemeralReport},
    state::RemovedReport,
    text_or_base64,
};
use purlin_core::HlcTimestamp;
use purlin_handler::{
    Context, Module, Params, Problem,
    input::value,
    page::{Page, pair_key},
    problem::absent,
    replica::{refused, written_response},
};
use purlin_replica::{Change, Kind};

use super::value_response;
use crate::reports::entry;

/// The longest time to live: a year.
const TTL_MS_MAX: u64 = 366 * 24 * 3_600_000;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Get, _>(get)
        .serve::<api::Put, _>(put)
        .serve::<api::Remove, _>(remove)
        .serve::<api::List, _>(list)
        .serve::<api::Watch, _>(watch)
}

async fn get(State(context): State<Context>, params: Params) -> Result<Response, Problem> {
    let key = params.path("key")?;
    let cell = crate::ephemeral_set(context.host()).get(key.as_bytes());
    let written = cell.as_ref().and_then(|cell| cell.register());
    written.map(|written| value_response(&context, written)).ok_or_else(|| absent("key", &key))
}

async fn put(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let key = params.path("key")?;
    let ttl = params.number("ttl_ms", &(1..=TTL_MS_MAX))?.map(Duration::from_millis);
    let expected = version(&params)?;
    let if_absent = params.flag("if_absent")?.unwrap_or(false);
    if if_absent && expected.is_some() {
        let detail = "if_version and if_absent=true are mutually exclusive";
        return Err(Problem::bad_input("if_absent", "true", "one condition", detail));
    }
    let value = value(&context, &headers, body).await?;
    let set = crate::ephemeral_set(context.host());
    let written = match (expected, if_absent) {
        (None, false) => set.put(key, value, ttl),
        (expected, _) => set.put_if(key, value, ttl, expected),
    };
    written.map(written_response).map_err(|error| refused(&error))
}

fn version(params: &Params) -> Result<Option<HlcTimestamp>, Problem> {
    let parse = |text: &str| {
        text.parse::<HlcTimestamp>().map_err(|error| {
            let bound = "a version as in Purlin-Version";
            Problem::bad_input("if_version", text, bound, error.to_string())
        })
    };
    params.get("if_version").map(parse).transpose()
}

async fn remove(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<RemovedReport>, Problem> {
    let key = params.path("key")?;
    let set = crate::ephemeral_set(context.host());
    let done = match version(&params)? {
        Some(expected) => set.remove_if(key, expected),
        None => set.remove_kind(key, Kind::Register),
    };
    Ok(Json(RemovedReport { removed: done.map_err(|error| refused(&error))? }))
}

async fn list(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<EphemeralReport>, Problem> {
    let page = Page::read(&params)?;
    let prefix = params.get("prefix").unwrap_or_default().as_bytes();
    let set = crate::ephemeral_set(context.host());
    let found = set.scan(prefix, page.after.as_deref(), page.limit + 1);
    let written =
        |(key, cell): (bytes::Bytes, purlin_replica::Cell)| Some((key, cell.register()?.clone()));
    let mut rows: Vec<_> = found.into_iter().filter_map(written).collect();
    let next = page.cut(&mut rows, pair_key, |(key, it)| key.len() + it.value.len());
    let now = context.wall();
    let entries = rows.iter().map(|(key, it)| entry(key, it, context.origins(), now)).collect();
    Ok(Json(EphemeralReport { entries, next }))
}

async fn watch(State(context): State<Context>, params: Params) -> Result<Response, Problem> {
    let prefix = params.get("prefix").unwrap_or_default().to_owned();
    let set = crate::ephemeral_set(context.host()).clone();
    super::watch::watch(context, &set, prefix, change_report)
}

fn change_report(context: &Context, change: &Change) -> EphemeralChange {
    let (key, key_base64) = text_or_base64(&change.key);
    let written = change.now.as_ref().and_then(|cell| cell.register());
    let now = written.map(|it| entry(&change.key, it, context.origins(), context.wall()));
    let (cause, told_by) = super::watch::cause(change);
    EphemeralChange { key, key_base64, now, cause, told_by }
}
