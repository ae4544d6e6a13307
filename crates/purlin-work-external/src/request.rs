//! Makes an HTTP call as one try.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use purlin_core::{Clock, Outcome};
use purlin_http::retry_after;
use purlin_programs::once::Tail;
use purlin_work::engine::Json;

use crate::{
    action::{self, Failure, Runners, Stop},
    json,
    long_output::LongOutput,
    table::{Parsed, Table},
    template::{Place, Template, percent_encoded},
};

pub(crate) const KEYS: &[&str] = &["method", "headers", "body"];
const METHODS: [Method; 5] =
    [Method::POST, Method::PUT, Method::PATCH, Method::GET, Method::DELETE];
/// The header with which a server says that the call has had no effect.
const EFFECT: &str = "purlin-effect";
const FORM: &str = "application/x-www-form-urlencoded";
const JOB_HEADERS: &[(&str, &str)] = &[
    ("idempotency-key", "key"),
    ("purlin-job-id", "id"),
    ("purlin-job-try", "try"),
    ("purlin-job-tick", "tick"),
    ("purlin-fence", "token"),
];

#[derive(Debug)]
pub(crate) struct Request {
    method: Method,
    url: Template,
    headers: Vec<(HeaderName, Template)>,
    body: Template,
    framing: Framing,
}

/// What a body needs beyond its placeholders.
#[derive(Debug)]
enum Framing {
    None,
    /// The body is the whole input: the arguments of a job, or the payload of a message.
    Input,
    /// The body is the arguments, and each of their fields becomes a field of a form.
    FieldsAsForm,
    /// The body has parts, and no value may contain this delimiter.
    Multipart(String),
}

impl Request {
    /// The first placeholder of `scope` is the default body.
    pub(crate) fn parse(table: &Table<'_>, scope: &[String]) -> Parsed<Self> {
        let url = table.template("url", table.required("url")?, scope, Place::Url)?;
        check_url(&url).map_err(|why| table.error("url", &why))?;
        let name = table.text("method")?.unwrap_or("POST");
        let method = METHODS.into_iter().find(|it| it.as_str().eq_ignore_ascii_case(name));
        let method = method
            .ok_or_else(|| table.error("method", &"must be POST, PUT, PATCH, GET or DELETE"))?;
        let mut headers: Vec<(HeaderName, Template)> = Vec::new();
        for (name, value) in table.templates("headers", scope)? {
            let refuse =
                |error: &dyn std::fmt::Display| table.error(&format!("headers.{name}"), error);
            HeaderValue::from_bytes(value.sample().as_bytes()).map_err(|error| refuse(&error))?;
            let name = HeaderName::try_from(&name).map_err(|error| refuse(&error))?;
            if name == header::CONTENT_LENGTH || name == header::TRANSFER_ENCODING {
                return Err(refuse(&"this header follows from the body: remove it"));
            } else if headers.iter().any(|(earlier, _)| *earlier == name) {
                return Err(refuse(&"the header is set twice"));
            }
            headers.push((name, value));
        }
        let content_type = headers.iter().find(|(name, _)| name == header::CONTENT_TYPE);
        let is_json = content_type.is_none_or(|(_, value)| names_json(&value.prefix));
        let content_type = content_type.map_or("", |(_, value)| &value.prefix);
        let input = format!("{{{}}}", scope[0]);
        let default = if matches!(method, Method::GET | Method::DELETE) { "" } else { &input };
        let text = table.text("body")?;
        let (place, framing) = match (body_place(content_type), delimiter(content_type)) {
            (_, Some(delimiter)) => (Place::Text, Framing::Multipart(delimiter)),
            (Place::Form, _) if text.is_none() && !default.is_empty() => {
                (Place::Json, Framing::FieldsAsForm)
            }
            (place, None) if text.is_none() && !default.is_empty() => (place, Framing::Input),
            (place, None) => (place, Framing::None),
        };
        let body = table.template("body", text.unwrap_or(default), scope, place)?;
        // Released files may send other text with the default type, to a server that ignores it.
        if is_json && body.prefix.trim_start().starts_with(['{', '[']) {
            body.check_json().map_err(|why| {
                let advice = "correct it, or set headers.content-type";
                table.error("body", &format!("is not valid JSON ({why}): {advice}"))
            })?;
        }
        Ok(Self { method, url, headers, body, framing })
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.headers.iter().map(|(_, value)| value).chain([&self.url, &self.body])
    }

    #[cfg(feature = "pipelines")]
    pub(crate) fn has_constant_url(&self) -> bool {
        self.url.is_constant()
    }

    pub(crate) fn build(&self, values: &str) -> Result<http::Request<Bytes>, String> {
        self.build_with(values, None)
    }

    /// As [`Request::build`], but the default body has exactly the bytes of `input`.
    pub(crate) fn build_with(
        &self,
        values: &str,
        input: Option<&Bytes>,
    ) -> Result<http::Request<Bytes>, String> {
        let body = match (&self.framing, input) {
            (Framing::Input, Some(input)) => input.clone(),
            _ => self.filled_body(values)?.into(),
        };
        let request = http::Request::builder()
            .method(&self.method)
            .uri(self.url.fill(values)?)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, "purlin");
        let mut request = action::named(values, JOB_HEADERS)
            .into_iter()
            .fold(request, |request, (name, value)| request.header(name, value))
            .body(body)
            .map_err(|error| format!("cannot build the request: {error}"))?;
        if has_dot_segment(request.uri()) {
            return Err("the path of the URL would contain \".\" or \"..\"".to_owned());
        }
        for (name, value) in &self.headers {
            let value = HeaderValue::from_bytes(value.fill(values)?.as_bytes());
            request.headers_mut().insert(name, value.map_err(|error| format!("{name}: {error}"))?);
        }
        Ok(request)
    }

    fn filled_body(&self, values: &str) -> Result<String, String> {
        let body = self.body.fill(values)?;
        match &self.framing {
            Framing::FieldsAsForm => {
                let fields =
                    json::fields(&body).ok_or("a form needs an object as its arguments")?;
                let pair = |(name, value): (String, &str)| {
                    format!("{}={}", percent_encoded(&name), percent_encoded(&json::plain(value)))
                };
                Ok(fields.into_iter().map(pair).collect::<Vec<_>>().join("&"))
            }
            Framing::Multipart(it)
                if body.matches(it).count() != self.body.sample().matches(it).count() =>
            {
                Err("a value contains the boundary of the multipart body".to_owned())
            }
            Framing::Multipart(_) | Framing::Input | Framing::None => Ok(body),
        }
    }

    /// The status alone decides the outcome, even if the body breaks off or `stop` interrupts it.
    /// `log` receives the status and the body.
    pub(crate) async fn send(
        &self,
        runners: &Runners,
        clock: &dyn Clock,
        values: &str,
        mut stop: Stop<'_>,
        log: &(dyn Fn(&[u8]) + Sync),
        long: &LongOutput,
    ) -> Result<Json, Failure> {
        let request = self.build(values).map_err(Failure::Refused)?;
        // Errors omit the path and the query, which may hold secrets.
        let server = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let client = runners.client();
        let incomplete = |error: purlin_http::Error| match error.outcome() {
            Outcome::NotDone => Failure::Unreachable(error.to_string()),
            Outcome::Unknown => Failure::Unknown(error.to_string()),
        };
        let (head, mut body) = tokio::select! {
            biased;
            response = client.send(request) => response.map_err(incomplete)?.into_parts(),
            () = &mut stop => return Err(Failure::Unknown(format!("{server} did not answer"))),
        };
        let answered = format!("{server} answered {}", head.status);
        log(format!("{answered}\n").as_bytes());
        let mut output = Tail::default();
        let is_complete = loop {
            let chunk = tokio::select! {
                biased;
                chunk = body.chunk() => chunk,
                () = &mut stop => break false,
            };
            match chunk {
                Ok(Some(chunk)) if long.push(&chunk) || output.dropped == 0 => {
                    if output.dropped == 0 {
                        log(&chunk);
                    }
                    output.push(&chunk);
                }
                Ok(None) => break true,
                Ok(Some(_)) | Err(_) => break false,
            }
        };
        if head.status.is_success() {
            return long.result(&output, is_complete);
        }
        let why = action::with_excerpt(&answered, &output);
        let has_no_effect =
            head.headers.get(EFFECT).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"none"));
        Err(match failure(head.status, retry_after(&head.headers, clock.wall()), why) {
            Failure::Refused(why) if has_no_effect => Failure::NeverDone(why),
            Failure::Unknown(why) if has_no_effect => Failure::NotDone(why, None),
            other => other,
        })
    }
}

fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Whether the body is one JSON value. Other types, such as `application/x-ndjson`, only share the
/// encoding of their placeholders with JSON.
pub(crate) fn names_json(content_type: &str) -> bool {
    let media_type = media_type(content_type);
    media_type.ends_with("/json") || media_type.ends_with("+json")
}

fn body_place(content_type: &str) -> Place {
    match media_type(content_type).as_str() {
        FORM => Place::Form,
        it if it.ends_with("xml") || it == "text/html" => Place::Xml,
        it if it.starts_with("text/") && !it.contains("json") => Place::Text,
        _ => Place::Json,
    }
}

/// Returns the text that begins each part of a multipart body.
fn delimiter(content_type: &str) -> Option<String> {
    let mut parameters = content_type.split(';').filter_map(|it| it.trim().split_once('='));
    let (_, boundary) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("boundary"))?;
    Some(format!("--{}", boundary.trim_matches('"')))
}

fn has_dot_segment(uri: &Uri) -> bool {
    uri.path().split('/').any(|segment| matches!(segment, "." | ".."))
}

fn failure(status: StatusCode, delay: Option<Duration>, why: String) -> Failure {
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
    let uri = url.sample().parse::<Uri>().unwrap_or_default();
    if has_dot_segment(&uri) {
        return Err("the path must not contain \".\" or \"..\"");
    } else if url.sample().contains('#') {
        return Err("the text after '#' would not be sent: remove it, or write %23");
    }
    let server = uri.authority().filter(|_| matches!(uri.scheme_str(), Some("http" | "https")));
    match server {
        Some(it) if it.as_str().contains('@') => Err("put credentials in headers.authorization"),
        Some(it) if it.port().is_some() || it.host() == it.as_str() => Ok(()),
        _ => Err("must be a URL such as \"https://example.com:8443/send\""),
    }
}
