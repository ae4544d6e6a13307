//! Runs the requests that other members relay to this node.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    body::{Body, BodyDataStream, HttpBody as _},
    extract::Request,
    http::{HeaderValue, header},
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use purlin_core::NodeId;
use purlin_net::Rejection;
use tokio::time::{Instant, MissedTickBehavior};

use super::{
    CLOSE, FETCH, Piece, RelayedRequest, RelayedResponse, START, UPLOAD, passed_on,
    piece_bytes_max, received,
};
use crate::{
    access::{Identity, Sender},
    app::App,
    edge,
    listen::PeerAddr,
};

/// The number of unfinished responses at which further requests are refused.
const UNFINISHED_MAX: usize = 1_024;
/// The total size of the uploads at which further pieces are refused.
const UPLOADS_BYTES_MAX: usize = 256 << 20;
/// How long an unfinished response or upload is kept without a call.
const KEEP_FOR: Duration = Duration::from_secs(30);
/// How long a fetch waits for data. It is short, because a drain waits for running calls.
const WAIT_FOR_DATA: Duration = Duration::from_secs(1);

/// The start of a large request body, and the time of its last piece.
type Upload = (Vec<u8>, Instant);

struct Target {
    app: Arc<App>,
    router: Router,
    /// By the relaying member and the response's number.
    unfinished: Mutex<BTreeMap<(NodeId, u64), Unfinished>>,
    uploads: Mutex<BTreeMap<(NodeId, u64), Upload>>,
    last_number: AtomicU64,
}

struct Unfinished {
    chunks: BodyDataStream,
    /// The unsent part of the last chunk.
    unsent: Bytes,
    fetched_at: Instant,
}

/// Registers the handlers. They serve until the returned task ends, when the server closes.
pub(crate) fn register_rpc(app: &Arc<App>, router: Router) -> impl Future<Output = ()> + use<> {
    let (unfinished, uploads, last_number) =
        (Mutex::default(), Mutex::default(), AtomicU64::new(unique_start(app)));
    let target =
        Arc::new(Target { app: Arc::clone(app), router, unfinished, uploads, last_number });
    let rpc = app.host.node().rpc().rpc();
    // An earlier HTTP server on this node may have left its handlers.
    for name in [UPLOAD.name(), START.name(), FETCH.name(), CLOSE.name()] {
        rpc.stop_serving(name);
    }
    // The node owns the handlers, so a strong reference would create a cycle.
    let weak = Arc::downgrade(&target);
    let upgrade =
        move || weak.upgrade().ok_or_else(|| Rejection::new("its HTTP server has stopped"));
    let (for_upload, for_start, for_fetch) = (upgrade.clone(), upgrade.clone(), upgrade.clone());
    let served = [
        rpc.serve(UPLOAD, move |call, (number, bytes)| {
            std::future::ready(for_upload().and_then(|it| it.upload(call.from, number, &bytes)))
        }),
        rpc.serve(START, move |call, request| {
            let target = for_start();
            async move { target?.start(call.from, request).await }
        }),
        rpc.serve(FETCH, move |call, number| {
            let target = for_fetch();
            async move { target?.fetch((call.from, number)).await }
        }),
        rpc.serve(CLOSE, move |call, number| {
            let closed =
                upgrade().map(|it| drop(it.unfinished.lock().remove(&(call.from, number))));
            std::future::ready(closed)
        }),
    ];
    for error in served.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "a relay RPC is already registered");
    }
    async move {
        let mut ticks = tokio::time::interval(KEEP_FOR);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while target.app.closing.run_until_cancelled(ticks.tick()).await.is_some() {
            target.unfinished.lock().retain(|_, it| it.fetched_at.elapsed() < KEEP_FOR);
            target.uploads.lock().retain(|_, (_, at)| at.elapsed() < KEEP_FOR);
        }
    }
}

/// Returns a first number that an earlier HTTP server on this node has not used.
fn unique_start(app: &App) -> u64 {
    app.host.wall().as_millis() << 16
}

impl Target {
    fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }

    fn upload(&self, from: NodeId, number: Option<u64>, bytes: &[u8]) -> Result<u64, Rejection> {
        let mut body = self.take_upload(&from, number)?;
        body.extend_from_slice(bytes);
        let mut uploads = self.uploads.lock();
        let held: usize = uploads.values().map(|(body, _)| body.len()).sum();
        if held + body.len() > UPLOADS_BYTES_MAX || uploads.len() >= UNFINISHED_MAX {
            return Err(Rejection::new("too many relayed uploads are unfinished"));
        }
        let number = number.unwrap_or_else(|| self.next_number());
        uploads.insert((from, number), (body, Instant::now()));
        Ok(number)
    }

    fn take_upload(&self, from: &NodeId, number: Option<u64>) -> Result<Vec<u8>, Rejection> {
        let Some(number) = number else { return Ok(Vec::new()) };
        let upload = self.uploads.lock().remove(&(from.clone(), number));
        upload.map(|(body, _)| body).ok_or_else(|| Rejection::new("the upload was discarded"))
    }

    async fn start(
        &self,
        from: NodeId,
        request: RelayedRequest,
    ) -> Result<RelayedResponse, Rejection> {
        if self.unfinished.lock().len() >= UNFINISHED_MAX {
            return Err(Rejection::new(format!("{UNFINISHED_MAX} relayed responses are open")));
        }
        let request = self.to_http(&from, request)?;
        let (head, body) = Box::pin(edge::handle(self.router.clone(), request)).await.into_parts();
        let number = self.next_number();
        let (chunks, unsent) = (body.into_data_stream(), Bytes::new());
        let response = Unfinished { chunks, unsent, fetched_at: Instant::now() };
        // The handler has run, so a failure of its body must not be reported as a refusal.
        let failed = Piece { bytes: Bytes::new(), rest: Some(number) };
        let first = self.next_piece((from, number), response).await.unwrap_or(failed);
        let (status, headers) = (head.status.as_u16(), passed_on(&head.headers));
        Ok(RelayedResponse { status, headers, first })
    }

    fn to_http(&self, from: &NodeId, relayed: RelayedRequest) -> Result<Request, Rejection> {
        let RelayedRequest { sender, method, target, headers, upload, body: rest } = relayed;
        let mut body = self.take_upload(from, upload)?;
        body.extend_from_slice(&rest);
        let request = Request::builder().method(method.as_str()).uri(target).body(Body::from(body));
        let mut request = request.map_err(|error| Rejection::new(error.to_string()))?;
        *request.headers_mut() = received(headers);
        let peer = match sender {
            Some(Sender { who, permissions }) => {
                let sender = Sender { who: format!("{who} via {}", from.name), permissions };
                request.extensions_mut().insert(Identity::Relayed(Arc::new(sender)));
                let view = self.app.host.node().cluster().view();
                let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
                view.get(&from.name).map_or(unknown, purlin_cluster::view::Member::addr)
            }
            // This node's own rule for loopback clients decides.
            None => {
                let host =
                    HeaderValue::try_from(format!("localhost:{}", self.app.config.bind.port()));
                request
                    .headers_mut()
                    .insert(header::HOST, host.expect("a host and port are ASCII"));
                SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
            }
        };
        request.extensions_mut().insert(PeerAddr(peer));
        Ok(request)
    }

    async fn fetch(&self, key: (NodeId, u64)) -> Result<Piece, Rejection> {
        let response = self.unfinished.lock().remove(&key);
        let response = response.ok_or_else(|| Rejection::new("the response was discarded"))?;
        self.next_piece(key, response).await
    }

    /// Takes a piece of `response`, and keeps the rest under `key`.
    async fn next_piece(
        &self,
        key: (NodeId, u64),
        mut response: Unfinished,
    ) -> Result<Piece, Rejection> {
        if response.unsent.is_empty() {
            match tokio::time::timeout(WAIT_FOR_DATA, response.chunks.next()).await {
                Ok(Some(Ok(chunk))) => response.unsent = chunk,
                Ok(Some(Err(error))) => return Err(Rejection::new(error.to_string())),
                Ok(None) => return Ok(Piece { bytes: Bytes::new(), rest: None }),
                Err(_no_data_yet) => {}
            }
        }
        let bytes_max = piece_bytes_max(&self.app);
        let bytes = response.unsent.split_to(response.unsent.len().min(bytes_max));
        if response.unsent.is_empty() && response.chunks.is_end_stream() {
            return Ok(Piece { bytes, rest: None });
        }
        let rest = Some(key.1);
        self.unfinished.lock().insert(key, Unfinished { fetched_at: Instant::now(), ..response });
        Ok(Piece { bytes, rest })
    }
}
