//! Routes for maps and nested maps.

use axum::{Json, body::Body, http::HeaderMap, response::Response};
use bytes::Bytes;
use purlin_api::state::{self as api, MapReport, RemovedReport};
use purlin_core::Advice;
use purlin_handler::{
    Module, Problem,
    input::value,
    page::{Page, pair_key},
    problem::absent,
    replica::{refused, written_response},
};
use purlin_replica::{Kind, Map, StampedValue};

use super::{
    Family, Target,
    body::value_response,
    target::{path_of, path_text},
};
use crate::reports::entry;

#[derive(Debug)]
pub(super) struct Maps;

impl Family for Maps {
    const KINDS: &'static [Kind] = &[Kind::Map, Kind::NestedMap];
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

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetMap, _>(map)
        .serve::<api::RemoveMap, _>(remove_map)
        .serve::<api::GetField, _>(field)
        .serve::<api::PutField, _>(put_field)
        .serve::<api::RemoveField, _>(remove_field)
}

async fn map(target: Target<Maps>) -> Result<Json<MapReport>, Problem> {
    let page = target.page()?;
    let mut found = if target.is_nested() {
        target.leaves(&page)?
    } else {
        target.map()?.entries(page.after.as_deref(), page.limit + 1)
    };
    let next = page.cut(&mut found, pair_key, |(key, written)| key.len() + written.value.len());
    let (origins, now) = (target.context.origins(), target.context.wall());
    let entries = found.iter().map(|(key, it)| entry(key, it, origins, now)).collect();
    Ok(Json(MapReport { kind: target.word(), name: target.name, entries, next }))
}

async fn remove_map(target: Target<Maps>) -> Result<Json<RemovedReport>, Problem> {
    if target.is_nested() {
        return target.remove().await;
    }
    target.removed(target.map()?.clear().map(|count| count > 0)).await
}

async fn field(target: Target<Maps>) -> Result<Response, Problem> {
    let key = target.entry()?;
    let written = if target.is_nested() {
        let cell = target.set().get(target.name.as_bytes()).unwrap_or_default();
        cell.leaf(&target.path()?).cloned()
    } else {
        target.map()?.get(&key)
    };
    Ok(value_response(&target.context, &written.ok_or_else(|| absent("key", &key))?))
}

async fn put_field(
    target: Target<Maps>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let value = value(&target.context, &headers, body).await?;
    let done = if target.is_nested() {
        target.set().put_at(target.name.clone(), target.path()?, value)
    } else {
        target.map()?.put(target.entry()?, value)
    };
    Ok(written_response(target.written(done, &Advice::Retry).await?))
}

async fn remove_field(target: Target<Maps>) -> Result<Json<RemovedReport>, Problem> {
    let done = if target.is_nested() {
        target.set().remove_at(target.name.clone(), target.path()?)
    } else {
        target.map()?.remove(target.entry()?)
    };
    target.removed(done).await
}
