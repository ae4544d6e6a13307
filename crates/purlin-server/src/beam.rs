//! Runs the requests of the Elixir client, which arrive as calls from BEAM nodes.
//!
//! A cookie grants nothing here. Each request passes the same checks as one over HTTP, with the token in
//! `beam.token_file`.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    http::{HeaderValue, StatusCode, header},
    response::Response,
};
use purlin::beam::{Atom, Beam, Term};
use purlin_core::Outcome;
use purlin_route::sse;

use crate::{app::App, edge, listen::PeerAddr, relay::is_passed_on};

const BODY_BYTES_MAX: usize = 12 << 20;

/// `{:request, method, path, headers, body}`
type Call = (Atom, String, String, Vec<(String, String)>, Term);

/// Answers the calls to `:purlin` until the API closes.
pub(crate) fn serve(app: &Arc<App>, router: Router) -> impl Future<Output = ()> + use<> {
    let (node, closing) = (app.host.node(), app.closing.clone());
    let host = node.host().downgrade();
    let stop = node.host().settings().is_set("beam.token_file").then(|| {
        // The file is read for each request, so that a new token needs no restart.
        let token = move || host.upgrade()?.settings().secret("beam.token_file").ok()?;
        let beam = node.beam().clone();
        let answer = move |from, call| {
            Box::pin(answer(router.clone(), beam.clone(), token(), from, call)) as _
        };
        let served = node.beam().serve("purlin", Box::new(answer));
        served.inspect_err(|error| tracing::warn!(%error, "cannot serve the Elixir client")).ok()
    });
    async move {
        if let Some(stop) = stop.flatten() {
            closing.cancelled().await;
            stop();
        }
    }
}

async fn answer(
    router: Router,
    beam: Beam,
    token: Option<String>,
    from: SocketAddr,
    call: Term,
) -> Result<Term, (Outcome, String)> {
    let mut request =
        to_http(call).map_err(|why| (Outcome::NotDone, format!("invalid request: {why}")))?;
    let bearer = token
        .filter(|it| !it.is_empty())
        .and_then(|it| HeaderValue::try_from(format!("Bearer {it}")).ok());
    let Some(mut bearer) = bearer else {
        beam.report_token(false);
        return Err((Outcome::NotDone, "beam.token_file holds no token".to_owned()));
    };
    bearer.set_sensitive(true);
    request.headers_mut().insert(header::AUTHORIZATION, bearer);
    request.extensions_mut().insert(PeerAddr(from));
    let outcome = if request.method().is_safe() { Outcome::NotDone } else { Outcome::Unknown };
    let response = edge::handle(router, request).await;
    if response.status().is_success() || response.status() == StatusCode::UNAUTHORIZED {
        beam.report_token(response.status().is_success());
    }
    to_term(response).await.map_err(|why| (outcome, why))
}

fn to_http(call: Term) -> Result<Request, axum::BoxError> {
    let (_, method, target, headers, body): Call = call.into_value()?;
    let (media, body) = match body {
        none if none.as_atom() == Some("nil") => (None, Body::empty()),
        tagged => match tagged.into_value::<(Atom, Term)>()? {
            (Atom(tag), json) if tag == "json" => {
                (Some("application/json"), json.to_json().to_string().into())
            }
            (Atom(tag), Term::Binary(bytes)) if tag == "binary" => (None, bytes.into()),
            _ => return Err("a body is nil, {:json, term} or {:binary, bytes}".into()),
        },
    };
    let mut request = Request::builder().method(method.as_str()).uri(target).body(body)?;
    if let Some(uri) = edge::restore_dots(request.uri()) {
        *request.uri_mut() = uri;
    }
    let all = request.headers_mut();
    all.extend(media.map(|it| (header::CONTENT_TYPE, HeaderValue::from_static(it))));
    for (name, value) in headers {
        let name = header::HeaderName::try_from(name)?;
        if is_passed_on(&name) {
            all.try_insert(name, value.try_into()?)?;
        }
    }
    Ok(request)
}

/// Returns `{status, headers, body}`.
async fn to_term(response: Response) -> Result<Term, String> {
    let (head, body) = response.into_parts();
    let media =
        head.headers.get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok()?.split(';').next());
    if media == Some(sse::MEDIA_TYPE) {
        return Err("a stream of events needs HTTP".to_owned());
    }
    let bytes = to_bytes(body, BODY_BYTES_MAX).await;
    let bytes = bytes.map_err(|why| {
        format!("cannot read a response of at most {BODY_BYTES_MAX} bytes: {why}")
    })?;
    let is_json = matches!(media, Some("application/json" | purlin_api::PROBLEM_JSON));
    let body = match is_json.then(|| Term::parse_json(&bytes).ok()).flatten() {
        Some(json) => Term::tuple([Term::atom("json"), json]),
        None => Term::tuple([Term::atom("binary"), Term::Binary(bytes)]),
    };
    let headers = head.headers.iter().filter(|(name, _)| is_passed_on(name));
    let headers = headers
        .filter_map(|(name, value)| Some([name.as_str(), value.to_str().ok()?].map(Term::text)));
    let headers = Term::List(headers.map(Term::tuple).collect());
    Ok(Term::tuple([Term::Integer(head.status.as_u16().into()), headers, body]))
}
