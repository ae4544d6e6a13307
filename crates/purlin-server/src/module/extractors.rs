//! The extractors through which a module's handlers use the caller's grants and the stream limits.

use std::sync::Arc;

use axum::{extract::FromRequestParts, http::request::Parts, response::Response};
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream::BoxStream};
use purlin_access::{Role, Service};
use serde::Serialize;

use crate::{
    access::Identity,
    app::App,
    problem::Problem,
    routes::Admitted,
    shapes::End,
    sse::{Frames, Next, Source},
};

/// The sender of a request. An endpoint with `Access::Open` has none, so this extractor refuses it.
#[derive(Debug)]
pub struct Caller(Identity);

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let identity = parts.extensions.get().cloned();
        identity.map(Self).ok_or_else(|| Problem::misdeclared("an open endpoint has no caller"))
    }
}

impl Caller {
    /// Returns the name under which the audit log records the caller.
    #[must_use]
    pub fn name(&self) -> String {
        self.0.who()
    }

    /// Checks that a grant covers `name`. Use it for the names in a body.
    ///
    /// # Errors
    /// 403 with the code `grant_required`.
    pub fn require(&self, service: Service, name: &str) -> Result<(), Problem> {
        self.0.require(service, name)
    }

    /// Checks the role for an option of a request, which `what` names.
    ///
    /// # Errors
    /// 403 with the code `role_required`.
    pub fn require_role(&self, needed: Role, what: &str) -> Result<(), Problem> {
        self.0.require_role(needed, what)
    }
}

/// Responds with Server-Sent Events, within the server's limits on streams.
#[derive(Debug)]
pub struct EventStreams(Arc<App>);

impl<S: Sync> FromRequestParts<S> for EventStreams {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(Self(Arc::clone(&Admitted::of(&parts.extensions)?.app)))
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
