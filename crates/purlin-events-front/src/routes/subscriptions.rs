//! Persistent subscriptions: their definitions, claims, dead letters and an operator's actions.
//!
//! A subscription's query can change, so each route needs a grant for the whole scope.

use std::time::Duration;

use axum::{Json, http::StatusCode};
use futures_util::future::BoxFuture;
use purlin_api::eventstore::{
    self as api, BatchAck, BatchFailure, ClaimedEvents, EventSubscription, EventSubscriptions,
    ParkedEvent, ParkedEvents, SubscriptionChange, SubscriptionDefinition, SubscriptionLane,
};
use purlin_events::{
    Consumer, DeadLetter, HandlerError, LaneStatus, OnFailure, Subscription, SubscriptionStatus,
};
use purlin_handler::{Module, Problem, build, verbatim::Body};

use super::{
    ScopeRequest,
    problem::{invalid, problem},
    query,
    read::stored,
};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListSubscriptions, _>(list)
        .serve::<api::PutSubscription, _>(put)
        .serve::<api::DeleteSubscription, _>(remove)
        .serve::<api::Claim, _>(claim)
        .serve::<api::Ack, _>(ack)
        .serve::<api::Fail, _>(fail)
        .serve::<api::ListDeadLetters, _>(dead_letters)
        .serve::<api::ChangeSubscription, _>(change)
}

/// Checks the grant, and returns the subscription that the path names.
fn consumer(request: &ScopeRequest) -> BoxFuture<'_, Result<Consumer, Problem>> {
    Box::pin(async move {
        request.require_scope()?;
        let name = request.params.path("name")?;
        request.containing("subscription", &name).await?.consumer(&name).await.map_err(problem)
    })
}

async fn list(request: ScopeRequest) -> Result<Json<EventSubscriptions>, Problem> {
    request.require_scope()?;
    let statuses = match request.find().await? {
        Some(scope) => scope.subscriptions().await.map_err(problem)?,
        None => Vec::new(),
    };
    let subscriptions = statuses.into_iter().map(describe).collect();
    Ok(Json(build!(EventSubscriptions { subscriptions })))
}

fn describe(status: SubscriptionStatus) -> EventSubscription {
    let lane = |LaneStatus { position, holder, failing, tries, error, .. }| {
        build!(SubscriptionLane { position, holder, failing, tries, error })
    };
    build!(EventSubscription {
        name: status.name,
        projection: status.is_projection,
        rebuilding: status.is_rebuilding,
        query: status.query.to_string(),
        position: status.position,
        behind: status.behind,
        lag_ms: status.lag_ms,
        dead_letters: status.dead_letters,
        lanes: status.lanes.into_iter().map(lane).collect(),
    })
}

async fn put(
    request: ScopeRequest,
    Body(definition): Body<SubscriptionDefinition>,
) -> Result<Json<EventSubscription>, Problem> {
    request.require_scope()?;
    let subscription = define(request.params.path("name")?, definition)?;
    let consumer =
        Box::pin(request.create()?.subscribe_as(subscription, purlin_events::OtherTypes::Remove))
            .await
            .map_err(problem)?;
    Ok(Json(describe(Box::pin(consumer.status()).await.map_err(problem)?)))
}

fn define(name: String, given: SubscriptionDefinition) -> Result<Subscription, Problem> {
    let on_failure = match given.on_failure.as_deref() {
        None | Some("park") => OnFailure::Park,
        Some("retry") => OnFailure::Retry,
        Some("skip") => OnFailure::Skip,
        Some(other) => {
            let detail = format!("on_failure must be park, retry or skip, not {other:.40?}");
            return Err(Problem::bad_input("on_failure", other, "park, retry or skip", detail));
        }
    };
    let new = Subscription::new(name, query::from_filters(given.query)).on_failure(on_failure);
    let new = given.lanes.into_iter().fold(new, Subscription::lanes);
    let new = given.lane_tag.into_iter().fold(new, Subscription::lane_tag);
    let new = given.batch.into_iter().fold(new, |new, batch| new.batch(batch as usize));
    let new = given.tries.into_iter().fold(new, Subscription::tries);
    let ack_within = given.ack_within_ms.map(Duration::from_millis);
    let new = ack_within.into_iter().fold(new, Subscription::ack_within);
    match (given.after, given.only_new) {
        (Some(_), true) => Err(invalid("give either after or only_new")),
        (None, true) => Ok(new.only_new()),
        (after, false) => Ok(new.after(after.unwrap_or(0))),
    }
}

async fn remove(request: ScopeRequest) -> Result<StatusCode, Problem> {
    Box::pin(consumer(&request).await?.remove()).await.map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn claim(request: ScopeRequest) -> Result<Json<ClaimedEvents>, Problem> {
    let wait_ms = request.params.number("wait_ms", &(0..=300_000))?.unwrap_or(0);
    let consumer = consumer(&request).await?;
    let consumer = request.text("consumer").into_iter().fold(consumer, Consumer::named);
    let next = Box::pin(consumer.next_within(Duration::from_millis(wait_ms)));
    let read = || async { consumer.dead_letters(0, 1).await.map(drop).map_err(problem) };
    let next = request.context.long_poll(next, read).await?;
    let Some(batch) = next.transpose().map_err(problem)?.flatten() else {
        return Ok(Json(ClaimedEvents::default()));
    };
    Ok(Json(build!(ClaimedEvents {
        events: batch.events().iter().map(stored).collect(),
        receipt: Some(batch.receipt()),
        lane: batch.lane().try_into().ok(),
        token: Some(batch.token()),
    })))
}

async fn ack(request: ScopeRequest, Body(body): Body<BatchAck>) -> Result<StatusCode, Problem> {
    Box::pin(consumer(&request).await?.ack(&body.receipt)).await.map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn fail(
    request: ScopeRequest,
    Body(body): Body<BatchFailure>,
) -> Result<StatusCode, Problem> {
    let BatchFailure { receipt, error, temporary, .. } = body;
    let error = if temporary { HandlerError::temporary(error) } else { error.into() };
    Box::pin(consumer(&request).await?.fail(&receipt, error)).await.map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn dead_letters(request: ScopeRequest) -> Result<Json<ParkedEvents>, Problem> {
    let after = request.number("after")?.unwrap_or(0);
    let limit = request.params.number("limit", &(1..=1_000))?.unwrap_or(100);
    let consumer = consumer(&request).await?;
    let letters = consumer.dead_letters(after, limit).await.map_err(problem)?;
    let mut next = letters.last().map(|letter| letter.position);
    if let Some(last) = next
        && consumer.dead_letters(last, 1).await.map_err(problem)?.is_empty()
    {
        next = None;
    }
    let describe = |DeadLetter { position, tries, error, at_ms, .. }| {
        build!(ParkedEvent { position, tries, error, at_ms })
    };
    let dead_letters = letters.into_iter().map(describe).collect();
    Ok(Json(build!(ParkedEvents { dead_letters, next })))
}

async fn change(request: ScopeRequest) -> Result<Json<SubscriptionChange>, Problem> {
    let (action, position) = (request.params.path("action")?, request.number("position")?);
    let kind = request.text("type");
    if kind.is_some() && action != "retire" {
        return Err(invalid("only retire takes the parameter type"));
    }
    let changed = match (action.as_str(), position) {
        ("retire", None) => match kind {
            Some(kind) => consumer(&request).await?.retire(kind).await.map(|()| 1),
            None => consumer(&request).await?.retire_others().await.map(|()| 1),
        },
        ("replay", _) => Box::pin(consumer(&request).await?.replay(position)).await,
        ("discard", _) => Box::pin(consumer(&request).await?.discard(position)).await,
        ("park", None) => Box::pin(consumer(&request).await?.park()).await,
        ("seek", Some(to)) => Box::pin(consumer(&request).await?.seek(to)).await.map(|()| 1),
        ("rebuild", None) => Ok(rebuild(&request).await.map(|()| 1)?),
        ("seek", None) => return Err(invalid("seek needs the parameter position")),
        ("park" | "rebuild" | "retire", _) => {
            return Err(invalid(format!("{action} takes no position")));
        }
        _ => {
            let bound = "replay, discard, park, seek, rebuild or retire";
            let detail = format!("the action must be {bound}, not {action:.40?}");
            return Err(Problem::bad_input("action", &action, bound, detail));
        }
    };
    Ok(Json(build!(SubscriptionChange { changed: changed.map_err(problem)? })))
}

async fn rebuild(request: &ScopeRequest) -> Result<(), Problem> {
    request.require_scope()?;
    let name = request.params.path("name")?;
    // The listing names a projection with its generation.
    let name = name.split_once('@').map_or(name.as_str(), |(name, _)| name);
    Box::pin(request.containing("projection", name).await?.rebuild(name)).await.map_err(problem)
}
