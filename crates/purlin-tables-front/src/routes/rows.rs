//! Reads, writes and deletes single rows.

use std::time::Duration;

use purlin_api::tables::{
    self as api, RawJson, RowDeleted, RowMetadata, RowOperation, RowWritten, TableRow,
};
use purlin_handler::{
    Module, Problem, build,
    verbatim::{Body, invalid, parse},
};
use purlin_tables::{Comparison, Entry, Json, Table, Write};

use super::{
    TableRequest,
    fields::UniqueFields,
    problem::{absent, mismatch, problem},
    query::metadata,
};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Get, _>(get)
        .serve::<api::Put, _>(put)
        .serve::<api::Delete, _>(delete)
}

/// The key in a request's parameters.
enum Key<'a> {
    Exact(Json),
    /// The text that was typed for each field.
    Typed(Vec<&'a str>),
}

impl<'a> Key<'a> {
    fn of(request: &'a TableRequest) -> Result<Self, Problem> {
        let typed: Vec<_> = request.params.all("key").collect();
        match (request.params.get("key_json"), typed.is_empty()) {
            (Some(json), true) => Json::parse(json)
                .map(Self::Exact)
                .map_err(|why| Problem::bad_input("key_json", json, "JSON", why.to_string())),
            (None, false) => Ok(Self::Typed(typed)),
            _ => Err(invalid("give either key or key_json")),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Exact(json) => json.to_string(),
            Self::Typed(typed) => typed.join(","),
        }
    }

    /// Reads the row. Text sorts last, so a typed key finds the number before the text.
    async fn find(
        &self,
        request: &TableRequest,
        table: &Table<Json>,
    ) -> Result<Option<Entry<Json>>, Problem> {
        let (read, fields) = (request.consistency()?, table.key());
        let typed = match self {
            Self::Exact(key) => return table.entry(key).read(read).await.map_err(problem),
            Self::Typed(typed) if typed.len() == fields.len() => typed,
            Self::Typed(typed) => {
                let bound = format!("one value for each of {}", fields.join(", "));
                let detail = format!("a key of {} is {bound}, not {}", table.name(), typed.len());
                return Err(Problem::bad_input("key", &self.text(), &bound, detail));
            }
        };
        let mut query = table.query().read(read).limit(1);
        for (field, text) in fields.iter().zip(typed) {
            query = query.where_text(field, Comparison::Eq, text);
        }
        loop {
            let mut page = Box::pin(query.page()).await.map_err(problem)?;
            match page.next.filter(|_| page.rows.is_empty()) {
                Some(next) => query = query.after(&next),
                None => return Ok(page.rows.pop()),
            }
        }
    }
}

async fn get(request: TableRequest) -> Result<axum::Json<TableRow>, Problem> {
    let (key, table) = (Key::of(&request)?, request.table().await?);
    let missing =
        || absent(format!("{} has no row with the key {:.100}", table.name(), key.text()));
    let entry = key.find(&request, &table).await?.ok_or_else(missing)?;
    let RowMetadata { revision, version, expires_in_ms, .. } = metadata(&entry);
    let row = entry.row.as_str().into();
    Ok(axum::Json(build!(TableRow { row, revision, version, expires_in_ms })))
}

async fn put(
    request: TableRequest,
    Body(row): Body<RawJson>,
) -> Result<axum::Json<RowWritten>, Problem> {
    let row = parse_row(&row)?;
    let options = build!(RowOperation {
        if_revision: request.number("if_revision")?,
        if_absent: request.is_set("if_absent")?,
        ttl_ms: request.number("ttl_ms")?,
        permanent: request.is_set("permanent")?,
        version: request.params.number("version", &(1..=u32::MAX))?,
    });
    let expected = expected(&options)?;
    let write = write(&request.typed_table().await?, &row, &options)?;
    let revision = expected.into_iter().fold(write, Write::if_revision).await.map_err(problem)?;
    Ok(axum::Json(build!(RowWritten { revision })))
}

async fn delete(request: TableRequest) -> Result<axum::Json<RowDeleted>, Problem> {
    let (key, expected) = (Key::of(&request)?, request.number("if_revision")?);
    let table = request.table().await?;
    let exact = match key {
        Key::Exact(exact) => exact,
        Key::Typed(_) => match (key.find(&request, &table).await?, expected) {
            (Some(entry), _) => table.key_of(&entry.row).map_err(problem)?,
            (None, Some(1..)) => return Err(mismatch(table.name(), &key.text(), None)),
            (None, _) => return Ok(axum::Json(RowDeleted::default())),
        },
    };
    let write = expected.into_iter().fold(table.delete(&exact), Write::if_revision);
    Ok(axum::Json(build!(RowDeleted { removed: write.await.map_err(problem)? })))
}

pub(super) fn parse_row(row: &str) -> Result<Json, Problem> {
    parse::<UniqueFields>("row", row)?;
    Json::parse(row).map_err(problem)
}

/// Returns the revision that the row must have, which is 0 if it must not exist.
pub(super) fn expected(options: &RowOperation) -> Result<Option<u64>, Problem> {
    match (options.if_revision, options.if_absent) {
        (Some(_), true) => Err(invalid("if_revision and if_absent exclude each other")),
        (None, true) => Ok(Some(0)),
        (revision, false) => Ok(revision),
    }
}

/// Returns a put with the time to live and the version of `options`, but without its condition.
pub(super) fn write(
    table: &Table<Json>,
    row: &Json,
    options: &RowOperation,
) -> Result<Write<u64>, Problem> {
    let write = options.version.into_iter().fold(table.put(row), Write::version);
    match (options.ttl_ms, options.permanent) {
        (Some(_), true) => Err(invalid("ttl_ms and permanent exclude each other")),
        (Some(ms), false) => Ok(write.ttl(Duration::from_millis(ms))),
        (None, true) => Ok(write.permanent()),
        (None, false) => Ok(write),
    }
}
