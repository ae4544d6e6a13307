//! Routes for replicated counters.

use axum::Json;
use purlin_api::state::{self as api, CounterReport, CounterRequest, RemovedReport};
use purlin_core::Advice;
use purlin_handler::{JsonObject, Module, Problem};
use purlin_replica::Kind;

use super::{Family, Target};

#[derive(Debug)]
pub(super) struct Counters;

impl Family for Counters {
    const KINDS: &'static [Kind] = &[Kind::Counter, Kind::GrowCounter, Kind::ResettableCounter];
}

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetCounter, _>(counter)
        .serve::<api::AddToCounter, _>(add)
        .serve::<api::RemoveCounter, _>(remove_counter)
}

async fn counter(target: Target<Counters>) -> Json<CounterReport> {
    report(&target)
}

fn report(target: &Target<Counters>) -> Json<CounterReport> {
    let cell = target.set().get(target.name.as_bytes()).unwrap_or_default();
    let value = count(&cell, target.kind);
    Json(CounterReport { name: target.name.clone(), kind: target.word(), value })
}

/// Returns the cell's value as a counter of `kind`.
pub(super) fn count(cell: &purlin_replica::Cell, kind: Kind) -> i128 {
    match kind {
        Kind::GrowCounter => i128::try_from(cell.grow_count()).unwrap_or(i128::MAX),
        Kind::ResettableCounter => cell.since_reset(),
        _ => cell.count(),
    }
}

async fn add(target: Target<Counters>, body: JsonObject) -> Result<Json<CounterReport>, Problem> {
    let bound = "{\"by\": a number of 64 bits} or {\"reset\": true}";
    let (set, name) = (target.set(), target.name.clone());
    match (body.read(bound)?, target.kind) {
        (CounterRequest { by: None, reset: true }, Kind::ResettableCounter) => {
            target.written(set.reset(name).map(drop), &Advice::Retry).await?;
        }
        (CounterRequest { by: None, reset: true }, kind) => {
            let detail = format!("a {kind} cannot be reset; use type=resettable_counter");
            return Err(Problem::bad_input("reset", "true", "a resettable_counter", detail));
        }
        (CounterRequest { by: Some(by), reset: false }, kind) => {
            let done = match (kind, u64::try_from(by)) {
                (Kind::GrowCounter, Ok(by)) => set.grow(name, by).map(drop),
                (Kind::GrowCounter, Err(_)) => {
                    let detail = format!("by must not be negative for a grow_counter: {by}");
                    return Err(Problem::bad_input("by", &by.to_string(), "0 or more", detail));
                }
                (Kind::ResettableCounter, _) => set.add_resettable(name, by).map(drop),
                _ => set.add(name, by).map(drop),
            };
            target.written(done, &Advice::GiveUp).await?;
        }
        (CounterRequest { by, reset }, _) => {
            let given = if reset { "both `by` and `reset`" } else { "neither `by` nor `reset`" };
            let value = format!("by {by:?}, reset {reset}");
            let detail = format!("the body has {given}; give exactly one");
            return Err(Problem::bad_input("body", &value, bound, detail));
        }
    }
    Ok(report(&target))
}

async fn remove_counter(target: Target<Counters>) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
