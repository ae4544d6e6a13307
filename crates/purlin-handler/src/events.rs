//! Lets a handler respond with a stream of events.

use axum::{extract::FromRequestParts, http::request::Parts, response::Response};
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream::BoxStream};
use purlin_api::streams::End;
use serde::Serialize;

use crate::{
    Context, Problem,
    context::Admitted,
    sse::{Frames, Next, Source},
};

/// Responds with Server-Sent Events, within the server's limits on streams.
#[derive(Debug)]
pub struct EventStreams(Context);

impl<S: Sync> FromRequestParts<S> for EventStreams {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(Self(Admitted::of(&parts.extensions)?.context.clone()))
    }
}

impl EventStreams {
    /// Sends `events` until they end, the client disconnects, its token ends or the server stops.
    /// The last event is `end`, with the reason.
    ///
    /// # Errors
    /// 503 if `http.streams_max` streams are open.
    pub fn respond(
        self,
        events: impl Stream<Item = Event> + Send + 'static,
    ) -> Result<Response, Problem> {
        Ok(self.0.open_stream()?.respond(Forwarded(events.boxed())))
    }
}

/// An encoded event of a stream.
#[derive(Debug)]
pub struct Event(Frames);

impl Event {
    /// Encodes `data` as JSON. A client resumes with `id` in the header `Last-Event-ID`.
    ///
    /// # Panics
    /// If `name` or `id` contains a control character, or `data` cannot be serialized.
    #[must_use]
    pub fn new(name: &'static str, id: Option<&str>, data: &impl Serialize) -> Self {
        // A line break would let the text forge further events.
        let has_control =
            [name, id.unwrap_or_default()].iter().any(|it| it.contains(char::is_control));
        assert!(!has_control, "the name and id of an event must have no control characters");
        let mut frames = Frames::default();
        frames.json(name, id, data);
        Self(frames)
    }
}

struct Forwarded(BoxStream<'static, Event>);

impl Source for Forwarded {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let mut next = Some(self.0.next().await);
        while let Some(ready) = next {
            let Some(Event(event)) = ready else { return Next::Ended(End::finished()) };
            frames.extend(event.as_bytes());
            next = if frames.is_full() { None } else { self.0.next().now_or_never() };
        }
        Next::More
    }
}
