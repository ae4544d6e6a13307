//! Lists, creates and removes tables and indexes.

use std::collections::BTreeMap;

use axum::{Json, extract::State, http::StatusCode};
use purlin_api::tables::{self as api, IndexReport, TableDefinition, TableList, TableReport};
use purlin_endpoint::Service;
use purlin_handler::{Caller, Context, Module, Params, Problem, build, verbatim::Body};
use purlin_tables::{
    ColumnType, Definition, IndexInfo, IndexState, Table, TableError, TableInfo, TablesCapability,
};

use super::{
    TableRequest, is_reserved,
    problem::{absent, problem},
};

/// The new type of each listed field. `None` removes the type.
type TypeChanges = BTreeMap<String, Option<ColumnType>>;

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
    Box::pin(define(&request, &definition, &parse_types(&body.types)?)).await
}

fn parse_types(names: &BTreeMap<String, String>) -> Result<TypeChanges, Problem> {
    let parse = |(field, name): (&String, &String)| match ColumnType::parse(name) {
        None if name != "any" => {
            let bound = "text, number, boolean or any";
            let detail = format!("the type of {field:.130?} must be {bound}, not {name:.40?}");
            Err(Problem::bad_input("types", name, bound, detail))
        }
        parsed => Ok((field.clone(), parsed)),
    };
    names.iter().map(parse).collect()
}

async fn info(request: TableRequest) -> Result<Json<TableReport>, Problem> {
    describe(&request.typed_table().await?).await.map_err(problem)
}

async fn describe(table: &Table<purlin_tables::Json>) -> Result<Json<TableReport>, TableError> {
    let types =
        table.column_types().map(|(field, it)| (field.to_owned(), it.to_string())).collect();
    Ok(Json(build!(TableReport { types, ..report(table.info().await?) })))
}

async fn remove(request: TableRequest) -> Result<StatusCode, Problem> {
    if is_reserved(&request.name) && request.name.rsplit('.').next() != Some("_outbox_dead") {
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
    Box::pin(define(&request, &with_index(definition, &fields, is_unique), &TypeChanges::new()))
        .await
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
    types: &TypeChanges,
) -> Result<Json<TableReport>, Problem> {
    let mut table = request
        .context
        .host()
        .service::<TablesCapability>()
        .tables()
        .create(definition)
        .await
        .map_err(problem)?;
    // The table exists now, so a failure to describe it must not say that nothing was done.
    let unknown = |error| problem(purlin_tables::StoreError::Unknown(format!("{error}")).into());
    if !types.is_empty() {
        table = table.declare_types(types).await.map_err(problem)?;
    }
    describe(&table).await.map_err(unknown)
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
