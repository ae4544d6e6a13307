//! Routes for maps and nested maps.

use axum::{Json, body::Body, http::HeaderMap, response::Response};
use bytes::Bytes;
use purlin_core::Advice;
use purlin_replica::{Kind, Map, StampedValue};

use super::{
    Family, Target,
    body::{value, value_response, written_response},
    target::{path_of, path_text},
};
use crate::{
    problem::{Problem, StateReadErrors, WriteErrors},
    shapes::{Binary, MapReport, RemovedReport, WrittenReport},
    state::{Page, absent, entry, pair_key, refused},
};

#[derive(Debug)]
pub(in crate::routes) struct Maps;

impl Family for Maps {
    const PREFIX: &'static str = "/v1/maps/";
    const KINDS: &'static [Kind] = &[Kind::Map, Kind::NestedMap];
    const HAS_ENTRIES: bool = true;
}

impl Target<Maps> {
    fn map(&self) -> Result<Map, Problem> {
        self.set().map(&self.name).map_err(|error| refused(&error))
    }

    fn is_nested(&self) -> bool {
        self.kind == Kind::NestedMap
    }

    /// Returns the values of a nested map after the page's cursor, each with its path as text.
    fn leaves(&self, page: &Page) -> Result<Vec<(Bytes, StampedValue)>, Problem> {
        let after = match &page.after {
            Some(after) => path_of(&String::from_utf8_lossy(after))?,
            None => Vec::new(),
        };
        let cell = self.set().get(self.name.as_bytes()).unwrap_or_default();
        let rest = cell.leaves().filter(|(path, _)| **path > after).take(page.limit + 1);
        Ok(rest.map(|(path, it)| (path_text(path).into(), it.clone())).collect())
    }
}

/// Lists a page of a map's entries in key order, each with its writer and timestamp. An unknown map
/// is empty.
#[utoipa::path(
    get, path = "/v1/maps/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("type" = Option<String>, Query, description = "`map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000; a page also ends at 4 MiB"),
    ),
    responses((status = 200, body = MapReport), StateReadErrors),
)]
pub(in crate::routes) async fn map(target: Target<Maps>) -> Result<Json<MapReport>, Problem> {
    let page = target.page()?;
    let mut found = if target.is_nested() {
        target.leaves(&page)?
    } else {
        target.map()?.entries(page.after.as_deref(), page.limit + 1)
    };
    let next = page.cut(&mut found, pair_key, |(key, written)| key.len() + written.value.len());
    let (origins, now) = (target.app.host.origins(), target.app.host.wall());
    let entries = found.iter().map(|(key, it)| entry(key, it, origins, now)).collect();
    Ok(Json(MapReport { kind: target.word(), name: target.name, entries, next }))
}

/// Removes all entries of a map. Writes that this node has not yet received survive.
#[utoipa::path(
    delete, path = "/v1/maps/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("type" = Option<String>, Query, description = "`map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_map(
    target: Target<Maps>,
) -> Result<Json<RemovedReport>, Problem> {
    if target.is_nested() {
        return target.remove().await;
    }
    target.removed(target.map()?.clear().map(|count| count > 0)).await
}

/// Returns the raw value of a map key, with the headers `Purlin-Version` and `Purlin-Origin`.
#[utoipa::path(
    get, path = "/v1/maps/{name}/{key}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("key" = String, Path, description = "Slashes may be literal or %2F; with the name at most 1,022 bytes. In a `nested_map` a slash separates keys, and %2F is a slash inside a key"),
        ("type" = Option<String>, Query, description = "`map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`"),
    ),
    responses((status = 200, description = "The value", content_type = "application/octet-stream", body = Binary), StateReadErrors),
)]
pub(in crate::routes) async fn field(target: Target<Maps>) -> Result<Response, Problem> {
    let key = target.entry()?;
    let written = if target.is_nested() {
        let cell = target.set().get(target.name.as_bytes()).unwrap_or_default();
        cell.leaf(&target.path()?).cloned()
    } else {
        target.map()?.get(&key)
    };
    Ok(value_response(&target.app, &written.ok_or_else(|| absent("key", &key))?))
}

/// Stores the body as the value of a map key. A write wins over a concurrent removal. Of two
/// concurrent writes, the later hybrid timestamp wins. In a `nested_map`, the write replaces the
/// value or submap that this node has at that path.
#[utoipa::path(
    put, path = "/v1/maps/{name}/{key}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("key" = String, Path, description = "Slashes may be literal or %2F; with the name at most 1,022 bytes. In a `nested_map` a slash separates keys, and %2F is a slash inside a key"),
        ("type" = Option<String>, Query, description = "`map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`"),
    ),
    request_body(content = Binary, description = "At most 1 MiB", content_type = "application/octet-stream"),
    responses((status = 200, body = WrittenReport), WriteErrors),
)]
pub(in crate::routes) async fn put_field(
    target: Target<Maps>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let value = value(&target.app, &headers, body).await?;
    let done = if target.is_nested() {
        target.set().put_at(target.name.clone(), target.path()?, value)
    } else {
        target.map()?.put(target.entry()?, value)
    };
    Ok(written_response(target.written(done, &Advice::Retry).await?))
}

/// Removes a map key, or a value or whole submap of a `nested_map`. Writes that this node has not
/// yet received survive.
#[utoipa::path(
    delete, path = "/v1/maps/{name}/{key}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("key" = String, Path, description = "Slashes may be literal or %2F; with the name at most 1,022 bytes. In a `nested_map` a slash separates keys, and %2F is a slash inside a key"),
        ("type" = Option<String>, Query, description = "`map` (any size) or `nested_map` (at most 1 MiB); default: the existing type, else `map`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_field(
    target: Target<Maps>,
) -> Result<Json<RemovedReport>, Problem> {
    let done = if target.is_nested() {
        target.set().remove_at(target.name.clone(), target.path()?)
    } else {
        target.map()?.remove(target.entry()?)
    };
    target.removed(done).await
}
