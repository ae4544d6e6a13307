//! Routes for the membership event stream and the console's stream.

use std::sync::Arc;

use crate::{
    app::App,
    input::Params,
    live::LiveSource,
    problem::{Problem, ProblemDocument},
    resume::{LAST_EVENT_ID, Resumable, ResumeFrom},
    shapes::End,
    sse::{Frames, Next, Source},
    timeline::event_report,
};
use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use purlin_cluster::timeline::{Timeline, TimelineEntry};

/// Streams membership changes, verdicts and chaos faults: first the retained events, then new ones.
///
/// Each event is named by its `kind` and has an id. A client that reconnects with `Last-Event-ID`
/// receives exactly the events after that id. If the node no longer retains them all, it first
/// sends a `gap` event.
#[utoipa::path(
    get, path = "/v1/events", tag = "cluster", operation_id = "cluster_events", security((), ("token" = [])),
    params(
        ("follow" = Option<bool>, Query, description = "`false`: end after the retained events; default true"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = crate::shapes::EventReport),
        (status = 204, description = "With `follow=false`: there is no event after `Last-Event-ID`"),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "Too many streams", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn events(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["follow"])?;
    let follow = params.flag("follow")?.unwrap_or(true);
    let mut stream = app.open_stream()?;
    let from = ResumeFrom::read(&app, &headers)?;
    let mut source = Resumable::membership(&app, from, encode_by_kind, &mut stream.frames);
    if follow {
        return Ok(stream.respond(source));
    }
    source.write_available(&mut stream.frames);
    if stream.frames.is_empty() && headers.contains_key(LAST_EVENT_ID) {
        // A browser's `EventSource` reconnects until it gets 204.
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    Ok(stream.respond(RetainedEvents(source)))
}

/// Streams the console's data. `node` and `topics` are sent every second. `alarms`, `links` and
/// `state` are sent when they change, at most once a second. `members` and `flags` are sent when
/// they change. Each event of `/v1/events` is sent as `event`, with its id.
///
/// The node samples only while a client is connected to this stream.
#[utoipa::path(
    get, path = "/v1/live", tag = "console", operation_id = "console_live", security((), ("token" = [])),
    params(("Last-Event-ID" = Option<String>, Header, description = "The id of the last `event` seen")),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = String),
        (status = 401, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "Too many streams", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn live(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    let mut stream = app.open_stream()?;
    let from = ResumeFrom::read(&app, &headers)?;
    stream.frames.json("node", None, &app.host.node_report(app.resource_usage()));
    let events = Resumable::membership(&app, from, encode_for_console, &mut stream.frames);
    Ok(stream.respond(LiveSource::new(&app, events)))
}

fn encode_by_kind(frames: &mut Frames, id: &str, event: &TimelineEntry) {
    let report = event_report(event);
    frames.json(&report.kind, Some(id), &report);
}

fn encode_for_console(frames: &mut Frames, id: &str, event: &TimelineEntry) {
    frames.json("event", Some(id), &event_report(event));
}

/// A source that ends after the last retained event.
struct RetainedEvents(Resumable<Timeline>);

impl Source for RetainedEvents {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        self.0.write_available(frames);
        if frames.is_full() { Next::More } else { Next::Ended(End::finished()) }
    }
}
