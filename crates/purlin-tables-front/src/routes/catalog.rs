//! Lists, creates and removes tables and indexes.

use axum::{Json, extract::State, http::StatusCode};
use purlin_api::tables::{self as api, IndexReport, TableDefinition, TableList, TableReport};
use purlin_endpoint::Service;
use purlin_handler::{Caller, Context, Module, Params, Problem, build, verbatim::Body};
use purlin_tables::{Definition, IndexInfo, IndexState, TableError, TableInfo, TablesCapability};

use super::{
    TableRequest, is_reserved,
    problem::{absent, problem},
};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::Create, _>(create)
        .serve::<api::Info, _>(info)
        .serve::<api::Remove, _>(remove)
        .serve::<api::AddIndex, _>(add_index)
        .serve::<api::RemoveIndex, _>(remove_index)
}

async fn list(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
) -> Result<Json<TableList>, Problem> {
    let (tables, permissions) =
        (context.host().service::<TablesCapability>().tables(), caller.credential().permissions());
    let is_partial = params.flag("partial")?.unwrap_or(false);
    let (all, mut failures) = tables.list_available().await.map_err(problem)?;
    let unavailable = failures.keys().cloned().collect();
    if let Some((_, error)) = failures.pop_first().filter(|_| !is_partial || all.is_empty()) {
        return Err(problem(error));
    }
    let covered = all.into_iter().filter(|table| permissions.covers(Service::Tables, &table.name));
    let (store, tables) = (tables.store().to_owned(), covered.map(report).collect());
    Ok(Json(build!(TableList { store, tables, unavailable })))
}

async fn create(
    request: TableRequest,
    Body(body): Body<TableDefinition>,
) -> Result<Json<TableReport>, Problem> {
    let mut definition = Definition::new(&request.name, &body.key);
    for index in &body.indexes {
        definition = with_index(definition, &index.fields, index.unique);
    }
    Box::pin(define(&request, &definition)).await
}

async fn info(request: TableRequest) -> Result<Json<TableReport>, Problem> {
    Ok(Json(report(request.table().await?.info().await.map_err(problem)?)))
}

async fn remove(request: TableRequest) -> Result<StatusCode, Problem> {
    if is_reserved(&request.name) {
        let name = &request.name;
        return Err(problem(TableError::Invalid(format!(
            "cannot remove {name:.120}: Purlin needs it to refuse repeated and stale writes"
        ))));
    }
    request
        .context
        .host()
        .service::<TablesCapability>()
        .tables()
        .remove(&request.name)
        .await
        .map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn add_index(request: TableRequest) -> Result<Json<TableReport>, Problem> {
    let (fields, is_unique) = (fields(&request)?, request.is_set("unique")?);
    let definition = Definition::new(&request.name, request.table().await?.key());
    Box::pin(define(&request, &with_index(definition, &fields, is_unique))).await
}

async fn remove_index(request: TableRequest) -> Result<StatusCode, Problem> {
    let fields = fields(&request)?;
    match request.table().await?.remove_index(fields).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(TableError::NotFound(detail)) => Err(absent(detail)),
        Err(error) => Err(problem(error)),
    }
}

fn fields(request: &TableRequest) -> Result<Vec<String>, Problem> {
    Ok(request.params.path("fields")?.split(',').map(str::to_owned).collect())
}

fn with_index(definition: Definition, fields: &[String], is_unique: bool) -> Definition {
    if is_unique { definition.unique(fields) } else { definition.index(fields) }
}

async fn define(
    request: &TableRequest,
    definition: &Definition,
) -> Result<Json<TableReport>, Problem> {
    let table = request
        .context
        .host()
        .service::<TablesCapability>()
        .tables()
        .create(definition)
        .await
        .map_err(problem)?;
    // The table exists now, so a failure to describe it must not say that nothing was done.
    let unknown = |error| problem(purlin_tables::StoreError::Unknown(format!("{error}")).into());
    Ok(Json(report(table.info().await.map_err(unknown)?)))
}

fn report(info: TableInfo) -> TableReport {
    let TableInfo { name, key, version, rows, bytes, revision, indexes, .. } = info;
    let indexes = indexes.into_iter().map(index_report).collect();
    build!(TableReport { name, key, version, rows, bytes, revision, indexes })
}

fn index_report(index: IndexInfo) -> IndexReport {
    let IndexInfo { fields, is_unique: unique, state, built, lacking, .. } = index;
    let (state, reason) = match state {
        IndexState::Ready => ("ready", None),
        IndexState::Waiting(why) => ("waiting", Some(why)),
        IndexState::Failed(why) => ("failed", Some(why)),
        _ => ("building", None),
    };
    build!(IndexReport { fields, unique, state: state.to_owned(), reason, built, lacking })
}
