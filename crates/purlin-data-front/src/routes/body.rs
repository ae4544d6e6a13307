//! Request and response bodies that carry raw values.

use axum::{
    body::Body,
    http::{HeaderValue, header},
    response::Response,
};
use purlin_handler::Context;
use purlin_replica::StampedValue;

/// Builds a response with the raw value, and its version, writer and expiry in headers.
pub(super) fn value_response(context: &Context, written: &StampedValue) -> Response {
    let mut response = Response::new(Body::from(written.value.clone()));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    let mut set_header = |name: &'static str, text: String| {
        let text = HeaderValue::try_from(text).expect("timestamps and node names are ASCII");
        headers.insert(header::HeaderName::from_static(name), text);
    };
    set_header("purlin-version", written.at.to_string());
    set_header("purlin-origin", context.origins().name(written.at.node()));
    if let Some(ms) = crate::reports::expires_in_ms(written, context.wall()) {
        set_header("purlin-expires-in-ms", ms.to_string());
    }
    response
}
