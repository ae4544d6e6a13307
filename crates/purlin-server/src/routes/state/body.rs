//! Request and response bodies that carry raw values.

use axum::{
    Json,
    body::Body,
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use purlin_core::HlcTimestamp;
use purlin_replica::{StampedValue, VALUE_BYTES_MAX};

use crate::{
    app::App,
    input::{read_body, refuse_encoded},
    problem::Problem,
    shapes::WrittenReport,
};

/// Reads the request body as a raw value.
pub(in crate::routes) async fn value(
    app: &App,
    headers: &HeaderMap,
    body: Body,
) -> Result<Bytes, Problem> {
    refuse_encoded(headers)?;
    read_body("the value", body, VALUE_BYTES_MAX, app.limits.body_within()).await
}

/// Builds a response with the raw value, and its version, writer and expiry in headers.
pub(in crate::routes) fn value_response(app: &App, written: &StampedValue) -> Response {
    let mut response = Response::new(Body::from(written.value.clone()));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    let mut set_header = |name: &'static str, text: String| {
        let text = HeaderValue::try_from(text).expect("timestamps and node names are ASCII");
        headers.insert(header::HeaderName::from_static(name), text);
    };
    set_header("purlin-version", written.at.to_string());
    set_header("purlin-origin", app.host.origins().name(written.at.node()));
    if let Some(ms) = crate::state::expires_in_ms(written, app.host.wall()) {
        set_header("purlin-expires-in-ms", ms.to_string());
    }
    response
}

/// Builds the response to a write, with the version in both the body and a header.
pub(in crate::routes) fn written_response(at: HlcTimestamp) -> Response {
    let version = at.to_string();
    let header = HeaderValue::try_from(&version).expect("a timestamp is ASCII");
    let mut response = Json(WrittenReport { version: Some(version) }).into_response();
    response.headers_mut().insert(header::HeaderName::from_static("purlin-version"), header);
    response
}
