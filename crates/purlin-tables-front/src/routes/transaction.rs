//! Runs a list of operations as one transaction, and finds the operation that an error refuses.

use std::collections::BTreeMap;

use axum::{extract::State, http::HeaderMap};
use purlin_api::tables::{RowOperation, TableCommit, TableFence, TableTransaction};
use purlin_endpoint::Service;
use purlin_handler::{
    Caller, Context, Problem, build,
    verbatim::{Body, invalid},
};
use purlin_tables::{Json, Table, TableError, TablesCapability, Transaction, limits::WRITES_MAX};

use super::{
    outbox::{self, Effect},
    problem::{mismatch, problem},
    require_contents, require_writable, rows,
};

/// An operation with its table, and the key of its row.
struct Step<'a> {
    operation: &'a RowOperation,
    table: Table<Json>,
    key: Json,
    /// The row of a put.
    row: Option<Json>,
}

/// Why a transaction was not committed.
enum Refusal {
    Operation(Problem),
    Whole(TableError),
}

impl From<TableError> for Refusal {
    fn from(error: TableError) -> Self {
        Self::Whole(error)
    }
}

pub(super) async fn transact(
    State(context): State<Context>,
    caller: Caller,
    headers: HeaderMap,
    Body(body): Body<TableTransaction>,
) -> Result<axum::Json<TableCommit>, Problem> {
    admit(&caller, &body)?;
    let (tables, mut opened, mut steps) =
        (context.host().service::<TablesCapability>().tables(), BTreeMap::new(), Vec::new());
    for (index, operation) in body.operations.iter().enumerate() {
        let (name, refuse) = (&operation.table, |problem| at(index, operation, problem));
        if !opened.contains_key(name) {
            opened.insert(name, tables.table(name).await.map_err(problem).map_err(refuse)?);
        }
        steps.push(Step::new(operation, &opened[name]).map_err(refuse)?);
    }
    let effects = Box::pin(outbox::prepare(&context, &caller, &headers, &body)).await?;
    match Box::pin(tables.transact(|tx| apply(tx, &steps, body.fence.as_ref(), &effects))).await {
        Ok(()) => {
            let written = body.operations.iter().filter(|it| it.check.is_none()).count() as u64;
            Ok(axum::Json(build!(TableCommit { written })))
        }
        Err(Refusal::Operation(problem)) => Err(problem),
        Err(Refusal::Whole(error)) => Err(locate(&steps, error)),
    }
}

/// Checks all grants before any table is opened, so that a refusal does not show which tables exist.
fn admit(caller: &Caller, body: &TableTransaction) -> Result<(), Problem> {
    let (count, first) = (body.operations.len(), body.operations.first());
    let first = first.ok_or_else(|| invalid("a transaction needs an operation"))?;
    if count > WRITES_MAX {
        let why = format!("the number of operations is {count}, which exceeds limit {WRITES_MAX}");
        return Err(problem(TableError::TooLarge(why)));
    }
    for (index, operation) in body.operations.iter().enumerate() {
        let refuse = |problem| at(index, operation, problem);
        caller.require(Service::Tables, &operation.table).map_err(refuse)?;
        require_contents(caller, &operation.table).map_err(refuse)?;
        if operation.check.is_none() {
            require_writable(caller, &operation.table).map_err(refuse)?;
        }
    }
    // All tables of a group share its fences, and a great token locks out every other writer.
    let group = first.table.find('.').map_or("", |dot| &first.table[..=dot]);
    let mut fences = body.fence.iter().map(|fence| format!("{group}{}", fence.name));
    fences.try_for_each(|name| caller.require(Service::Tables, &name))
}

async fn apply(
    tx: Transaction,
    steps: &[Step<'_>],
    fence: Option<&TableFence>,
    effects: &[Effect],
) -> Result<(), Refusal> {
    if let Some((fence, first)) = fence.zip(steps.first()) {
        tx.fence(&first.table, &fence.name, fence.token).await?;
    }
    for (index, step) in steps.iter().enumerate() {
        let refuse = |problem| Refusal::Operation(at(index, step.operation, problem));
        step.apply(&tx).await.map_err(refuse)?;
    }
    Ok(effects.iter().try_for_each(|effect| effect(&tx))?)
}

impl<'a> Step<'a> {
    fn new(operation: &'a RowOperation, table: &Table<Json>) -> Result<Self, Problem> {
        let RowOperation { put, delete, check, if_absent, ttl_ms, permanent, version, .. } =
            operation;
        let row = put.as_deref().map(rows::parse_row).transpose()?;
        let key = match (&row, delete, check) {
            (Some(row), None, None) => table.key_of(row),
            (None, Some(_), None) if *if_absent => {
                return Err(invalid("if_absent does not apply to delete"));
            }
            (None, ..) if ttl_ms.is_some() || *permanent || version.is_some() => {
                return Err(invalid("ttl_ms, permanent and version apply only to put"));
            }
            (None, Some(key), None) | (None, None, Some(key)) => Json::parse(key.as_str()),
            _ => return Err(invalid("an operation needs exactly one of put, delete and check")),
        };
        Ok(Self { operation, table: table.clone(), key: key.map_err(problem)?, row })
    }

    /// The condition of a `Write` ignores the transaction's own writes, so two inserts of one key would
    /// both pass. This reads the row instead.
    async fn apply(&self, tx: &Transaction) -> Result<(), Problem> {
        let Self { operation, table, key, row } = self;
        let expected = rows::expected(operation)?;
        if expected.is_some() || operation.check.is_some() {
            let actual = tx.entry(table, key).await.map_err(problem)?.map(|entry| entry.revision);
            let holds = match expected {
                None => actual.is_some(),
                Some(0) => actual.is_none(),
                Some(_) => actual == expected,
            };
            if !holds {
                return Err(mismatch(table.name(), key.as_str(), actual));
            }
        }
        match (row, &operation.delete) {
            (Some(row), _) => tx.write(rows::write(table, row, operation)?).await.map_err(problem),
            (None, Some(_)) => tx.delete(table, key).map_err(problem),
            (None, None) => Ok(()),
        }
    }
}

/// Converts an error of the commit. If it refuses one row, its text begins with that row's key and table.
fn locate(steps: &[Step<'_>], error: TableError) -> Problem {
    let (text, problem) = (error.to_string(), problem(error));
    let is_named = |Step { table, key, row, .. }: &Step<'_>| {
        row.is_some() && text.starts_with(&format!("the row {key:.100} of {} ", table.name()))
    };
    match steps.iter().rposition(is_named) {
        Some(index) => at(index, steps[index].operation, problem),
        None => problem,
    }
}

/// Names the refused operation. A failure of the store is not the fault of an operation.
fn at(index: usize, operation: &RowOperation, problem: Problem) -> Problem {
    if problem.document().status >= 500 {
        return problem;
    }
    let field = format!("operations[{index}]");
    problem.with_field(&field, &operation.table, "an operation that the table accepts")
}
