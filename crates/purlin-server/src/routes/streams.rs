//! Several event streams over one connection.
//!
//! Over HTTP/1.1 a browser opens at most six connections per host, across all tabs. A page that
//! opened one per stream could block other tabs indefinitely.

use std::{pin::Pin, sync::Arc};

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{
    Stream, StreamExt as _,
    stream::{self, SelectAll},
};
use purlin_api::streams as api;
use purlin_route::{
    Params, Problem,
    resume::LAST_EVENT_ID,
    sse::{self, EventStream, Frames, Next, Source},
};
use tower::ServiceExt as _;

use crate::{
    app::App,
    routes::Routes,
    shapes::{End, RefusedStream},
};

/// The maximum number of streams per connection.
const STREAMS_MAX: usize = 16;

/// The size limit of an error body that is forwarded to the client.
const REFUSAL_BYTES_MAX: usize = 64 << 10;

/// The routes whose streams may be opened here.
#[derive(Clone)]
pub(super) struct Streams(pub(super) Router);

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::Multiplex, _>(streams)
        .with_schema::<End>()
        .with_schema::<api::GapReport>()
        .with_schema::<api::LagReport>()
        .with_schema::<api::ReadyReport>()
        .with_schema::<RefusedStream>()
}

async fn streams(
    State(app): State<Arc<App>>,
    Extension(Streams(router)): Extension<Streams>,
    params: Params,
    request: Request,
) -> Result<Response, Problem> {
    let paths = params.all("open").collect::<Vec<_>>();
    if !(1..=STREAMS_MAX).contains(&paths.len()) {
        let (count, bound) = (paths.len().to_string(), format!("1 to {STREAMS_MAX} streams"));
        let detail = format!("open is given {count} times; one connection carries {bound}");
        return Err(Problem::bad_input("open", &count, &bound, detail));
    }
    let mut opened = SelectAll::new();
    for (at, path) in paths.iter().enumerate() {
        let chunks = stream::once(open(router.clone(), inner(&request, path)?)).flatten();
        opened.push(Box::pin(chunks.map(move |chunk| (at, chunk))) as Chunks);
    }
    // Only the inner streams count towards the stream limit.
    Ok(EventStream::unlimited(app.closing.clone()).respond(Multiplexer { opened }))
}

/// Builds the request for one inner stream, with the client's address and credentials.
fn inner(request: &Request, path: &str) -> Result<Request, Problem> {
    let (path, last_id) = match path.split_once('#') {
        Some((path, id)) => (path, Some(id)),
        None => (path, None),
    };
    let refused = || {
        let detail = format!("open must be the path of a stream, not {path:?}");
        Problem::bad_input("open", path, "PATH?QUERY#ID, such as /v1/events", detail)
    };
    let mut inner = Request::get(path).body(Body::empty()).map_err(|_not_a_path| refused())?;
    if !path.starts_with("/v1/") {
        return Err(refused());
    }
    if let Some(uri) = crate::edge::restore_dots(inner.uri()) {
        *inner.uri_mut() = uri;
    }
    *inner.headers_mut() = request.headers().clone();
    inner.headers_mut().remove(&LAST_EVENT_ID);
    if let Some(id) = last_id {
        let id = HeaderValue::from_str(id).map_err(|_not_a_header| refused())?;
        inner.headers_mut().insert(LAST_EVENT_ID, id);
    }
    *inner.extensions_mut() = request.extensions().clone();
    Ok(inner)
}

type Chunks = Pin<Box<dyn Stream<Item = (usize, Bytes)> + Send>>;

/// Opens one inner stream. Each of its chunks contains only whole events.
async fn open(router: Router, request: Request) -> Pin<Box<dyn Stream<Item = Bytes> + Send>> {
    let response = router.oneshot(request).await.into_response();
    let status = response.status();
    let media = response.headers().get(header::CONTENT_TYPE);
    if status == StatusCode::OK && media.is_some_and(|media| media == sse::MEDIA_TYPE) {
        let chunks = response.into_body().into_data_stream();
        return Box::pin(chunks.filter_map(async |chunk| chunk.ok()));
    }
    let body = to_bytes(response.into_body(), REFUSAL_BYTES_MAX).await.unwrap_or_default();
    let mut frames = Frames::default();
    let refused = match status {
        StatusCode::NO_CONTENT => {
            frames.json("end", None, &End::finished());
            None
        }
        status if status.is_success() => {
            let detail = "this path is not an event stream";
            Some(Problem::bad_input("open", "", "the path of a stream", detail).into_json())
        }
        _ => Some(body.to_vec()),
    };
    if let Some(problem) = refused {
        let problem = serde_json::from_slice(&problem).unwrap_or_default();
        frames.json("refused", None, &RefusedStream { status: status.as_u16(), problem });
    }
    Box::pin(stream::iter([frames.take()]))
}

struct Multiplexer {
    opened: SelectAll<Chunks>,
}

impl Source for Multiplexer {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        match self.opened.next().await {
            Some((at, chunk)) => {
                frames.renamed(at, &chunk);
                Next::More
            }
            None => Next::Ended(End::finished()),
        }
    }
}
