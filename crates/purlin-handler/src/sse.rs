//! Server-Sent Events: framing, keep-alive and an explicit end.
//!
//! A client cannot distinguish a stream that just stops from a network failure. Every stream
//! therefore ends with an `end` event that gives the reason. An idle stream sends a comment every
//! [`KEEP_ALIVE`], so both ends can detect a broken connection. Events that are ready together are
//! batched, so one write can carry hundreds of small events.
//!
//! A write costs far more than an event. When all streams together exceed
//! `http.stream_writes_per_second`, each waits for its turn, and its events accumulate meanwhile.

use std::{
    convert::Infallible,
    fmt::Write as _,
    future::Future,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::stream;
use purlin_api::streams::{End, GapReport};
use purlin_core::{Advice, Outcome};
use serde::Serialize;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::{
    Problem,
    limits::{HandlerLimits, Slot},
    pacer::Pacer,
};

/// The media type of Server-Sent Events.
pub const MEDIA_TYPE: &str = "text/event-stream";

/// How long a stream may be idle before a comment is sent. Common proxies close idle connections
/// after 30 s.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A chunk is handed to the connection once it holds this many bytes, even if more is ready.
pub const CHUNK_BYTES: usize = 32 * 1024;

/// A buffer of encoded events.
#[derive(Debug, Default)]
pub struct Frames {
    text: Vec<u8>,
}

impl Frames {
    /// Appends one event whose data is `data` as JSON (one line, so one `data:` field).
    pub fn json<T: Serialize>(&mut self, event: &str, id: Option<&str>, data: &T) {
        self.head(event, id);
        self.text.extend_from_slice(b"data: ");
        serde_json::to_writer(&mut self.text, data)
            .expect("stream shapes serialize into memory: string keys, no failing impl");
        self.text.extend_from_slice(b"\n\n");
    }

    /// Appends a `gap` event: `missed` events cannot be delivered.
    pub fn gap(&mut self, reason: &str, missed: Option<u64>) {
        self.json("gap", None, &GapReport { reason: reason.to_owned(), missed });
    }

    fn head(&mut self, event: &str, id: Option<&str>) {
        debug_assert!(!event.contains(['\r', '\n']), "an event name is one line");
        if let Some(id) = id {
            debug_assert!(!id.contains(['\r', '\n', '\0']), "an event id is one line");
            self.text.extend_from_slice(b"id: ");
            self.text.extend_from_slice(id.as_bytes());
            self.text.push(b'\n');
        }
        self.text.extend_from_slice(b"event: ");
        self.text.extend_from_slice(event.as_bytes());
        self.text.push(b'\n');
    }

    /// Appends a comment, which clients skip.
    pub fn comment(&mut self, text: &str) {
        let mut line = String::with_capacity(text.len() + 4);
        write!(line, ": {text}\n\n").expect("writing to a String cannot fail");
        self.text.extend_from_slice(line.as_bytes());
    }

    /// Appends `events` of another stream, each named `AT/NAME`, without the comments between them.
    pub fn renamed(&mut self, at: usize, events: &[u8]) {
        for line in events.split_inclusive(|&byte| byte == b'\n') {
            match line.strip_prefix(b"event: ") {
                Some(name) => {
                    self.text.extend_from_slice(format!("event: {at}/").as_bytes());
                    self.text.extend_from_slice(name);
                }
                None if line.starts_with(b":") => {}
                None => self.text.extend_from_slice(line),
            }
        }
    }

    /// Appends whole events that are already encoded.
    pub fn extend(&mut self, events: &[u8]) {
        self.text.extend_from_slice(events);
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.text
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.text.len() >= CHUNK_BYTES
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    pub fn take(&mut self) -> Bytes {
        Bytes::from(std::mem::take(&mut self.text))
    }
}

/// Whether a [`Source`] continues or has ended.
#[derive(Debug)]
pub enum Next {
    /// Frames were appended; send them.
    More,
    /// Send any appended frames, then this `end` event.
    Ended(End),
}

/// Produces the events of one stream.
pub trait Source: Send + 'static {
    /// Waits for events, then appends to `frames` as many as are ready and fit.
    ///
    /// # Cancel safety
    /// Implementations must lose no events if the future is dropped while it waits.
    fn fill(&mut self, frames: &mut Frames) -> impl Future<Output = Next> + Send;
}

/// A permit for one open event stream. Dropping it releases the permit.
#[derive(Debug)]
struct StreamPermit {
    _slot: Slot,
    writes: Arc<Pacer>,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        metrics::gauge!("purlin_server_streams").decrement(1.0);
    }
}

/// One client's event stream.
#[derive(Debug)]
pub struct EventStream {
    /// Events not yet sent. A handler writes the opening events, such as `ready`, here.
    pub frames: Frames,
    closing: CancellationToken,
    /// The token that counts this stream, and a child of it that is cancelled when the node is cut off.
    cut_off: Option<(Arc<CancellationToken>, CancellationToken)>,
    ended: bool,
    permit: Option<StreamPermit>,
    /// The earliest time of the next write, if the node's streams exceed their rate of writes.
    next_turn: Option<Instant>,
}

impl EventStream {
    /// Opens a stream that counts towards `limits` until it ends, or returns 503.
    pub fn open(limits: &HandlerLimits, closing: &CancellationToken) -> Result<Self, Problem> {
        let slot = limits.streams.take().ok_or_else(|| too_many_streams(limits.streams.max()))?;
        metrics::gauge!("purlin_server_streams").increment(1.0);
        let permit = Some(StreamPermit { _slot: slot, writes: Arc::clone(&limits.stream_writes) });
        // Polling a token takes its lock, so each stream has its own.
        Ok(Self { permit, ..Self::unlimited(closing.child_token()) })
    }

    /// Creates a stream that only forwards other streams, so that no limit applies to it.
    #[must_use]
    pub fn unlimited(closing: CancellationToken) -> Self {
        Self {
            frames: Frames::default(),
            closing,
            cut_off: None,
            ended: false,
            permit: None,
            next_turn: None,
        }
    }

    pub(crate) fn until_cut_off(self, token: Arc<CancellationToken>) -> Self {
        let child = token.child_token();
        Self { cut_off: Some((token, child)), ..self }
    }

    /// Streams the events of `source` until it ends, the client disconnects or the server stops.
    pub fn respond(mut self, source: impl Source) -> Response {
        // Send a comment immediately, so that the client sees the stream open before the first event.
        let opening = self.frames.take();
        self.frames.comment("purlin");
        self.frames.text.extend_from_slice(&opening);
        let chunks = stream::unfold((self, source), |(mut stream, mut source)| async move {
            let chunk = stream.next_chunk(&mut source).await?;
            Some((Ok::<_, Infallible>(chunk), (stream, source)))
        });
        with_stream_headers(Body::from_stream(chunks))
    }

    async fn next_chunk(&mut self, source: &mut impl Source) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        if let Some(turn) = self.next_turn.take() {
            sleep_until(turn).await;
        }
        if self.frames.is_empty() {
            let next = {
                let fill = pin!(source.fill(&mut self.frames));
                wait(fill, &self.closing, self.cut_off.as_ref().map(|(_, child)| child)).await
            };
            match next {
                Some(Next::More) => {}
                Some(Next::Ended(end)) => {
                    self.frames.json("end", None, &end);
                    self.ended = true;
                }
                None => self.frames.comment("keep-alive"),
            }
        }
        // A full chunk cannot grow by waiting.
        if let Some(permit) = self.permit.as_ref().filter(|_| !self.frames.is_full()) {
            self.next_turn = permit.writes.book(Instant::now());
        }
        Some(self.frames.take())
    }
}

fn too_many_streams(max: usize) -> Problem {
    let detail = format!("all {max} event streams of this node are in use (http.streams_max)");
    let status = StatusCode::SERVICE_UNAVAILABLE;
    Problem::new(status, "too_many_streams", "Too many event streams", detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}

/// Waits for `fill` or for shutdown. Returns `None` after [`KEEP_ALIVE`].
async fn wait(
    fill: Pin<&mut (dyn Future<Output = Next> + Send + '_)>,
    closing: &CancellationToken,
    cut_off: Option<&CancellationToken>,
) -> Option<Next> {
    let cut_off = async {
        match cut_off {
            Some(token) => token.cancelled().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = closing.cancelled() => Some(Next::Ended(End::new(
            "shutdown",
            "this node is stopping; other nodes of the cluster serve the same streams",
        ))),
        next = fill => Some(next),
        () = cut_off => Some(ended_as_cut_off()),
        () = tokio::time::sleep(KEEP_ALIVE) => None,
    }
}

fn ended_as_cut_off() -> Next {
    let detail = "this node has lost contact with the majority: resume the stream on another node";
    Next::Ended(End::new("cut_off", detail))
}

/// A source that ends when `cut_off` completes.
pub(crate) struct UntilCutOff<S> {
    pub(crate) source: S,
    pub(crate) cut_off: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<S: Source> Source for UntilCutOff<S> {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        // The other shards of a store may always have events.
        tokio::select! {
            biased;
            () = &mut self.cut_off => ended_as_cut_off(),
            next = self.source.fill(frames) => next,
        }
    }
}

fn with_stream_headers(body: Body) -> Response {
    let mut response = body.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // nginx buffers streams by default.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    struct Counting(u32);

    impl Source for Counting {
        async fn fill(&mut self, frames: &mut Frames) -> Next {
            if self.0 == 3 {
                return Next::Ended(End::finished());
            }
            if self.0 > 3 {
                std::future::pending::<()>().await;
            }
            self.0 += 1;
            frames.json("tick", Some(&self.0.to_string()), &"a\nb\u{2028}");
            Next::More
        }
    }

    fn respond(source: Counting, closing: CancellationToken) -> Response {
        EventStream::unlimited(closing).respond(source)
    }

    async fn text_of(response: Response) -> String {
        let mut body = response.into_body().into_data_stream();
        let mut text = Vec::new();
        while let Some(chunk) = body.next().await {
            text.extend_from_slice(&chunk.unwrap());
        }
        String::from_utf8(text).unwrap()
    }

    #[tokio::test]
    async fn a_finished_stream_sends_an_end_event() {
        let text = text_of(respond(Counting(0), CancellationToken::new())).await;
        assert!(text.contains("id: 3\nevent: tick\ndata: \"a\\nb\u{2028}\"\n\n"), "{text}");
        assert!(text.trim_end().ends_with("\"detail\":\"nothing more to send\"}"), "{text}");
    }

    #[test]
    fn events_of_another_stream_keep_everything_but_their_name() {
        let (mut inner, mut outer) = (Frames::default(), Frames::default());
        inner.comment("purlin");
        inner.json("tick", Some("7"), &"event: x");
        outer.renamed(2, &inner.take());
        assert_eq!(outer.take(), "\nid: 7\nevent: 2/tick\ndata: \"event: x\"\n\n");
    }

    #[tokio::test]
    async fn a_stopping_node_ends_its_streams_with_a_reason() {
        let closing = CancellationToken::new();
        let response = respond(Counting(4), closing.clone());
        closing.cancel();
        let text = text_of(response).await;
        assert!(text.contains("event: end\ndata: {\"reason\":\"shutdown\""), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn streams_share_one_rate_of_writes() {
        let limits = HandlerLimits::new(10, Duration::ZERO);
        limits.stream_writes.set_rate(100);
        let (closing, started) = (CancellationToken::new(), Instant::now());
        let open = |_| text_of(EventStream::open(&limits, &closing).unwrap().respond(Counting(0)));
        futures_util::future::join_all((0..10).map(open)).await;
        // Each stream waits after its opening comment and after each of its three events.
        assert_eq!(started.elapsed().as_millis().div_ceil(100), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_stream_sends_a_comment() {
        let mut body =
            respond(Counting(4), CancellationToken::new()).into_body().into_data_stream();
        assert_eq!(body.next().await.unwrap().unwrap(), ": purlin\n\n");
        assert_eq!(body.next().await.unwrap().unwrap(), ": keep-alive\n\n");
    }
}
