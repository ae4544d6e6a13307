//! Sends OTLP requests to a collector.

use std::time::Duration;

use bytes::Bytes;
use opentelemetry_proto::{
    tonic::{
        common::v1::{AnyValue, KeyValue, any_value},
        resource::v1::Resource,
    },
    transform::common::tonic::ResourceAttributesWithSchema,
};
use prost::Message as _;
use purlin_core::Outcome;
use purlin_http::{
    Client, Tls,
    http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header},
};

use super::{ExportError, variables::Variables};

/// The waits before the second and the third attempt.
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(1)];
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const INSTANCE: &str = "service.instance.id";

/// A kind of telemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    Traces,
    Metrics,
}

impl Signal {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Traces => "traces",
            Self::Metrics => "metrics",
        }
    }

    /// Returns this signal's URL at the collector with the base URL `base`.
    pub(super) fn url(self, base: &str) -> String {
        format!("{}/v1/{}", base.trim_end_matches('/'), self.name())
    }
}

/// The destination of one signal. It has no `Debug`, because its URL and headers may hold secrets.
pub(super) struct Collector {
    signal: Signal,
    client: Client,
    url: Uri,
    headers: HeaderMap,
    /// The time for one request, with its retries.
    within: Duration,
    is_failing: bool,
}

/// A failed attempt.
struct Failed {
    outcome: Outcome,
    may_retry: bool,
    /// The wait that the collector asked for.
    retry_after: Duration,
    reason: String,
}

impl Failed {
    fn new(outcome: Outcome, may_retry: bool, reason: String) -> Self {
        Self { outcome, may_retry, retry_after: Duration::ZERO, reason }
    }
}

/// The response to an export. Traces and metrics use the same field numbers.
#[derive(Clone, PartialEq, prost::Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<Rejection>,
}

/// The items that a collector rejected. The body of an error response has its text in the same field.
#[derive(Clone, PartialEq, prost::Message)]
struct Rejection {
    #[prost(int64, tag = "1")]
    count: i64,
    #[prost(string, tag = "2")]
    message: String,
}

impl Collector {
    pub(super) fn new(
        signal: Signal,
        url: &str,
        variables: &mut Variables,
    ) -> Result<Self, ExportError> {
        let lower = url.to_lowercase();
        if !lower.starts_with("http://") && !lower.starts_with("https://") {
            return Err(ExportError::Scheme);
        }
        let url = url.parse().map_err(|error| ExportError::Setup(format!("endpoint: {error}")))?;
        let is_supported = |text: &str| (text == "http/protobuf").then_some(());
        variables.parse(&variables.name_for(signal, "PROTOCOL"), "http/protobuf", is_supported);
        if signal == Signal::Metrics {
            let is_cumulative = |text: &str| (text == "cumulative").then_some(());
            let name = "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE";
            variables.parse(name, "cumulative", is_cumulative);
        }
        let within = variables.millis(&variables.name_for(signal, "TIMEOUT"), 10_000);
        let get = |suffix| variables.get(&variables.name_for(signal, suffix));
        let mut tls = Tls::default();
        if let Some(ca) = get("CERTIFICATE") {
            tls = tls.ca_file(ca);
        }
        if let Some((certificate, key)) = get("CLIENT_CERTIFICATE").zip(get("CLIENT_KEY")) {
            tls = tls.identity_files(certificate, key);
        }
        let client = Client::with_tls(within, &tls);
        let client = client.map_err(|error| ExportError::Setup(error.to_string()))?;
        let headers = headers(get("HEADERS").unwrap_or_default())?;
        Ok(Self { signal, client, url, headers, within, is_failing: false })
    }

    /// Sends an encoded request and returns whether the collector accepted it. Counts every
    /// outcome, and logs only when the export starts or stops failing.
    pub(super) async fn send(&mut self, body: Vec<u8>) -> bool {
        let sent = tokio::time::timeout(self.within, self.send_with_retries(body.into())).await;
        let failed = sent.map(Result::err).unwrap_or_else(|_elapsed| {
            let reason = format!("no response within {:?}", self.within);
            Some(Failed::new(Outcome::Unknown, false, reason))
        });
        let signal = self.signal.name();
        let outcome = failed.as_ref().map_or("done", |failed| failed.outcome.as_str());
        metrics::counter!("purlin_otel_exports_total", "signal" => signal, "outcome" => outcome)
            .increment(1);
        match (&failed, self.is_failing) {
            (Some(Failed { reason, .. }), false) => {
                tracing::warn!(signal, reason, "the OTLP export fails; its data is dropped");
            }
            (None, true) => tracing::info!(signal, "the OTLP export works again"),
            (Some(_), true) | (None, false) => {}
        }
        self.is_failing = failed.is_some();
        !self.is_failing
    }

    async fn send_with_retries(&self, body: Bytes) -> Result<(), Failed> {
        for wait in RETRY_AFTER {
            match self.send_once(body.clone()).await {
                Err(failed) if failed.may_retry && failed.retry_after < self.within => {
                    tokio::time::sleep(wait.max(failed.retry_after)).await;
                }
                ended => return ended,
            }
        }
        self.send_once(body).await
    }

    async fn send_once(&self, body: Bytes) -> Result<(), Failed> {
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.url.clone();
        *request.headers_mut() = self.headers.clone();
        // The OTLP specification asks for a retry after a disconnect, although it can duplicate data.
        let response = self.client.send(request).await;
        let (head, body) = response
            .map_err(|error| Failed::new(error.outcome(), true, error.to_string()))?
            .into_parts();
        let body = body.bytes(RESPONSE_BYTES_MAX).await.unwrap_or_default();
        check_response(head.status, &head.headers, &body)
    }
}

fn check_response(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Result<(), Failed> {
    if status.is_success() {
        return match ExportResponse::decode(body).unwrap_or_default().partial_success {
            Some(Rejection { count: count @ 1.., message }) => {
                let reason = format!("the collector rejected {count} items: {message:.200}");
                Err(Failed::new(Outcome::NotDone, false, reason))
            }
            Some(_) | None => Ok(()),
        };
    }
    let message = Rejection::decode(body).unwrap_or_default().message;
    let reason = format!("the collector responded with {status} {message:.200}");
    let seconds = headers.get(header::RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
    Err(Failed {
        outcome: Outcome::NotDone,
        // The statuses that the OTLP specification lists as retryable.
        may_retry: matches!(status.as_u16(), 429 | 502 | 503 | 504),
        retry_after: Duration::from_secs(seconds.unwrap_or(0)),
        reason: reason.trim_end().to_owned(),
    })
}

/// Parses `name=value,name=value`, with percent-encoded values. The error quotes nothing of `list`.
fn headers(list: &str) -> Result<HeaderMap, ExportError> {
    let parse = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        Some((HeaderName::try_from(name.trim()).ok()?, HeaderValue::try_from(value).ok()?))
    };
    let pairs = list.split(',').filter(|pair| !pair.trim().is_empty());
    let mut headers: HeaderMap = pairs.map(parse).collect::<Option<_>>().ok_or_else(|| {
        ExportError::Setup("OTEL_EXPORTER_OTLP_HEADERS must be name=value,name=value".to_owned())
    })?;
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    Ok(headers)
}

/// Describes this process: its service name and the attributes in `OTEL_RESOURCE_ATTRIBUTES`.
pub(super) fn resource(service_name: &str) -> Resource {
    let resource =
        opentelemetry_sdk::Resource::builder().with_service_name(service_name.to_owned());
    let attributes = ResourceAttributesWithSchema::from(&resource.build()).attributes.0;
    Resource { attributes, ..Resource::default() }
}

/// Adds `service.instance.id`, unless `resource` has it.
pub(super) fn add_instance(resource: &mut Resource, id: &str) {
    if !resource.attributes.iter().any(|attribute| attribute.key == INSTANCE) {
        resource.attributes.push(attribute(INSTANCE, id.to_owned()));
    }
}

pub(super) fn attribute(key: &str, value: String) -> KeyValue {
    let value = AnyValue { value: Some(any_value::Value::StringValue(value)) };
    KeyValue { key: key.to_owned(), value: Some(value), ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceResponse,
    };

    use super::*;

    #[test]
    fn a_partial_success_with_rejected_items_is_a_failure() {
        let check = |rejected_spans| {
            let error_message = "too old".to_owned();
            let partial_success = Some(ExportTracePartialSuccess { rejected_spans, error_message });
            let body = ExportTraceServiceResponse { partial_success }.encode_to_vec();
            check_response(StatusCode::OK, &HeaderMap::new(), &body).err().map(|it| it.reason)
        };
        assert_eq!(check(3).unwrap(), "the collector rejected 3 items: too old");
        assert_eq!(check(0), None);
    }

    #[test]
    fn a_throttling_collector_sets_the_wait() {
        let headers = HeaderMap::from_iter([(header::RETRY_AFTER, HeaderValue::from(7))]);
        let failed = check_response(StatusCode::TOO_MANY_REQUESTS, &headers, b"").unwrap_err();
        assert_eq!((failed.may_retry, failed.retry_after), (true, Duration::from_secs(7)));
    }

    #[test]
    fn the_resource_attributes_can_name_the_service() {
        let pair =
            ("OTEL_RESOURCE_ATTRIBUTES".to_owned(), "a=b, service.name=my%20shop".to_owned());
        assert_eq!(Variables::new([pair].into_iter()).service_name("purlin"), "my shop");
    }
}
