//! Builds a query from parameters, and returns one page.

use purlin_api::tables::{RowCondition, RowMetadata, RowPage};
use purlin_handler::{
    Problem, build,
    verbatim::{invalid, parse},
};
use purlin_tables::{Comparison, Entry, Json, Query};

use super::{TableRequest, fields::UniqueFields, problem::problem, value_types};

const COMPARISONS: &str = "=, !=, <, <=, >, >= or ^=";

pub(super) async fn page(request: TableRequest) -> Result<axum::Json<RowPage>, Problem> {
    let conditions = conditions(&request)?;
    let all = request.typed_table().await?.query().read(request.consistency()?);
    let mut query = conditions.iter().try_fold(all.clone(), with_condition)?;
    if let Some(by) = request.text("by") {
        query = query.by(&by.split(',').collect::<Vec<_>>());
    }
    if let Some(limit) = request.params.number("limit", &(1..=10_000))? {
        query = query.limit(limit);
    }
    query = request.text("after").into_iter().fold(query, Query::after);
    query = if request.is_set("backward")? { query.backward() } else { query };
    query = if request.is_set("scan")? { query.scan() } else { query };
    let page = query.page().await.map_err(problem)?;
    if page.rows.is_empty() && request.text("after").is_none() {
        Box::pin(value_types::check(&all, &conditions)).await?;
    }
    let (rows, metadata) =
        page.rows.iter().map(|it| (it.row.as_str().into(), metadata(it))).unzip();
    Ok(axum::Json(build!(RowPage { rows, metadata, next: page.next, revision: page.revision })))
}

pub(super) fn metadata(entry: &Entry<Json>) -> RowMetadata {
    let expires_in_ms = entry.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    build!(RowMetadata { revision: entry.revision, version: entry.version, expires_in_ms })
}

/// Refuses an empty parameter. To ignore it would select every row.
fn conditions(request: &TableRequest) -> Result<Vec<RowCondition>, Problem> {
    let json = request.params.get("conditions").unwrap_or("[]");
    // A derived struct would also accept an array.
    parse::<Vec<UniqueFields>>("conditions", json)?;
    let mut conditions: Vec<RowCondition> = parse("conditions", json)?;
    for typed in request.params.all("where") {
        let bound = format!("a field, then {COMPARISONS}, then a value");
        let detail = format!(
            "where must be {bound}, such as age>=18, not {typed:.120?}; a value that begins with =, <, >, ~ or ' needs double quotes"
        );
        let refusal = || Problem::bad_input("where", typed, &bound, detail);
        conditions.push(RowCondition::parse(typed).ok_or_else(refusal)?);
    }
    Ok(conditions)
}

fn with_condition(query: Query<Json>, condition: &RowCondition) -> Result<Query<Json>, Problem> {
    type Compare = fn(Query<Json>, &str, &Json) -> Query<Json>;
    let RowCondition { field, is, value, text, .. } = condition;
    let refusal = |why: &str| invalid(format!("the condition on {field:.120?} {why}"));
    let (comparison, compare): (_, Option<Compare>) = match is.as_deref().unwrap_or("=") {
        "=" => (Comparison::Eq, Some(Query::eq)),
        "!=" => (Comparison::Ne, Some(Query::ne)),
        "<" => (Comparison::Lt, Some(Query::lt)),
        "<=" => (Comparison::Le, Some(Query::le)),
        ">" => (Comparison::Gt, Some(Query::gt)),
        ">=" => (Comparison::Ge, Some(Query::ge)),
        "^=" => (Comparison::Prefix, None),
        other => return Err(refusal(&format!("must have {COMPARISONS}, not {other:.20?}"))),
    };
    match (value, text, compare) {
        (None, Some(text), _) => Ok(query.where_text(field, comparison, text)),
        (Some(value), None, Some(compare)) => {
            Ok(compare(query, field, &Json::parse(value.as_str()).map_err(problem)?))
        }
        (Some(value), None, None) => match serde_json::from_str::<String>(value) {
            Ok(prefix) => Ok(query.prefix(field, &prefix)),
            Err(_) => Err(refusal("has ^=, so its value must be text")),
        },
        _ => Err(refusal("must have either value or text")),
    }
}
