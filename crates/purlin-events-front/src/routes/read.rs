//! Reads events in pages, and as Server-Sent Events.

use std::time::Duration;

use axum::{Json, http::HeaderMap, response::Response};
use purlin_api::{
    eventstore::{self as api, EventPage, RawJson, StoredEvent},
    streams::{End, ReadyReport},
};
use purlin_core::Advice;
use purlin_events::{Event, EventError, Follow, limits::EVENTS_MAX};
use purlin_handler::{
    Module, Problem, build,
    resume::last_event_id,
    sse::{Frames, Next, Source},
};

use super::{ScopeRequest, problem::problem, query};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A stream ends after this many failed reads in a row, so that its client can try another node.
const FAILURES_MAX: u32 = 30;

pub(super) fn routes() -> Module {
    Module::new().serve::<api::Read, _>(read).serve::<api::Subscribe, _>(subscribe)
}

/// Converts an event to its JSON body.
pub(super) fn stored(event: &Event) -> StoredEvent {
    let owned = |text: Option<&str>| text.map(str::to_owned);
    let mut stored = build!(StoredEvent {
        position: event.position(),
        stream: owned(event.stream()),
        version: event.stream().map(|_| event.version()),
        kind: event.kind().to_owned(),
        tags: event.tags().map(str::to_owned).collect(),
        id: event.id().into_owned(),
        schema: event.schema(),
        at_ms: event.at().as_millis(),
        causation: owned(event.causation()),
        correlation: owned(event.correlation()),
        metadata: event.metadata().map(RawJson::from),
        subject: owned(event.subject()),
        traceparent: event.trace().map(|trace| trace.to_string()),
        forgotten: event.is_forgotten(),
    });
    if !event.is_forgotten() {
        stored.set_bytes(event.data());
    }
    stored
}

async fn read(request: ScopeRequest) -> Result<Json<EventPage>, Problem> {
    let query = query::from_params(&request)?;
    let (after, before) = (request.number("after")?, request.number("before")?);
    let is_backward = request.params.flag("backward")?.unwrap_or(false);
    let limit = request.params.number("limit", &(1..=EVENTS_MAX))?.unwrap_or(1_000);
    let Some(scope) = request.find().await? else { return Ok(Json(EventPage::default())) };
    let read = scope.read(query).after(after.unwrap_or(0)).before(before.unwrap_or(u64::MAX));
    let read = if is_backward { read.backward() } else { read };
    let page = read.limit(limit).await.map_err(problem)?;
    let events = page.events.iter().map(stored).collect();
    Ok(Json(build!(EventPage { events, next: page.next, position: page.position })))
}

async fn subscribe(request: ScopeRequest, headers: HeaderMap) -> Result<Response, Problem> {
    let query = query::from_params(&request)?;
    let resumed = last_event_id(&headers, "a position", |id| id.parse().ok())?;
    let after = resumed.or(request.number("after")?).unwrap_or(0);
    let mut stream = request.context.open_group_stream()?;
    let scope = request.find().await?.map_or_else(|| request.create(), Ok)?;
    let mut follow = scope.follow(query, after);
    match follow.check().await {
        Err(EventError::HistoryChanged { .. }) => stream.frames.gap("restarted", None),
        checked => checked.map_err(problem)?,
    }
    let after = follow.position();
    stream.frames.json("ready", Some(&after.to_string()), &ReadyReport { revision: after });
    let source = EventSource { follow, failures: 0 };
    Ok(stream.respond(request.context.while_readable(source, move || {
        let scope = scope.clone();
        async move { scope.info().await.is_ok() }
    })))
}

struct EventSource {
    follow: Follow,
    failures: u32,
}

impl Source for EventSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let events = loop {
            match self.follow.next_page().await {
                Ok(events) => break events,
                Err(EventError::HistoryChanged { .. }) => {
                    frames.gap("restarted", None);
                    return Next::More;
                }
                Err(error) => {
                    self.failures += 1;
                    let is_temporary =
                        matches!(error.advice(), Advice::Retry | Advice::SameRequestIdOnly);
                    if !is_temporary || self.failures == FAILURES_MAX {
                        return Next::Ended(End::new("closed", error.to_string()));
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        self.failures = 0;
        for event in &events {
            frames.json("event", Some(&event.position().to_string()), &stored(event));
        }
        Next::More
    }
}
