//! The steps between the router and a handler: identify, authorize, limit, audit and end.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    extract::Request,
    http::{HeaderValue, StatusCode, Uri, header, request::Parts},
    middleware::Next,
    response::Response,
};
use futures_util::{StreamExt as _, stream};
use purlin::guard::Completion;
use purlin_access::token;
use purlin_core::{Advice, Outcome};

use super::{Access, Caller, Identity, query_pairs, refused, rules, wrong_token};
use crate::{
    app::{App, RouteState},
    input::read_body,
    listen::PeerAddr,
    problem::Problem,
    request_span,
    shapes::End,
    shedding,
    sse::{self, Frames},
};

/// The query parameters in which clients send tokens to other services.
const TOKEN_PARAMETERS: [&str; 7] =
    ["token", "access_token", "id_token", "bearer", "authorization", "api_key", "apikey"];

/// A request that has run for this long is aborted when its token ends. Shorter ones complete.
const ABORTABLE_AFTER: Duration = Duration::from_secs(2);

/// Runs the handler of `route` if the sender may use it.
pub(crate) async fn serve(
    route: &RouteState,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let &RouteState { ref app, template, access } = route;
    let run = |request| {
        shedding::run(&app.http_guard, template, access, request, |it| {
            request_span::run(app, template, it, next)
        })
    };
    let (mut head, body) = request.into_parts();
    if !template.starts_with("/v1/health/") {
        refuse_token_in_query(&head.uri)?;
    }
    if access == Access::Open {
        return Ok(run(Request::from_parts(head, body)).await);
    }
    let identity = identify(app, access, &mut head).await?;
    let act = app.audit.act_of_route((template, access), &identity, &head);
    let permissions = identity.permissions();
    if let Err(problem) = rules::authorize(permissions, (template, access), &head.method, &head.uri)
    {
        app.audit.record_refusal(act, &problem).await;
        return Err(problem);
    }
    let body = apply_limits(app, &identity, body).await?;
    app.limits.check_rate(template, access)?;
    head.extensions.insert(identity.clone());
    let request = Request::from_parts(head, body);
    let response = match access {
        // These are never aborted: one of them revokes tokens, perhaps its own.
        Access::Admin => app.audit.record(act, Box::pin(run(request))).await,
        _ => tokio::select! {
            biased;
            response = run(request) => response,
            problem = abort_when_ended(app, &identity) => return Err(problem),
        },
    };
    Ok(end_with_token(app, identity, response))
}

async fn identify(app: &App, access: Access, head: &mut Parts) -> Result<Identity, Problem> {
    if let Some(relayed @ Identity::Relayed(_)) = head.extensions.get::<Identity>() {
        return Ok(relayed.clone());
    }
    // HTTP/2 has the host in the URI. The header also reaches the inner requests of `/v1/streams`.
    if let Some(Ok(host)) = head.uri.authority().map(|it| HeaderValue::from_str(it.as_str())) {
        head.headers.entry(header::HOST).or_insert(host);
    }
    let identity = app.authenticator.identify(&head.headers).await?;
    if matches!(identity, Identity::Anonymous) {
        let peer = head.extensions.get::<PeerAddr>().expect("the listener sets every peer").0;
        app.gate.check(access, &Caller { peer, headers: &head.headers })?;
    }
    Ok(identity)
}

/// Refuses a request with a token in its URL. The problem does not repeat the token.
fn refuse_token_in_query(uri: &Uri) -> Result<(), Problem> {
    let is_token = |(name, value): (String, String)| {
        TOKEN_PARAMETERS.iter().any(|it| it.eq_ignore_ascii_case(&name))
            || [name, value].iter().any(|text| token::redact(text) != *text)
    };
    if !query_pairs(uri).any(is_token) {
        return Ok(());
    }
    let detail = "a token in the URL is not accepted, because proxies and browsers record URLs: \
                  send `Authorization: Bearer TOKEN`, and replace this token";
    Err(refused(StatusCode::BAD_REQUEST, "token_in_query", detail))
}

/// Applies the rate and size limits of an issued token.
async fn apply_limits(app: &App, identity: &Identity, body: Body) -> Result<Body, Problem> {
    let Identity::Issued(token) = identity else { return Ok(body) };
    if let Some((rate, limiter)) = &token.limiter {
        let permit = limiter.admit().map_err(|_only_the_rate_refuses| {
            let detail = format!("the token exceeds its limit of {rate} requests per second");
            refused(StatusCode::TOO_MANY_REQUESTS, "rate_limited", &detail)
                .with_outcome(Outcome::NotDone, &Advice::Retry)
        })?;
        permit.finish(Completion::Success);
    }
    let Some(bytes_max) = token.body_bytes_max else { return Ok(body) };
    // Reading the body here keeps a handler from using the first part of an oversized one.
    let what = "the body of a request with this token";
    Ok(read_body(what, body, bytes_max as usize, app.limits.body_within()).await?.into())
}

/// Completes when a long poll or an upload has outlived its token.
async fn abort_when_ended(app: &App, identity: &Identity) -> Problem {
    tokio::time::sleep(ABORTABLE_AFTER).await;
    let reason = Box::pin(app.authenticator.ended(identity)).await;
    wrong_token(&format!("{reason} while the request ran"))
        .with_outcome(Outcome::Unknown, &Advice::GiveUp)
}

/// Makes a streamed response stop when its token ends. An event stream gets an `end` event.
fn end_with_token(app: &Arc<App>, identity: Identity, response: Response) -> Response {
    if matches!(identity, Identity::Anonymous) || response.body().size_hint().exact().is_some() {
        return response;
    }
    let has_events =
        response.headers().get(header::CONTENT_TYPE).is_some_and(|it| it == sse::MEDIA_TYPE);
    let app = Arc::clone(app);
    let ended = Box::pin(async move { app.authenticator.ended(&identity).await });
    response.map(|body| {
        Body::from_stream(stream::unfold(
            Some((body.into_data_stream(), ended)),
            move |open| async move {
                let (mut chunks, mut ended) = open?;
                let reason = tokio::select! {
                    biased;
                    reason = &mut ended => reason,
                    chunk = chunks.next() => return Some((chunk?, Some((chunks, ended)))),
                };
                let mut frames = Frames::default();
                frames.json("end", None, &End::new("unauthorized", reason));
                Some((
                    if has_events { Ok(frames.take()) } else { Err(axum::Error::new(reason)) },
                    None,
                ))
            },
        ))
    })
}
