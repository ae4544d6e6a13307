//! Routes that report and change the federation, its exports and its tenants.

mod keys;

use axum::{Json, extract::State, http::StatusCode};
use purlin_api::{
    cells::{
        self as api, CellChanged, CellsReport, FailoverPlan, LossList, LossReport, LostWrite,
        TenantHome, TenantList,
    },
    text_or_base64,
};
use purlin_cells::{CellError, Cells, CellsCapability, Direction, Export, Loss, LostChange};
use purlin_handler::{Context, Module, Params, Problem, input::Path};
use serde::{Serialize, de::DeserializeOwned};

type Reply<T> = Result<Json<T>, Problem>;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetStatus, _>(status)
        .serve::<api::Forget, _>(forget)
        .serve::<api::SetVoters, _>(set_voters)
        .serve::<api::PutExport, _>(export)
        .serve::<api::RemoveExport, _>(unexport)
        .serve::<api::PauseExport, _>(pause)
        .serve::<api::ListTenants, _>(tenants)
        .serve::<api::GetTenant, _>(tenant)
        .serve::<api::PutTenant, _>(place)
        .serve::<api::RemoveTenant, _>(remove)
        .serve::<api::Rehearse, _>(rehearse)
        .serve::<api::FailOver, _>(fail_over)
        .serve::<api::GetLost, _>(lost)
        .serve::<api::DiscardLost, _>(discard_lost)
        .merge(keys::routes())
}

fn problem(error: CellError) -> Problem {
    let (status, code, title) = match &error {
        CellError::Invalid(_) | CellError::Rejected(_) => {
            (StatusCode::BAD_REQUEST, "bad_input", "Invalid input")
        }
        CellError::NotFound(_) => (StatusCode::NOT_FOUND, "not_in_federation", "Not found"),
        CellError::Disabled => {
            (StatusCode::SERVICE_UNAVAILABLE, "not_a_cell", "This cluster is no cell")
        }
        CellError::Conflict(_) => (StatusCode::CONFLICT, "conflict", "The version does not match"),
        CellError::Unknown(_) => {
            (StatusCode::GATEWAY_TIMEOUT, "unknown", "The request may have taken effect")
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "unavailable", "The cell cannot serve this now"),
    };
    let problem = Problem::new(status, code, title, error.to_string())
        .with_outcome(error.outcome(), &error.advice());
    match error {
        CellError::Conflict(version) => problem.with_version(Some(version.to_string())),
        _ => problem,
    }
}

/// Converts a report of the library into the body with the same fields.
fn body<T: DeserializeOwned>(report: Result<impl Serialize, CellError>) -> Reply<T> {
    let converted = serde_json::to_value(report.map_err(problem)?).and_then(serde_json::from_value);
    converted.map(Json).map_err(|error| Problem::misdeclared(error.to_string()))
}

fn changed(result: Result<bool, CellError>) -> Reply<CellChanged> {
    let mut report = CellChanged::default();
    report.changed = result.map_err(problem)?;
    Ok(Json(report))
}

fn done(result: Result<(), CellError>) -> Reply<CellChanged> {
    changed(result.map(|()| true))
}

fn cells(context: &Context) -> &Cells {
    context.host().service::<CellsCapability>().cells()
}

fn list(text: &str) -> Vec<String> {
    text.split([',', ';', ' ']).filter(|it| !it.is_empty()).map(String::from).collect()
}

fn named_export(params: &Params) -> Result<Export, Problem> {
    Export::parse(params.get("name").unwrap_or_default()).map_err(problem)
}

async fn status(State(context): State<Context>) -> Reply<CellsReport> {
    body(cells(&context).status().await)
}

async fn forget(State(context): State<Context>, Path(cell): Path<String>) -> Reply<CellChanged> {
    done(cells(&context).forget(&cell).await)
}

async fn set_voters(State(context): State<Context>, params: Params) -> Reply<CellChanged> {
    let (cells, voters) = (cells(&context), list(params.get("voters").unwrap_or_default()));
    // A new voter may need a snapshot first.
    done(cells.within(std::time::Duration::from_secs(25)).set_voters(&voters).await)
}

async fn export(State(context): State<Context>, params: Params) -> Reply<CellChanged> {
    let direction = match params.get("direction").unwrap_or("both") {
        "both" => Direction::Both,
        "send" => Direction::Send,
        "receive" => Direction::Receive,
        other => {
            let bound = "both, send or receive";
            return Err(Problem::bad_input(
                "direction",
                other,
                bound,
                format!("direction must be {bound}"),
            ));
        }
    };
    let export = named_export(&params)?
        .direction(direction)
        .compressed(params.flag("compress")?.unwrap_or(true));
    let export = params.number("budget", &(0..=u64::MAX))?.into_iter().fold(export, Export::budget);
    let export = params.get("copied_as").into_iter().fold(export, Export::copied_as);
    let limited = params.get("cells").map(list);
    // An empty list would mean all cells.
    if limited.as_ref().is_some_and(Vec::is_empty) {
        return Err(Problem::bad_input("cells", "", "names of cells", "cells is empty"));
    }
    done(cells(&context).export(export.cells(limited.unwrap_or_default())).await)
}

async fn unexport(State(context): State<Context>, params: Params) -> Reply<CellChanged> {
    done(cells(&context).unexport(&named_export(&params)?).await)
}

async fn pause(State(context): State<Context>, params: Params) -> Reply<CellChanged> {
    let export = params.get("name").map(|_| named_export(&params)).transpose()?;
    done(cells(&context).pause(export.as_ref(), params.flag("paused")?.unwrap_or(true)).await)
}

async fn tenants(State(context): State<Context>, params: Params) -> Reply<TenantList> {
    let (cells, mut page) = (cells(&context), TenantList::default());
    Json(page.tenants) = body(cells.homes(params.get("cell"), params.get("after")).await)?;
    page.next = page
        .tenants
        .last()
        .filter(|_| page.tenants.len() >= Cells::HOMES_PER_PAGE)
        .map(|it| it.tenant.clone());
    Ok(Json(page))
}

async fn tenant(State(context): State<Context>, Path(tenant): Path<String>) -> Reply<TenantHome> {
    body(cells(&context).home(&tenant).await)
}

async fn place(
    State(context): State<Context>,
    Path(tenant): Path<String>,
    params: Params,
) -> Reply<TenantHome> {
    let standbys = params.get("standbys").map(|text| {
        if text == "none" {
            Ok(Vec::new())
        } else {
            let missing = || {
                Problem::bad_input(
                    "standbys",
                    text,
                    "cells, or none",
                    "standbys is empty: pass none",
                )
            };
            Some(list(text)).filter(|it| !it.is_empty()).ok_or_else(missing)
        }
    });
    let (cells, standbys) = (cells(&context), standbys.transpose()?);
    cells.place(&tenant, params.get("cell"), standbys.as_deref()).await.map_err(problem)?;
    body(cells.home(&tenant).await.map_err(|error| CellError::Unknown(error.to_string())))
}

async fn remove(State(context): State<Context>, Path(tenant): Path<String>) -> Reply<CellChanged> {
    done(cells(&context).remove(&tenant).await)
}

async fn rehearse(
    State(context): State<Context>,
    Path(tenant): Path<String>,
    params: Params,
) -> Reply<FailoverPlan> {
    body(cells(&context).rehearse(&tenant, params.get("to")).await)
}

async fn fail_over(
    State(context): State<Context>,
    Path(tenant): Path<String>,
    params: Params,
) -> Reply<FailoverPlan> {
    let (cells, epoch) = (cells(&context), params.number("epoch", &(1..=u64::MAX))?);
    let mut plan = cells.rehearse(&tenant, params.get("to")).await.map_err(problem)?;
    plan.epoch = epoch.unwrap_or(plan.epoch);
    body(cells.fail_over(&plan).await.map(|()| plan))
}

async fn lost(State(context): State<Context>, Path(tenant): Path<String>) -> Reply<LossList> {
    let (lost, mut list) =
        (cells(&context).lost(&tenant).await.map_err(problem)?, LossList::default());
    (list.losses, list.pending) =
        (lost.losses.into_iter().map(loss_report).collect(), lost.pending);
    Ok(Json(list))
}

fn loss_report(loss: Loss) -> LossReport {
    let write = |change: LostChange| {
        let mut write = LostWrite::default();
        (write.value, write.value_base64) =
            change.value.map(|it| text_or_base64(&it)).unwrap_or_default();
        (write.key, write.position) = (change.key, change.position);
        write
    };
    let mut report = LossReport::default();
    (report.cell, report.epoch, report.complete) = (loss.cell, loss.epoch, loss.is_complete);
    (report.after, report.writes) = (loss.after, loss.writes);
    report.changes = loss.changes.into_iter().map(write).collect();
    report
}

async fn discard_lost(
    State(context): State<Context>,
    Path(tenant): Path<String>,
) -> Reply<CellChanged> {
    done(cells(&context).discard_lost(&tenant).await)
}
