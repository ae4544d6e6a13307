//! Makes an HTTP call as one try.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use purlin_core::Outcome;
use purlin_http::Client;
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
const FORM: &str = "application/x-www-form-urlencoded";
const RETRY_AFTER_MAX_S: u64 = 86_400;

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

    pub(crate) fn build(&self, values: &Value) -> Result<http::Request<Bytes>, String> {
        let mut request = http::Request::builder()
            .method(&self.method)
            .uri(self.url.fill(values, Encoding::Url)?)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, "purlin")
            .header("idempotency-key", plain(&values["job"]["key"]))
            .header("purlin-job-id", plain(&values["job"]["id"]))
            .header("purlin-job-try", plain(&values["job"]["try"]))
            .header("purlin-fence", plain(&values["job"]["token"]))
            .body(Bytes::from(self.body.fill(values, self.body_encoding)?))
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
        let client = runners.client.get_or_init(|| Client::new(CONNECT_TIMEOUT));
        let incomplete = |error: purlin_http::Error| match error.outcome() {
            Outcome::NotDone => Failure::NotDone(error.to_string(), None),
            Outcome::Unknown => Failure::Unknown(error.to_string()),
        };
        let (head, mut body) = client.send(request).await.map_err(incomplete)?.into_parts();
        let mut output = Tail::default();
        while output.dropped == 0
            && let Some(chunk) = body.chunk().await.map_err(incomplete)?
        {
            output.push(&chunk);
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
