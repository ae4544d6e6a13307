//! Routes that read and write the keys of tenants, and the global keys.

use axum::{Json, body::Body, extract::State, http::HeaderMap};
use purlin_api::{
    cells::{self as api, CellChanged, CellKey, CellKeyPage, CellKeyWritten},
    text_or_base64,
};
use purlin_cells::{Entry, Store};
use purlin_handler::{Context, Module, Params, Problem, input::value, problem::absent};

use super::{Reply, cells, changed, problem};

const PAGE_KEYS: usize = 1_000;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListRegional, _>(list::<true>)
        .serve::<api::GetRegional, _>(get::<true>)
        .serve::<api::PutRegional, _>(put::<true>)
        .serve::<api::RemoveRegional, _>(remove::<true>)
        .serve::<api::ListGlobal, _>(list::<false>)
        .serve::<api::GetGlobal, _>(get::<false>)
        .serve::<api::PutGlobal, _>(put::<false>)
        .serve::<api::RemoveGlobal, _>(remove::<false>)
}

/// Returns the store of `path`, the `TENANT/` that begins it, and the rest.
fn split<'a>(
    context: &Context,
    params: &Params,
    path: &'a str,
    is_regional: bool,
) -> Result<(Store, &'a str, &'a str), Problem> {
    if !is_regional {
        return Ok((cells(context).global(), "", path));
    }
    let (tenant, key) = path.split_once('/').ok_or_else(|| {
        let detail = format!("{path:.80?} has no tenant: write TENANT/KEY, or use a global key");
        Problem::bad_input("key", path, "TENANT/KEY", detail)
    })?;
    let store = match params.flag("copy")? {
        Some(true) => cells(context).copy_of(tenant),
        _ => cells(context).tenant(tenant),
    };
    Ok((store, &path[..=tenant.len()], key))
}

fn report(tenant: &str, entry: &Entry) -> CellKey {
    let mut report = CellKey::default();
    (report.key, report.version) = (format!("{tenant}{}", entry.key), entry.version.to_string());
    (report.value, report.value_base64) = text_or_base64(&entry.value);
    report
}

async fn list<const IS_REGIONAL: bool>(
    State(context): State<Context>,
    params: Params,
) -> Reply<CellKeyPage> {
    let (store, tenant, prefix) =
        split(&context, &params, params.get("prefix").unwrap_or_default(), IS_REGIONAL)?;
    let entries = store.scan(prefix, params.get("after"), PAGE_KEYS).await.map_err(problem)?;
    let mut page = CellKeyPage::default();
    if let Some(last) = entries.last() {
        let more = store.scan(prefix, Some(&last.key), 1).await.map_err(problem)?;
        page.next = more.first().map(|_| last.key.clone());
    }
    page.entries = entries.iter().map(|entry| report(tenant, entry)).collect();
    Ok(Json(page))
}

async fn get<const IS_REGIONAL: bool>(
    State(context): State<Context>,
    params: Params,
) -> Reply<CellKey> {
    let path = params.path("key")?;
    let (store, tenant, key) = split(&context, &params, &path, IS_REGIONAL)?;
    let entry = store.get(key).await.map_err(problem)?;
    entry.map(|entry| Json(report(tenant, &entry))).ok_or_else(|| absent("key", &path))
}

async fn put<const IS_REGIONAL: bool>(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Reply<CellKeyWritten> {
    let (path, version) = (params.path("key")?, params.number("if_version", &(0..=u64::MAX))?);
    let (store, _, key) = split(&context, &params, &path, IS_REGIONAL)?;
    let value = value(&context, &headers, body).await?;
    let written = match version {
        Some(version) => store.put_if(key, value, version).await,
        None => store.put(key, value).await,
    };
    let mut report = CellKeyWritten::default();
    report.version = written.map_err(problem)?.to_string();
    Ok(Json(report))
}

async fn remove<const IS_REGIONAL: bool>(
    State(context): State<Context>,
    params: Params,
) -> Reply<CellChanged> {
    let (path, version) = (params.path("key")?, params.number("if_version", &(0..=u64::MAX))?);
    let (store, _, key) = split(&context, &params, &path, IS_REGIONAL)?;
    changed(store.delete(key, version).await)
}
