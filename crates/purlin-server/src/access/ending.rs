//! Stops the bodies of a request and of its response when their token ends.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use axum::{
    body::{Body, HttpBody},
    http::{HeaderValue, header},
    response::Response,
};
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use purlin_core::Outcome;
use purlin_route::{
    Problem,
    sse::{self, Frames},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Identity, identity::Ended};
use crate::{app::App, listen::Eviction, shapes::End};

type Polled = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

/// Holds the refusal of a request whose token ended before its body did.
#[derive(Debug, Clone, Default)]
pub(super) struct UploadRefusal(Arc<Mutex<Option<Problem>>>);

impl UploadRefusal {
    pub(super) fn take(&self) -> Option<Problem> {
        self.0.lock().take()
    }
}

/// A request body that fails instead of yielding anything that arrives after the token's end.
struct Upload {
    body: Body,
    app: Arc<App>,
    identity: Identity,
    /// Created when the body first has to wait.
    ended: Option<BoxFuture<'static, Ended>>,
    /// `Unknown` once the handler has a part of the body, which it may have used.
    outcome: Outcome,
    refusal: UploadRefusal,
}

/// Makes `body` fail when its token ends.
pub(super) fn guard_upload(
    app: &Arc<App>,
    identity: &Identity,
    body: Body,
) -> (Body, Option<UploadRefusal>) {
    if matches!(identity, Identity::Anonymous) || body.is_end_stream() {
        return (body, None);
    }
    let (app, identity, refusal) = (Arc::clone(app), identity.clone(), UploadRefusal::default());
    let outcome = Outcome::NotDone;
    let upload = Upload { body, app, identity, ended: None, outcome, refusal: refusal.clone() };
    (Body::new(upload), Some(refusal))
}

impl Upload {
    fn poll_ended(&mut self, context: &mut Context<'_>) -> Option<Ended> {
        let waiting = self.ended.get_or_insert_with(|| {
            let (app, identity) = (Arc::clone(&self.app), self.identity.clone());
            Box::pin(async move { app.authenticator.ended(&identity).await })
        });
        let Poll::Ready(ended) = waiting.poll_unpin(context) else { return None };
        self.ended = None;
        Some(ended)
    }
}

impl HttpBody for Upload {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let ended = match polled.is_ready() {
            true => self.app.authenticator.refusal(&self.identity),
            false => self.poll_ended(context),
        };
        if let Some(ended) = ended {
            *self.refusal.0.lock() = Some(ended.problem(self.outcome));
            return Poll::Ready(Some(Err(axum::Error::new(ended.reason()))));
        }
        if polled.is_ready() {
            self.outcome = Outcome::Unknown;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A streamed response body. A task can end it while the connection does not poll it.
struct Download {
    shared: Arc<SharedDownload>,
    has_events: bool,
    _stop_task: DropGuard,
}

struct SharedDownload {
    app: Arc<App>,
    identity: Identity,
    eviction: Option<Eviction>,
    stage: Mutex<Stage>,
}

enum Stage {
    Open(Body, Waker),
    /// The source is dropped, and the client has not received the reason yet.
    Ended(Ended),
    Closed,
}

/// Makes a streamed response stop when its token ends. An event stream gets an `end` event.
pub(super) fn guard_download(
    app: &Arc<App>,
    identity: Identity,
    eviction: Option<Eviction>,
    mut response: Response,
) -> Response {
    if matches!(identity, Identity::Anonymous) || response.body().size_hint().exact().is_some() {
        return response;
    }
    let has_events =
        response.headers().get(header::CONTENT_TYPE).is_some_and(|it| it == sse::MEDIA_TYPE);
    // An eviction closes the connection after a complete stream. Without this header, a client could
    // send its next request on that connection.
    if has_events && matches!(eviction, Some(Eviction::Connection(_))) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response.map(|body| {
        let stage = Mutex::new(Stage::Open(body, Waker::noop().clone()));
        let shared = Arc::new(SharedDownload { app: Arc::clone(app), identity, eviction, stage });
        let (watched, dropped) = (Arc::clone(&shared), CancellationToken::new());
        let _stop_task = dropped.clone().drop_guard();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = dropped.cancelled() => {}
                ended = watched.app.authenticator.ended(&watched.identity) => {
                    watched.end(&mut watched.stage.lock(), ended);
                }
            }
        });
        Body::new(Download { shared, has_events, _stop_task })
    })
}

impl SharedDownload {
    /// Drops the source, which frees its stream slot and its subscriptions.
    fn end(&self, stage: &mut Stage, ended: Ended) {
        let Stage::Open(_, waker) = stage else { return };
        waker.wake_by_ref();
        *stage = Stage::Ended(ended);
        if let Some(eviction) = &self.eviction {
            eviction.evict();
        }
    }
}

impl HttpBody for Download {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let (shared, mut stage) = (&self.shared, self.shared.stage.lock());
        if let Stage::Open(body, waker) = &mut *stage {
            waker.clone_from(context.waker());
            let polled = std::task::ready!(Pin::new(body).poll_frame(context));
            // The task may not have run yet.
            match shared.app.authenticator.refusal(&shared.identity) {
                Some(ended) => shared.end(&mut stage, ended),
                None => return Poll::Ready(polled),
            }
        }
        let Stage::Ended(ended) = std::mem::replace(&mut *stage, Stage::Closed) else {
            return Poll::Ready(None);
        };
        if !self.has_events {
            return Poll::Ready(Some(Err(axum::Error::new(ended.reason()))));
        }
        let mut frames = Frames::default();
        frames.json("end", None, &End::new("unauthorized", ended.reason()));
        Poll::Ready(Some(Ok(Frame::data(frames.take()))))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        // The task also holds the source, and must not delay its release.
        *self.shared.stage.lock() = Stage::Closed;
    }
}
