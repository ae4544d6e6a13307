//! Parses query parameters, path segments and bodies. Every error names the input, its value and
//! the bound. Unknown parameters are refused, because a client cannot distinguish an ignored option
//! from an applied one.

use std::{fmt::Display, ops::RangeInclusive, str::FromStr, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    extract::FromRequestParts,
    http::{HeaderMap, StatusCode, Uri, header, request::Parts},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use percent_encoding::percent_decode_str;
use purlin_core::{Advice, Outcome};
use serde::de::DeserializeOwned;

use crate::problem::Problem;

/// Extracts decoded path parameters. Invalid UTF-8 is refused with a problem document.
#[derive(Debug)]
pub(crate) struct Path<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        match axum::extract::Path::<T>::from_request_parts(parts, state).await {
            Ok(axum::extract::Path(names)) => Ok(Self(names)),
            Err(refused) => {
                let path = parts.uri.path();
                Err(Problem::bad_input("path", path, "names in UTF-8", refused.body_text()))
            }
        }
    }
}

/// The query of one request.
#[derive(Debug)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    /// Reads the query of `uri`, which may hold only `known` parameters, each at most once.
    pub(crate) fn read(uri: &Uri, known: &[&str]) -> Result<Self, Problem> {
        let mut params = Vec::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (decode_query("query", name)?, decode_query(name, value)?);
            if !known.contains(&name.as_str()) {
                let bound =
                    if known.is_empty() { "no parameters".to_owned() } else { known.join(", ") };
                let detail = format!("unknown query parameter {name:?}; this route takes {bound}");
                return Err(Problem::bad_input(&name, &value, &bound, detail));
            }
            if params.iter().any(|(other, _)| *other == name) {
                return Err(Problem::bad_input(
                    &name,
                    &value,
                    "once",
                    format!("query parameter {name:?} is given twice"),
                ));
            }
            params.push((name, value));
        }
        Ok(Self(params))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// A number within `bound`, if given.
    pub(crate) fn number<N>(
        &self,
        name: &str,
        bound: &RangeInclusive<N>,
    ) -> Result<Option<N>, Problem>
    where
        N: FromStr + PartialOrd + Display,
    {
        let Some(text) = self.get(name) else { return Ok(None) };
        match text.parse::<N>() {
            Ok(number) if bound.contains(&number) => Ok(Some(number)),
            Ok(_) | Err(_) => {
                let range = format!("{} to {}", bound.start(), bound.end());
                Err(Problem::bad_input(
                    name,
                    text,
                    &range,
                    format!("{name} must be a number from {range}, not {text:?}"),
                ))
            }
        }
    }

    /// `true` or `false`, if given.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, Problem> {
        self.get(name)
            .map(|text| match text {
                "true" => Ok(true),
                "false" => Ok(false),
                _ => Err(Problem::bad_input(
                    name,
                    text,
                    "true or false",
                    format!("{name} must be true or false, not {text:?}"),
                )),
            })
            .transpose()
    }
}

/// Returns all values of the repeatable query parameter `name`. Other parameters are refused.
pub(crate) fn repeated(uri: &Uri, name: &str) -> Result<Vec<String>, Problem> {
    let mut values = Vec::new();
    for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (given, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = decode_query(name, value)?;
        if given != name {
            let detail = format!("unknown query parameter {given:?}; this route takes {name}");
            return Err(Problem::bad_input(given, &value, name, detail));
        }
        values.push(value);
    }
    Ok(values)
}

fn decode_query(field: &str, text: &str) -> Result<String, Problem> {
    let spaced = text.replace('+', " ");
    match percent_decode_str(&spaced).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(not_text(field, text)),
    }
}

/// Percent-decodes a part of the path, which may contain slashes.
pub(crate) fn decode_path(field: &str, raw: &str) -> Result<String, Problem> {
    match percent_decode_str(raw).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(not_text(field, raw)),
    }
}

fn not_text(field: &str, raw: &str) -> Problem {
    Problem::bad_input(field, raw, "UTF-8", format!("{field} does not decode to UTF-8 text"))
}

/// The media type of the body without its parameters, in lower case.
pub(crate) fn media_type(headers: &HeaderMap) -> Option<String> {
    let text = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    Some(text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase())
}

/// Refuses any content encoding but `identity`. The server does not decompress, so it would publish
/// or store the compressed bytes.
pub(crate) fn refuse_encoded(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(header::CONTENT_ENCODING).map(|value| value.to_str().unwrap_or("(not text)"))
    {
        None | Some("identity") => Ok(()),
        Some(encoding) => Err(unsupported("content-encoding", encoding, "identity")),
    }
}

/// 415: this route does not support the body's media type or encoding.
pub(crate) fn unsupported(field: &str, value: &str, bound: &str) -> Problem {
    Problem::new(
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        "unsupported_media",
        "Unsupported media type or encoding",
        format!("{field} {value:?} is not supported; send {bound}"),
    )
    .with_field(field, value, bound)
}

/// Reads a whole body of at most `bytes_max` bytes, with the timeout `within`.
pub(crate) async fn read_body(
    what: &str,
    body: Body,
    bytes_max: usize,
    within: Duration,
) -> Result<Bytes, Problem> {
    // Refused before anything is read: a client that waits for `100 Continue` then sends nothing.
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(Problem::too_large(what, bytes_max));
    }
    match tokio::time::timeout(within, Limited::new(body, bytes_max).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(Problem::too_large(what, bytes_max))
        }
        Ok(Err(_broken)) => {
            Err(incomplete_body(format!("the connection broke while {what} was read")))
        }
        Err(_late) => Err(incomplete_body(format!(
            "{what} did not arrive within {} s (http.body_timeout)",
            within.as_secs_f64()
        ))),
    }
}

/// 408: the body was not received completely.
pub(crate) fn incomplete_body(detail: String) -> Problem {
    Problem::new(StatusCode::REQUEST_TIMEOUT, "body_cut_off", "Incomplete request body", detail)
        .with_outcome(Outcome::NotDone, &Advice::Retry)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(query: &str) -> Result<Params, Problem> {
        Params::read(&format!("/x?{query}").parse().unwrap(), &["buffer", "policy"])
    }

    #[test]
    fn an_unknown_or_repeated_parameter_is_refused_by_name() {
        let unknown = read("bufer=1").unwrap_err();
        assert_eq!(unknown.document().field.as_deref(), Some("bufer"));
        assert_eq!(unknown.document().bound.as_deref(), Some("buffer, policy"));
        assert_eq!(
            read("buffer=1&buffer=2").unwrap_err().document().bound.as_deref(),
            Some("once")
        );
    }

    #[test]
    fn query_values_are_validated_after_decoding() {
        let params = read("policy=a%2Fb+c&buffer=7").unwrap();
        assert_eq!(params.get("policy"), Some("a/b c"));
        assert_eq!(params.number("buffer", &(1..=9_u32)).unwrap(), Some(7));
        let problem = params.number("buffer", &(1..=6_u32)).unwrap_err();
        assert_eq!(problem.document().value.as_deref(), Some("7"));
        assert_eq!(problem.document().bound.as_deref(), Some("1 to 6"));
        assert!(read("policy=%ff").is_err());
    }

    #[tokio::test]
    async fn a_body_above_its_limit_gets_413() {
        let within = Duration::from_millis(20);
        let problem = read_body("the message", Body::from("12345"), 4, within).await.unwrap_err();
        assert_eq!(problem.document().status, 413);
        assert_eq!(read_body("the message", Body::from("1234"), 4, within).await.unwrap(), "1234");
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_never_ends_gets_408() {
        let within = Duration::from_secs(30);
        let endless =
            Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
        assert_eq!(
            read_body("the message", endless, 4, within).await.unwrap_err().document().status,
            408
        );
    }
}
