//! Lists and removes streams, shows the states of aggregates, and forgets subjects.

use axum::Json;
use purlin_api::eventstore::{
    self as api, AggregateState, EventStream, EventStreams, ForgottenSubject, RemovedEvents,
};
use purlin_events::{StreamInfo, limits::EVENTS_MAX};
use purlin_handler::{Module, Problem, build};

use super::{ScopeRequest, problem::problem};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListStreams, _>(list)
        .serve::<api::DeleteStream, _>(remove)
        .serve::<api::GetState, _>(state)
        .serve::<api::Forget, _>(forget)
}

async fn list(request: ScopeRequest) -> Result<Json<EventStreams>, Problem> {
    let [prefix, after] = ["prefix", "after"].map(|name| request.text(name).unwrap_or_default());
    request.require(prefix)?;
    let limit = request.params.number("limit", &(1..=EVENTS_MAX))?.unwrap_or(1_000);
    let Some(scope) = request.find().await? else { return Ok(Json(EventStreams::default())) };
    let streams = scope.streams(prefix, after, limit).await.map_err(problem)?;
    let mut next = streams.last().map(|stream| stream.name.clone());
    if let Some(last) = &next
        && scope.streams(prefix, last, 1).await.map_err(problem)?.is_empty()
    {
        next = None;
    }
    let describe = |StreamInfo { name, version, events, is_deleted, .. }| {
        build!(EventStream { name, version, events, deleted: is_deleted })
    };
    Ok(Json(build!(EventStreams { streams: streams.into_iter().map(describe).collect(), next })))
}

async fn remove(request: ScopeRequest) -> Result<Json<RemovedEvents>, Problem> {
    let (stream, before) = (request.params.path("stream")?, request.number("before")?);
    request.require(&stream)?;
    let scope = request.containing("stream", &stream).await?;
    let removed = match before {
        Some(before) => Box::pin(scope.truncate(&stream, before)).await,
        None => Box::pin(scope.delete(&stream)).await,
    };
    Ok(Json(build!(RemovedEvents { removed: removed.map_err(problem)? })))
}

async fn state(request: ScopeRequest) -> Result<Json<AggregateState>, Problem> {
    let (stream, version) = (request.params.path("stream")?, request.number("version")?);
    request.require(&stream)?;
    let scope = request.containing("stream", &stream).await?;
    let loaded = scope.inspect(&stream, version.unwrap_or(u64::MAX)).await.map_err(problem)?;
    Ok(Json(build!(AggregateState { stream, version: loaded.version, state: loaded.state.into() })))
}

async fn forget(request: ScopeRequest) -> Result<Json<ForgottenSubject>, Problem> {
    request.require_scope()?;
    let subject = request.params.path("subject")?;
    let existed = match request.find().await? {
        Some(scope) => scope.forget(&subject).await.map_err(problem)?,
        None => false,
    };
    Ok(Json(build!(ForgottenSubject { existed })))
}
