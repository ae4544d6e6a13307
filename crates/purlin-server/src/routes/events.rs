//! Routes for the membership event stream and the console's stream.

use std::sync::Arc;

use crate::{
    app::{App, StreamPlace},
    input::Params,
    live::LiveSource,
    problem::{Problem, ProblemDocument},
    shapes::End,
    sse::{self, Frames, Next, Source},
    timeline::{Place, TimelineReader},
};
use axum::{
    extract::State,
    http::{HeaderMap, HeaderName, Uri},
    response::Response,
};

pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Streams membership events: first those that this node retains, oldest first, then new ones.
///
/// Each event is named by its `kind` and has an id. A client that reconnects with `Last-Event-ID`
/// receives exactly the events after that id. If the node no longer retains them all, it first
/// sends a `gap` event.
#[utoipa::path(
    get, path = "/v1/events", tag = "cluster", operation_id = "cluster_events", security((), ("token" = [])),
    params(
        ("follow" = Option<bool>, Query, description = "`false`: end after what is remembered; default true"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = crate::shapes::EventReport),
        (status = 204, description = "With `follow=false`: nothing followed the last event seen"),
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
    let place = app.stream_place()?;
    let reader = reader(&app, &headers)?;
    let source = EventSource { reader, follow, _place: place };
    Ok(match headers.contains_key(&LAST_EVENT_ID) {
        true => sse::respond_again(source, app.closing.clone()),
        false => sse::respond(source, app.closing.clone()),
    })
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
    let place = app.stream_place()?;
    let reader = reader(&app, &headers)?;
    Ok(sse::respond(LiveSource::new(&app, reader, place), app.closing.clone()))
}

fn reader(app: &App, headers: &HeaderMap) -> Result<TimelineReader, Problem> {
    let me = app.host.id().incarnation;
    let place = place_of(app, headers)?;
    Ok(TimelineReader::new(app.host.events_after(place.seq()), me, place))
}

/// Reads the position at which a stream resumes from the `Last-Event-ID` header.
pub(super) fn place_of(app: &App, headers: &HeaderMap) -> Result<Place, Problem> {
    let me = app.host.id().incarnation;
    match headers.get(LAST_EVENT_ID).map(|id| id.to_str().unwrap_or("(not text)")) {
        None | Some("") => Ok(Place::Start),
        Some(id) => Place::parse(id, me).ok_or_else(|| {
            let detail = format!("last-event-id of {id:?} is no id this node gives");
            Problem::bad_input("last-event-id", id, "INCARNATION.SEQ as in an event's id", detail)
        }),
    }
}

struct EventSource {
    reader: TimelineReader,
    follow: bool,
    _place: StreamPlace,
}

impl Source for EventSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        loop {
            self.reader.write(frames, None);
            if !self.follow && !frames.is_full() {
                return Next::Ended(End::finished());
            }
            if !frames.is_empty() {
                return Next::More;
            }
            let next = self.reader.next().await;
            self.reader.write_one(frames, None, next);
        }
    }
}
