//! Appends and imports.

use axum::{Json, http::HeaderMap};
use purlin_api::eventstore::{
    self as api, AppendCondition, AppendReport, AppendRequest, EventImport, EventInput,
    Expectation, ImportedEvents, NESTING_MAX,
};
use purlin_api::tables::TableAppend;
use purlin_core::{TraceContext, WallTime};
use purlin_endpoint::Service;
use purlin_events::{EventsCapability, Expected, NewEvent, Query, Scope};
use purlin_handler::{
    Caller, Context, Module, Problem, build, trace_headers::TraceHeaders, verbatim::Body,
};

use super::{
    ScopeRequest,
    problem::{cross_scope, invalid, problem},
    query,
};

pub(super) fn routes() -> Module {
    Module::new().serve::<api::Append, _>(append).serve::<api::Import, _>(import)
}

async fn append(
    request: ScopeRequest,
    headers: HeaderMap,
    Body(body): Body<AppendRequest>,
) -> Result<Json<AppendReport>, Problem> {
    let AppendRequest { events, expect, unless, .. } = body;
    if events.is_empty() {
        return Err(invalid("an append needs at least one event"));
    }
    let expected = expected_versions(expect, &events)?;
    let written = events.iter().map(|event| event.stream.as_deref().unwrap_or_default());
    let mut streams = written.chain(expected.iter().map(|(stream, _)| stream.as_str()));
    streams.try_for_each(|stream| request.require(stream))?;
    let unless = unless.map(|unless| condition(&request, unless)).transpose()?;
    let trace = TraceHeaders::read(&headers).parent;
    let events = convert(events, |event| appended_event(event, trace))?;

    // A scope cannot be deleted, so an append that needs earlier events must not create one.
    let needs_events =
        expected.iter().any(|(_, it)| matches!(it, Expected::Exists | Expected::Version(1..)))
            || matches!(unless, Some((_, 1..)));
    let found = if needs_events { request.find().await? } else { None };
    let mut append = found.map_or_else(|| request.create(), Ok)?.append(events);
    for (stream, expected) in expected {
        append = append.expect(stream, expected);
    }
    if let Some((query, after)) = unless {
        append = append.unless(query, after);
    }
    let appended = append.await.map_err(problem)?;
    Ok(Json(build!(AppendReport {
        first: appended.first,
        last: appended.last,
        version: Some(appended.version).filter(|version| *version > 0),
        stored: appended.stored as u64,
    })))
}

/// Checks the grants for the events of a transaction of tables, and converts them. For Purlin's own crates.
///
/// # Errors
/// A grant is missing, or the scope or an event is invalid.
pub fn prepare_append(
    context: &Context,
    caller: &Caller,
    headers: &HeaderMap,
    TableAppend { scope, events, .. }: &TableAppend,
) -> Result<(Scope, Vec<NewEvent>), Problem> {
    if events.is_empty() {
        return Err(invalid("an append needs at least one event"));
    }
    for stream in events.iter().map(|event| event.stream.as_deref().unwrap_or_default()) {
        caller.require(Service::Events, &format!("{scope}/{stream}"))?;
    }
    let trace = TraceHeaders::read(headers).parent;
    let events = convert(events.clone(), |event| appended_event(event, trace))?;
    let store = context.host().service::<EventsCapability>().store();
    Ok((store.scope(scope).map_err(problem)?, events))
}

async fn import(
    request: ScopeRequest,
    Body(body): Body<EventImport>,
) -> Result<Json<ImportedEvents>, Problem> {
    request.require_scope()?;
    let events = convert(body.events, imported_event)?;
    if events.is_empty() {
        return Ok(Json(ImportedEvents::default()));
    }
    let imported = request.create()?.import(events).await.map_err(problem)?;
    let (stored, skipped) = (imported.stored as u64, imported.skipped as u64);
    Ok(Json(build!(ImportedEvents { stored, skipped })))
}

fn expected_versions(
    expect: Option<Expectation>,
    events: &[EventInput],
) -> Result<Vec<(String, Expected)>, Problem> {
    let first = events.first().and_then(|event| event.stream.as_ref());
    let only = first.filter(|_| events.iter().all(|event| event.stream.as_ref() == first));
    let versions = match (expect, only) {
        (None | Some(Expectation::One(api::Expected::Any)), _) => Vec::new(),
        (Some(Expectation::ByStream(versions)), _) => versions.into_iter().collect(),
        (Some(Expectation::One(version)), Some(stream)) => vec![(stream.clone(), version)],
        (Some(_), _) => {
            return Err(invalid(
                "one value of expect needs events that are all in one stream: give an object such \
                 as {\"STREAM\": 3}",
            ));
        }
    };
    let convert = |version| match version {
        api::Expected::Any => Ok(Expected::Any),
        api::Expected::None => Ok(Expected::None),
        api::Expected::Exists => Ok(Expected::Exists),
        api::Expected::Version(version) => Ok(Expected::Version(version)),
        other => Err(invalid(format!("this node does not support expect {other:?}"))),
    };
    versions.into_iter().map(|(stream, version)| Ok((stream, convert(version)?))).collect()
}

/// Checks the grants too, because a conflict reveals that a matching event exists.
fn condition(request: &ScopeRequest, unless: AppendCondition) -> Result<(Query, u64), Problem> {
    if let Some(other) = unless.scope.filter(|scope| *scope != request.scope) {
        return Err(cross_scope(&other, &request.scope));
    }
    let query = query::from_filters(unless.query);
    request.require_query(&query).map(|()| (query, unless.after.unwrap_or(0)))
}

/// Converts each event, and names the first invalid one.
fn convert(
    events: Vec<EventInput>,
    one: impl Fn(EventInput) -> Result<NewEvent, String>,
) -> Result<Vec<NewEvent>, Problem> {
    let one = |(at, event)| one(event).map_err(|why| invalid(format!("events[{at}]: {why}")));
    events.into_iter().enumerate().map(one).collect()
}

fn appended_event(input: EventInput, trace: Option<TraceContext>) -> Result<NewEvent, String> {
    if input.position.or(input.version).or(input.at_ms).is_some() || input.forgotten {
        let text = "only an import takes position, version, at_ms and forgotten; to require a \
                    version, give expect beside events";
        return Err(text.to_owned());
    }
    new_event(input, trace)
}

fn imported_event(input: EventInput) -> Result<NewEvent, String> {
    let EventInput { position, version, at_ms, forgotten, .. } = input;
    if version.is_some() && position.is_none() {
        return Err("version is kept only together with position: give both or neither".to_owned());
    }
    if forgotten && input.subject.is_none() {
        return Err("a forgotten event needs its subject".to_owned());
    }
    let mut event = new_event(input, None)?;
    if let Some(position) = position {
        event = event.imported_from(position, version);
    }
    let event = at_ms.map(WallTime::from_millis).into_iter().fold(event, NewEvent::imported_at);
    Ok(if forgotten { event.imported_forgotten() } else { event })
}

/// `trace` is used if the event has none.
fn new_event(input: EventInput, trace: Option<TraceContext>) -> Result<NewEvent, String> {
    let data = input.bytes().ok_or("data_base64 is not padded base64 (RFC 4648)")?;
    let own_trace = input.traceparent.map(|text| text.parse::<TraceContext>()).transpose();
    let own_trace = own_trace.map_err(|why| format!("invalid traceparent: {why}"))?;
    let metadata = input.metadata.as_deref();
    if metadata.is_some_and(|json| purlin_api::is_nested_beyond(json.as_bytes(), NESTING_MAX)) {
        return Err(format!("the nesting of metadata exceeds limit {NESTING_MAX} levels"));
    }
    let event = input.tags.iter().fold(NewEvent::new(input.kind, data), NewEvent::tag);
    let event = input.stream.into_iter().fold(event, NewEvent::stream);
    let event = input.id.into_iter().fold(event, NewEvent::id);
    let event = input.schema.into_iter().fold(event, NewEvent::schema);
    let event = input.causation.into_iter().fold(event, NewEvent::causation);
    let event = input.correlation.into_iter().fold(event, NewEvent::correlation);
    let event = input.subject.into_iter().fold(event, NewEvent::subject);
    let event = metadata.into_iter().fold(event, NewEvent::metadata);
    Ok(own_trace.or(trace).into_iter().fold(event, NewEvent::trace))
}
