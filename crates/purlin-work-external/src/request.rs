//! Makes an HTTP call as one try.

use std::{error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use purlin_programs::once::Tail;
use serde_json::Value;

use crate::{
    action::{self, Failure, Runners},
    table::{Parsed, Table},
    template::{Encoding, Template, plain},
};

pub(crate) const KEYS: &[&str] = &["method", "headers", "body"];
const METHODS: [Method; 5] =
    [Method::POST, Method::PUT, Method::PATCH, Method::GET, Method::DELETE];
/// Shorter than the default timeout of a try, so that an unreachable server counts as not done.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than that of common servers. A call on a closing connection has an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
const FORM: &str = "application/x-www-form-urlencoded";
const RETRY_AFTER_MAX_S: u64 = 86_400;

pub(crate) type Client = legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

#[derive(Debug)]
pub(crate) struct Request {
    method: Method,
    url: Template,
    headers: Vec<(HeaderName, Template)>,
    body: Template,
    body_encoding: Encoding,
}

impl Request {
    pub(crate) fn parse(table: &Table<'_>, scope: &[String]) -> Parsed<Self> {
        let url = table.template("url", table.required("url")?, scope)?;
        check_url(&url).map_err(|why| table.error("url", &why))?;
        let name = table.text("method")?.unwrap_or("POST");
        let method = METHODS.into_iter().find(|it| it.as_str().eq_ignore_ascii_case(name));
        let method = method
            .ok_or_else(|| table.error("method", &"must be POST, PUT, PATCH, GET or DELETE"))?;
        let default = if matches!(method, Method::GET | Method::DELETE) { "" } else { "{args}" };
        let body = table.template("body", table.text("body")?.unwrap_or(default), scope)?;
        let mut headers = Vec::new();
        for (name, value) in table.templates("headers", scope)? {
            let refuse =
                |error: &dyn std::fmt::Display| table.error(&format!("headers.{name}"), error);
            HeaderValue::from_str(&value.prefix).map_err(|error| refuse(&error))?;
            headers.push((HeaderName::try_from(&name).map_err(|error| refuse(&error))?, value));
        }
        let is_form = headers.iter().any(|(name, value)| {
            name == header::CONTENT_TYPE && value.prefix.to_ascii_lowercase().contains(FORM)
        });
        let body_encoding = if is_form { Encoding::Url } else { Encoding::Json };
        Ok(Self { method, url, headers, body, body_encoding })
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.headers.iter().map(|(_, value)| value).chain([&self.url, &self.body])
    }

    pub(crate) fn build(&self, values: &Value) -> Result<http::Request<Full<Bytes>>, String> {
        let mut request = http::Request::builder()
            .method(&self.method)
            .uri(self.url.fill(values, Encoding::Url)?)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, "purlin")
            .header("idempotency-key", plain(&values["job"]["key"]))
            .header("purlin-job-id", plain(&values["job"]["id"]))
            .header("purlin-job-try", plain(&values["job"]["try"]))
            .header("purlin-fence", plain(&values["job"]["token"]))
            .body(Full::from(self.body.fill(values, self.body_encoding)?))
            .map_err(|error| format!("cannot build the request: {error}"))?;
        if request.uri().path().split('/').any(|segment| matches!(segment, "." | "..")) {
            return Err("the path of the URL would contain \".\" or \"..\"".to_owned());
        }
        for (name, value) in &self.headers {
            let value = HeaderValue::try_from(value.fill(values, Encoding::Plain)?);
            request.headers_mut().insert(name, value.map_err(|error| format!("{name}: {error}"))?);
        }
        Ok(request)
    }

    pub(crate) async fn send(&self, runners: &Runners, values: &Value) -> Result<Value, Failure> {
        let request = self.build(values).map_err(Failure::Refused)?;
        // Errors omit the path and the query, which may hold secrets.
        let server = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let response = runners.client.get_or_init(client).request(request).await;
        let response = response.map_err(|error| match error.is_connect() {
            true => {
                Failure::NotDone(format!("cannot connect to {server}: {}", cause(&error)), None)
            }
            false => Failure::Unknown(format!("no response from {server}: {}", cause(&error))),
        })?;
        let ((head, mut body), mut output) = (response.into_parts(), Tail::default());
        while output.dropped == 0
            && let Some(frame) = body.frame().await
        {
            let frame = frame.map_err(|error| {
                Failure::Unknown(format!("incomplete response from {server}: {}", cause(&error)))
            })?;
            output.push(&frame.into_data().unwrap_or_default());
        }
        if head.status.is_success() {
            return Ok(action::result(&output));
        }
        let why = action::with_excerpt(&format!("{server} answered {}", head.status), &output);
        Err(failure(head.status, head.headers.get(header::RETRY_AFTER), why))
    }
}

fn failure(status: StatusCode, retry_after: Option<&HeaderValue>, why: String) -> Failure {
    let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let delay = seconds.map(|seconds| Duration::from_secs(seconds.clamp(1, RETRY_AFTER_MAX_S)));
    match status.as_u16() {
        // 409 is the usual answer while an earlier call with the same idempotency key still runs.
        401 | 403 | 408 | 409 | 425 | 429 | 503 => Failure::NotDone(why, delay),
        400..500 => Failure::Refused(why),
        // A redirect is not followed. A server may send one after it has done the work.
        _ => Failure::Unknown(why),
    }
}

/// Checks that the file alone decides which server is called.
fn check_url(url: &Template) -> Result<(), &'static str> {
    let rest = url.prefix.split_once("://").unwrap_or_default().1;
    if !url.is_constant() && !rest.contains(['/', '?']) {
        return Err("placeholders are allowed only in the path and the query");
    }
    let uri = url.prefix.parse::<Uri>().unwrap_or_default();
    let server = uri.authority().filter(|_| matches!(uri.scheme_str(), Some("http" | "https")));
    match server {
        Some(it) if it.as_str().contains('@') => Err("put credentials in headers.authorization"),
        Some(it) if it.port().is_some() || it.host() == it.as_str() => Ok(()),
        _ => Err("must be a URL such as \"https://example.com:8443/send\""),
    }
}

fn client() -> Client {
    #[expect(deprecated, reason = "the provider of purlin-net; aws-lc-rs builds much more slowly")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider);
    let tls = tls.with_safe_default_protocol_versions().expect("ring supports TLS 1.2 and 1.3");
    let tls = tls.clone().with_native_roots().unwrap_or_else(|error| {
        tracing::warn!(%error, "jobs cannot make HTTPS calls: set SSL_CERT_FILE");
        tls.with_root_certificates(rustls::RootCertStore::empty())
    });
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth());
    legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .build(connector.https_or_http().enable_http1().wrap_connector(tcp))
}

fn cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
