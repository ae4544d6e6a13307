//! Routes for ephemeral values: small, replicated, in-memory values with an optional time to live.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, Uri},
    response::Response,
};
use purlin_core::HlcTimestamp;
use purlin_replica::{Change, Kind};

use super::state::{path_suffix, value, value_response, written_response};
use crate::{
    app::App,
    input::Params,
    problem::{Problem, ReadErrors, WriteErrors},
    shapes::{Binary, EphemeralChange, EphemeralReport, RemovedReport},
    state::{Page, absent, entry, pair_key, refused, text_or_base64},
};

const PREFIX: &str = "/v1/ephemeral/";

/// The longest time to live: a year.
const TTL_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Returns a raw value, with the headers `Purlin-Version`, `Purlin-Origin` and
/// `Purlin-Expires-In-Ms`.
#[utoipa::path(
    get, path = "/v1/ephemeral/{key}", tag = "ephemeral", operation_id = "ephemeral_get", security((), ("token" = [])),
    params(("key" = String, Path, description = "Slashes may be literal or %2F")),
    responses((status = 200, description = "The value", content_type = "application/octet-stream", body = Binary), ReadErrors),
)]
pub(super) async fn get(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    let key = path_suffix(&uri, PREFIX)?;
    let cell = app.host.ephemeral().get(key.as_bytes());
    let written = cell.as_ref().and_then(|cell| cell.register());
    written.map(|written| value_response(&app, written)).ok_or_else(|| absent("key", &key))
}

/// Stores the body as the value of a key. Conditions are checked only against this node's replica.
/// Writes on both sides of a partition may succeed, and the later one wins.
#[utoipa::path(
    put, path = "/v1/ephemeral/{key}", tag = "ephemeral", operation_id = "ephemeral_put", security((), ("token" = [])),
    params(
        ("key" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("ttl_ms" = Option<u64>, Query, description = "Time to live in milliseconds, from 1 ms to a year; default: no expiry"),
        ("if_version" = Option<String>, Query, description = "Only if the key currently has this version"),
        ("if_absent" = Option<bool>, Query, description = "`true`: only if there is no value"),
    ),
    request_body(content = Binary, description = "At most 1 MiB", content_type = "application/octet-stream"),
    responses((status = 200, body = crate::shapes::WrittenReport), WriteErrors),
)]
pub(super) async fn put(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["ttl_ms", "if_version", "if_absent"])?;
    let key = path_suffix(&uri, PREFIX)?;
    let ttl = params.number("ttl_ms", &(1..=TTL_MS_MAX))?.map(Duration::from_millis);
    let expected = version(&params)?;
    let if_absent = params.flag("if_absent")?.unwrap_or(false);
    if if_absent && expected.is_some() {
        let detail = "if_version and if_absent=true are mutually exclusive";
        return Err(Problem::bad_input("if_absent", "true", "one condition", detail));
    }
    let value = value(&app, &headers, body).await?;
    let set = app.host.ephemeral();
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

/// Removes a value. Writes that this node has not yet received survive.
#[utoipa::path(
    delete, path = "/v1/ephemeral/{key}", tag = "ephemeral", operation_id = "ephemeral_remove", security((), ("token" = [])),
    params(
        ("key" = String, Path, description = "The key"),
        ("if_version" = Option<String>, Query, description = "Only if the key currently has this version"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(super) async fn remove(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<RemovedReport>, Problem> {
    let params = Params::read(&uri, &["if_version"])?;
    let key = path_suffix(&uri, PREFIX)?;
    let set = app.host.ephemeral();
    let done = match version(&params)? {
        Some(expected) => set.remove_if(key, expected),
        None => set.remove_kind(key, Kind::Register),
    };
    Ok(Json(RemovedReport { removed: done.map_err(|error| refused(&error))? }))
}

/// Lists a page of the values whose keys start with a prefix, in key order.
#[utoipa::path(
    get, path = "/v1/ephemeral", tag = "ephemeral", operation_id = "ephemeral_list", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only keys with this prefix"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000; a page also ends at 4 MiB"),
    ),
    responses((status = 200, body = EphemeralReport), ReadErrors),
)]
pub(super) async fn list(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<EphemeralReport>, Problem> {
    let params = Params::read(&uri, &["prefix", "after", "limit"])?;
    let page = Page::read(&params)?;
    let prefix = params.get("prefix").unwrap_or_default().as_bytes();
    let set = app.host.ephemeral();
    let found = set.scan(prefix, page.after.as_deref(), page.limit + 1);
    let written =
        |(key, cell): (bytes::Bytes, purlin_replica::Cell)| Some((key, cell.register()?.clone()));
    let mut rows: Vec<_> = found.into_iter().filter_map(written).collect();
    let next = page.cut(&mut rows, pair_key, |(key, it)| key.len() + it.value.len());
    let now = app.host.wall();
    let entries = rows.iter().map(|(key, it)| entry(key, it, app.host.origins(), now)).collect();
    Ok(Json(EphemeralReport { entries, next }))
}

/// Streams changes to ephemeral values.
///
/// Events: `ready` once, then `change`. A `lag` event means that the client was too slow and missed
/// changes: list the prefix again. Changes before `ready` are not sent, so list the prefix to get
/// the initial state.
#[utoipa::path(
    get, path = "/v1/ephemeral-watch", tag = "ephemeral", operation_id = "ephemeral_watch", security((), ("token" = [])),
    params(("prefix" = Option<String>, Query, description = "Only keys with this prefix")),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = EphemeralChange),
        ReadErrors,
    ),
)]
pub(super) async fn watch(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["prefix"])?;
    let prefix = params.get("prefix").unwrap_or_default().to_owned();
    let set = app.host.ephemeral().clone();
    super::watch::watch(app, &set, prefix, change_report)
}

fn change_report(app: &App, change: &Change) -> EphemeralChange {
    let (key, key_base64) = text_or_base64(&change.key);
    let written = change.now.as_ref().and_then(|cell| cell.register());
    let now = written.map(|it| entry(&change.key, it, app.host.origins(), app.host.wall()));
    let (cause, told_by) = super::watch::cause(change);
    EphemeralChange { key, key_base64, now, cause, told_by }
}
