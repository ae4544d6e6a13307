//! The steps between the router and a handler: identify, authorize, limit, audit and end.

use std::{pin::pin, time::Duration};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, StatusCode, Uri, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use purlin::guard::Completion;
use purlin_access::token;
use purlin_core::{Advice, Outcome};
use purlin_endpoint::Traffic;
use purlin_route::{Problem, caller::Credential as _, input::read_body, problem::refused};

use super::{Access, Caller, Identity, ending, query_pairs, rules};
use crate::{
    app::App,
    listen::{Eviction, OverLimit, PeerAddr},
    request_span,
    routes::Route,
    shedding,
};

/// The query parameters in which clients send tokens to other services.
const TOKEN_PARAMETERS: [&str; 7] =
    ["token", "access_token", "id_token", "bearer", "authorization", "api_key", "apikey"];

/// A request that has run for this long is aborted when its token ends. Shorter ones complete,
/// unless they are long polls.
const ABORTABLE_AFTER: Duration = Duration::from_secs(2);

/// Runs the handler of `route` if the sender may use it.
pub(crate) async fn serve(route: &Route, request: Request) -> Result<Response, Problem> {
    let &Route { ref app, endpoint, .. } = route;
    let (access, traffic) = (Access::from(endpoint.access), endpoint.traffic);
    let run = |request| {
        shedding::run(&app.http_guard, traffic, request, |it| request_span::run(route, it))
    };
    let (mut head, body) = request.into_parts();
    let over_limit = head.extensions.get::<OverLimit>();
    let over_limit = over_limit.map_or(Ok(None), |it| it.check_request(traffic, &head.headers))?;
    if traffic != Traffic::Probe {
        refuse_token_in_query(&head.uri)?;
    }
    if access == Access::Open && over_limit.is_none() {
        return Ok(run(Request::from_parts(head, body)).await);
    }
    let identity = identify(app, access, &mut head).await?;
    over_limit.map_or(Ok(()), |it| it.check_caller(&identity))?;
    let act = app.audit.act_of_route(endpoint, &identity, &head);
    let permissions = identity.permissions();
    if let Err(problem) = rules::authorize(permissions, endpoint, &head.uri) {
        app.audit.record_refusal(act, &problem).await;
        return Err(problem);
    }
    crate::backup::state::admit(app.host.node(), endpoint, &head.uri)?;
    if traffic != Traffic::Multiplexed {
        check_token_rate(&identity)?;
        app.limits.check_rate(traffic)?;
    }
    let (body, upload) = ending::guard_upload(app, &identity, body);
    let upload_refusal = || upload.as_ref()?.take();
    let body =
        limit_body(app, &identity, body).await.map_err(|it| upload_refusal().unwrap_or(it))?;
    let abortable_after = abortable_after(access, &head.uri);
    let eviction = head.extensions.get::<Eviction>().cloned();
    head.extensions.insert(identity.clone());
    head.extensions.insert(purlin_route::Caller::new(identity.clone()));
    let handler = async {
        // The token may have ended while the request waited for its audit entry.
        if let Some(ended) = app.authenticator.refusal(&identity) {
            return ended.problem(Outcome::NotDone).into_response();
        }
        let mut running = pin!(run(Request::from_parts(head, body)));
        let response = match abortable_after {
            None => running.await,
            // The end of the token comes first, so that a long poll gets nothing after it.
            Some(Duration::ZERO) => tokio::select! {
                biased;
                problem = abort_when_ended(app, &identity, Duration::ZERO) => problem.into_response(),
                response = &mut running => response,
            },
            Some(after) => tokio::select! {
                biased;
                response = &mut running => response,
                problem = abort_when_ended(app, &identity, after) => problem.into_response(),
            },
        };
        upload_refusal().map_or(response, Problem::into_response)
    };
    let response = match act {
        Some(act) => app.audit.record_of(&identity, act, Box::pin(handler)).await,
        None => handler.await,
    };
    Ok(ending::guard_download(app, identity, eviction, response))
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

/// Applies the rate limit of an issued token.
fn check_token_rate(identity: &Identity) -> Result<(), Problem> {
    let Identity::Issued(token) = identity else { return Ok(()) };
    if let Some((rate, limiter)) = &token.limiter {
        let permit = limiter.admit().map_err(|_only_the_rate_refuses| {
            let detail =
                format!("the token exceeds its limit of {rate} requests per second (rate_max)");
            refused(StatusCode::TOO_MANY_REQUESTS, "rate_limited", &detail)
                .with_outcome(Outcome::NotDone, &Advice::Retry)
        })?;
        permit.finish(Completion::Success);
    }
    Ok(())
}

/// Applies the size limit of an issued token.
async fn limit_body(app: &App, identity: &Identity, body: Body) -> Result<Body, Problem> {
    let Identity::Issued(token) = identity else { return Ok(body) };
    let Some(bytes_max) = token.body_bytes_max else { return Ok(body) };
    // Reading the body here keeps a handler from using the first part of an oversized one.
    let what = "the body of a request with this token";
    Ok(read_body(what, body, bytes_max as usize, app.context.body_within()).await?.into())
}

/// Returns how long a request must have run before the end of its token aborts it.
fn abortable_after(access: Access, uri: &Uri) -> Option<Duration> {
    match query_pairs(uri).any(|(name, value)| name == "wait_ms" && value != "0") {
        true => Some(Duration::ZERO),
        // An administrative change completes: it may revoke its own token.
        false => (access != Access::Admin).then_some(ABORTABLE_AFTER),
    }
}

/// Completes when a request has run for `after` and its token has ended.
async fn abort_when_ended(app: &App, identity: &Identity, after: Duration) -> Problem {
    if !after.is_zero() {
        tokio::time::sleep(after).await;
    }
    Box::pin(app.authenticator.ended(identity)).await.problem(Outcome::Unknown)
}
