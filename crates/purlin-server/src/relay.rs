//! Runs a request on another member, over the cluster: `?on_member=NAME` on any route but the open
//! ones.
//!
//! A member chooses the HTTP address that it announces, so a client must not send its token there.
//! Instead, this node checks the token and sends the member only the caller's name and permissions.
//! The member accepts them if its policy grants this node `tokens`, which already allows creating
//! any token.
//!
//! This node fetches the response in pieces, so it may be large or an event stream. A lost piece
//! ends the response with an error. `target` is the member's side.

mod target;

use std::{io, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::stream;
use purlin_access::Role;
use purlin_api::{PROBLEM_JSON, ProblemDocument};
use purlin_cluster::MemberCallError;
use purlin_core::{Advice, NodeName, Outcome};
use purlin_net::{CallError, CallOptions, Method, policy::Denial};
use purlin_route::{
    Problem,
    input::{decode_path, read_body},
    problem::ProblemSummary,
    sse,
};
use serde::{Deserialize, Serialize};

use crate::{
    access::{Identity, Sender},
    app::App,
    routes::Route,
};

pub(crate) use self::target::register_rpc;

const PARAMETER: &str = "on_member";

/// Appends to the upload with this number, or starts one. Returns its number.
const UPLOAD: Method<(Option<u64>, Bytes), u64> = Method::internal("purlin.relay.upload");
/// Starts a request, and returns the start of its response.
const START: Method<RelayedRequest, RelayedResponse> = Method::internal("purlin.relay.start");
/// Returns the next piece of the response with this number.
const FETCH: Method<u64, Piece> = Method::internal("purlin.relay.fetch");
/// Discards the rest of the response with this number.
const CLOSE: Method<u64, ()> = Method::internal("purlin.relay.close");

/// Longer than the longest wait that a route accepts. A client that disconnects ends the call.
const START_WITHIN: Duration = Duration::from_secs(660);
const FETCH_WITHIN: Duration = Duration::from_secs(15);

/// The size limit of an administrator's request, such as a batch of a restore.
const ADMIN_BODY_BYTES_MAX: usize = 32 << 20;

/// The headers that are passed on, besides Purlin's own. None of them holds a credential.
const HEADERS: [&str; 11] = [
    "accept",
    "content-encoding",
    "content-type",
    "etag",
    "idempotency-key",
    "if-match",
    "if-none-match",
    "last-event-id",
    "retry-after",
    "traceparent",
    "tracestate",
];

/// The media types that a response keeps. A member must not serve pages from this node's origin.
const MEDIA_TYPES: [&str; 5] =
    ["application/json", "application/x-ndjson", "text/plain", PROBLEM_JSON, sse::MEDIA_TYPE];

type Headers = Vec<(String, Vec<u8>)>;

#[derive(Debug, Serialize, Deserialize)]
struct RelayedRequest {
    /// `None` for a loopback client without a token.
    sender: Option<Sender>,
    method: String,
    /// The path and the query.
    target: String,
    headers: Headers,
    /// The number of the upload that holds the start of a large body.
    upload: Option<u64>,
    /// The rest of the body.
    body: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
struct RelayedResponse {
    status: u16,
    headers: Headers,
    first: Piece,
}

/// A part of a response's body. It is empty if a stream had nothing to send.
#[derive(Debug, Serialize, Deserialize)]
struct Piece {
    bytes: Bytes,
    /// The number with which to fetch the rest, or `None` at the end.
    rest: Option<u64>,
}

/// Sends an admitted request to the member that it names, or else runs its handler here.
pub(crate) async fn forward(route: &Route, mut request: Request) -> Response {
    let identity = request.extensions().get::<Identity>();
    let Some((identity, (member, uri))) = identity.zip(split_member(request.uri())) else {
        return route.call(request).await;
    };
    let sender = identity.as_sender();
    let member = match member_name(&member) {
        Ok(member) => member,
        Err(problem) => return problem.into_response(),
    };
    *request.uri_mut() = uri;
    if member == route.app.host.id().name {
        return route.call(request).await;
    }
    Box::pin(relay(Arc::clone(&route.app), member, sender, request)).await.into_response()
}

/// Returns the value of [`PARAMETER`], and the URI without it.
fn split_member(uri: &Uri) -> Option<(String, Uri)> {
    let value = |pair: &str| Some(pair.strip_prefix(PARAMETER)?.strip_prefix('=')?.to_owned());
    let member = uri.query()?.split('&').find_map(value)?;
    let others: Vec<_> = uri.query()?.split('&').filter(|pair| value(pair).is_none()).collect();
    let separator = if others.is_empty() { "" } else { "?" };
    Some((member, format!("{}{separator}{}", uri.path(), others.join("&")).parse().ok()?))
}

fn member_name(encoded: &str) -> Result<NodeName, Problem> {
    let name = decode_path(PARAMETER, encoded)?;
    NodeName::parse(&name)
        .map_err(|error| Problem::bad_input(PARAMETER, &name, "a member's name", error.to_string()))
}

async fn relay(
    app: Arc<App>,
    member: NodeName,
    sender: Option<Sender>,
    request: Request,
) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let bytes_max = match sender.as_ref().map(|it| it.permissions.role) {
        Some(Role::Administer) => ADMIN_BODY_BYTES_MAX.max(app.context.message_bytes_max()),
        _ => app.context.message_bytes_max(),
    };
    let what = "a request for another member";
    let mut body = read_body(what, body, bytes_max, app.context.body_within()).await?;
    let (mut upload, piece_bytes) = (None, piece_bytes_max(&app));
    while body.len() > piece_bytes {
        let piece = (upload, body.split_to(piece_bytes));
        let number = app.host.node().rpc().call(&member, UPLOAD, &piece, FETCH_WITHIN).await;
        upload = Some(number.map_err(|error| not_relayed(&member, &error, true))?);
    }
    let request = RelayedRequest {
        sender,
        method: head.method.to_string(),
        target: head.uri.to_string(),
        headers: passed_on(&head.headers),
        upload,
        body,
    };
    let reply = app.host.node().rpc().call(&member, START, &request, START_WITHIN).await;
    let RelayedResponse { status, headers, first } =
        reply.map_err(|error| not_relayed(&member, &error, head.method.is_safe()))?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let problem = (!status.is_success()).then(|| serde_json::from_slice(&first.bytes).ok());
    let mut response = Response::new(response_body(app, member, first));
    (*response.status_mut(), *response.headers_mut()) = (status, response_headers(headers));
    if let Some(ProblemDocument { code, outcome, .. }) = problem.flatten() {
        let is_unknown = outcome == Outcome::Unknown.as_str();
        response.extensions_mut().insert(ProblemSummary { code, is_unknown });
    }
    Ok(response)
}

/// Returns the size limit of a piece of a body. The other half of a message is for the headers.
fn piece_bytes_max(app: &App) -> usize {
    app.host.pubsub().limits().message_bytes_max.get() / 2
}

pub(crate) fn is_passed_on(name: &HeaderName) -> bool {
    HEADERS.contains(&name.as_str()) || name.as_str().starts_with("purlin-")
}

fn passed_on(headers: &HeaderMap) -> Headers {
    let headers = headers.iter().filter(|(name, _)| is_passed_on(name));
    headers.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect()
}

fn received(headers: Headers) -> HeaderMap {
    let parse = |(name, value): (String, Vec<u8>)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
    };
    let headers = headers.into_iter().take(64).filter_map(parse);
    headers.filter(|(name, _)| is_passed_on(name)).collect()
}

fn response_headers(headers: Headers) -> HeaderMap {
    let mut headers = received(headers);
    if let Some(given) = headers.remove(header::CONTENT_TYPE) {
        let given = given.to_str().unwrap_or_default().split(';').next();
        let media = MEDIA_TYPES.into_iter().find(|it| Some(*it) == given);
        let media = HeaderValue::from_static(media.unwrap_or("application/octet-stream"));
        headers.insert(header::CONTENT_TYPE, media);
    }
    headers
}

fn response_body(app: Arc<App>, member: NodeName, first: Piece) -> Body {
    if first.rest.is_none() {
        return first.bytes.into();
    }
    let remainder = Remainder { app, member, number: first.rest };
    let pieces = stream::try_unfold((first.bytes, remainder), |(mut bytes, mut rest)| async move {
        while bytes.is_empty() {
            let Some(number) = rest.number else { return Ok::<_, io::Error>(None) };
            let piece = rest.fetch(number).await?;
            (bytes, rest.number) = (piece.bytes, piece.rest);
        }
        Ok(Some((bytes, (Bytes::new(), rest))))
    });
    Body::from_stream(pieces)
}

/// The part of a response that the member still holds. Dropping it frees that part.
struct Remainder {
    app: Arc<App>,
    member: NodeName,
    number: Option<u64>,
}

impl Remainder {
    async fn fetch(&self, number: u64) -> io::Result<Piece> {
        let rpc = self.app.host.node().rpc();
        tokio::select! {
            biased;
            () = self.app.closing.cancelled() => Err(io::Error::other("this node is stopping")),
            piece = rpc.call(&self.member, FETCH, &number, FETCH_WITHIN) => {
                piece.map_err(io::Error::other)
            }
        }
    }
}

impl Drop for Remainder {
    fn drop(&mut self) {
        // If the message is lost, the member discards the response after a timeout.
        if let Some(number) = self.number {
            let options = CallOptions::from(FETCH_WITHIN);
            drop(self.app.host.node().rpc().cast(&self.member, CLOSE, &number, options));
        }
    }
}

fn not_relayed(member: &NodeName, error: &MemberCallError, changes_nothing: bool) -> Problem {
    let (status, code, cause) = match error {
        MemberCallError::NoMember(_) => (StatusCode::NOT_FOUND, "no_member", error.to_string()),
        MemberCallError::Call(CallError::NoMethod(_)) => (
            StatusCode::NOT_IMPLEMENTED,
            "no_relay",
            "it serves no HTTP or runs an earlier release; contact it by its URL".to_owned(),
        ),
        MemberCallError::Call(CallError::Draining(_)) => {
            (StatusCode::CONFLICT, "member_draining", "it is draining".to_owned())
        }
        MemberCallError::Call(call) if Denial::of(call).is_some() => {
            (StatusCode::FORBIDDEN, "relay_denied", error.to_string())
        }
        _ => (StatusCode::BAD_GATEWAY, "member_unreachable", error.to_string()),
    };
    let outcome = if changes_nothing { Outcome::NotDone } else { error.outcome() };
    let is_temporary = status == StatusCode::BAD_GATEWAY && outcome == Outcome::NotDone;
    let detail = format!("cannot relay the request to {member}: {cause}");
    Problem::new(status, code, "The member did not answer the request", detail)
        .with_outcome(outcome, &if is_temporary { Advice::Retry } else { Advice::GiveUp })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_credential_is_passed_on() {
        let names = ["authorization", "cookie", "proxy-authorization", "purlin-why"];
        let header = |name| (HeaderName::from_static(name), HeaderValue::from_static("x"));
        let headers = names.into_iter().map(header).collect();
        assert_eq!(passed_on(&headers), [("purlin-why".to_owned(), b"x".to_vec())]);
    }

    #[test]
    fn a_member_cannot_serve_a_page_or_a_redirect() {
        let sent = [("content-type", "text/html"), ("location", "/"), ("set-cookie", "a=b")];
        let headers = response_headers(sent.map(|(a, b)| (a.to_owned(), b.into())).into());
        assert_eq!(headers.len(), 1);
        assert_eq!(headers[header::CONTENT_TYPE], "application/octet-stream");
    }
}
