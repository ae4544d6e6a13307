//! Routes for the membership event stream and the console's stream.

use std::sync::Arc;

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
};
use purlin_api::cluster as api;
use purlin_cluster::timeline::TimelineEntry;
use purlin_route::{
    Params, Problem,
    resume::{LAST_EVENT_ID, MemberEvents, Resumable, ResumeFrom},
    sse::{Frames, Next, Source},
};

use crate::{app::App, live::LiveSource, routes::Routes, shapes::End, timeline::event_report};

pub(super) fn routes() -> Routes {
    Routes::new().serve::<api::WatchEvents, _>(events).serve::<api::WatchLive, _>(live)
}

async fn events(
    State(app): State<Arc<App>>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let follow = params.flag("follow")?.unwrap_or(true);
    let mut stream = app.context.open_stream()?;
    let from = ResumeFrom::read(&app.context, &headers)?;
    let mut source = Resumable::membership(&app.context, from, encode_by_kind, &mut stream.frames);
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

async fn live(State(app): State<Arc<App>>, headers: HeaderMap) -> Result<Response, Problem> {
    let mut stream = app.context.open_stream()?;
    let from = ResumeFrom::read(&app.context, &headers)?;
    stream.frames.json("node", None, &app.host.node_report(app.resource_usage()));
    let events = Resumable::membership(&app.context, from, encode_for_console, &mut stream.frames);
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
struct RetainedEvents(Resumable<MemberEvents>);

impl Source for RetainedEvents {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        self.0.write_available(frames);
        if frames.is_full() { Next::More } else { Next::Ended(End::finished()) }
    }
}
