//! Parses query parameters, path segments and bodies. Every error names the input, its value and
//! the bound. Unknown parameters are refused, because a client cannot distinguish an ignored option
//! from an applied one.

use std::{fmt::Display, ops::RangeInclusive, str::FromStr, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    extract::FromRequestParts,
    http::{Extensions, HeaderMap, StatusCode, Uri, header, request::Parts},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use percent_encoding::percent_decode_str;
use purlin_core::{Advice, NodeName, Outcome};
use purlin_endpoint::{Declaration, ParameterKind};
use serde::de::DeserializeOwned;

use crate::{Context, Problem, context::Admitted};

/// Extracts decoded path parameters. Invalid UTF-8 is refused with a problem document.
#[derive(Debug)]
pub struct Path<T>(pub T);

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

/// The decoded names and values of a request's query.
#[derive(Debug, Clone, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Reads the query of `uri`, which may hold only the parameters that `endpoint` declares.
    #[doc(hidden)]
    pub fn read(uri: &Uri, endpoint: &Declaration) -> Result<Self, Problem> {
        let known = || {
            endpoint.parameters.iter().filter_map(|it| match it.kind {
                ParameterKind::Query { is_list, .. } => Some((it.name, is_list)),
                _ => None,
            })
        };
        let mut params = Vec::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if endpoint.ignores_query && known().all(|(known, _)| known != name) {
                continue;
            }
            let (name, value) = (decode_query("query", name)?, decode_query(name, value)?);
            let Some((_, is_list)) = known().find(|(known, _)| *known == name) else {
                let names: Vec<_> = known().map(|(name, _)| name).collect();
                let bound =
                    if names.is_empty() { "no parameters".to_owned() } else { names.join(", ") };
                let detail = format!("unknown query parameter {name:?}; this route takes {bound}");
                return Err(Problem::bad_input(&name, &value, &bound, detail));
            };
            if !is_list && params.iter().any(|(other, _)| *other == name) {
                let detail = format!("query parameter {name:?} is given twice");
                return Err(Problem::bad_input(&name, &value, "once", detail));
            }
            params.push((name, value));
        }
        Ok(Self(params))
    }
}

/// The path and query parameters of a request, by their declared names.
///
/// The server has already refused unknown and repeated query parameters. The handler checks the
/// values, and that required parameters are present.
#[derive(Debug)]
pub struct Params {
    endpoint: &'static Declaration,
    uri: Uri,
    query: Query,
}

impl<S: Sync> FromRequestParts<S> for Params {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Self::of(&parts.uri, &parts.extensions)
    }
}

impl Params {
    #[doc(hidden)]
    pub fn of(uri: &Uri, extensions: &Extensions) -> Result<Self, Problem> {
        let Admitted { endpoint, query, .. } = Admitted::of(extensions)?;
        Ok(Self { endpoint, uri: uri.clone(), query: query.clone() })
    }

    /// Returns the decoded path parameter `name`. It is the value that the grant rule has checked.
    ///
    /// # Errors
    /// 422 if the value is not UTF-8, and 500 if the endpoint declares no such parameter.
    pub fn path(&self, name: &str) -> Result<String, Problem> {
        path_argument(self.endpoint, &self.uri, name)
    }

    /// Returns the path parameter `name` without decoding it, if the endpoint declares it.
    #[doc(hidden)]
    pub fn encoded_path(&self, name: &str) -> Option<&str> {
        self.endpoint.argument(name, self.uri.path())
    }

    /// Returns the query parameter `name`, if it is given.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.query.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Returns all values of a query parameter that is declared as a list.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.query.0.iter().filter(move |(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Returns the query parameter `name` as a number, if it is given.
    ///
    /// # Errors
    /// 422 if it is not a number within `bound`.
    pub fn number<N>(&self, name: &str, bound: &RangeInclusive<N>) -> Result<Option<N>, Problem>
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

    /// Returns the query parameter `name` as a boolean, if it is given.
    ///
    /// # Errors
    /// 422 if it is neither `true` nor `false`.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, Problem> {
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

/// Decodes a path parameter. The access check and the handler both use this, so they agree.
pub fn path_argument(endpoint: &Declaration, uri: &Uri, name: &str) -> Result<String, Problem> {
    match endpoint.argument(name, uri.path()) {
        Some(encoded) => decode_path(name, encoded),
        None => Err(Problem::misdeclared(format!("{} has no parameter {name}", endpoint.path))),
    }
}

fn decode_query(field: &str, text: &str) -> Result<String, Problem> {
    let spaced = text.replace('+', " ");
    match percent_decode_str(&spaced).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(not_text(field, text)),
    }
}

/// Percent-decodes a part of the path, which may contain slashes.
pub fn decode_path(field: &str, raw: &str) -> Result<String, Problem> {
    match percent_decode_str(raw).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(not_text(field, raw)),
    }
}

fn not_text(field: &str, raw: &str) -> Problem {
    Problem::bad_input(field, raw, "UTF-8", format!("{field} does not decode to UTF-8 text"))
}

/// The media type of the body without its parameters, in lower case.
pub fn media_type(headers: &HeaderMap) -> Option<String> {
    let text = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    Some(text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase())
}

/// Refuses any content encoding but `identity`. The server does not decompress, so it would publish
/// or store the compressed bytes.
pub fn refuse_encoded(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(header::CONTENT_ENCODING).map(|value| value.to_str().unwrap_or("(not text)"))
    {
        None | Some("identity") => Ok(()),
        Some(encoding) => Err(unsupported("content-encoding", encoding, "identity")),
    }
}

/// 415: this route does not support the body's media type or encoding.
#[must_use]
pub fn unsupported(field: &str, value: &str, bound: &str) -> Problem {
    Problem::new(
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        "unsupported_media",
        "Unsupported media type or encoding",
        format!("{field} {value:?} is not supported; send {bound}"),
    )
    .with_field(field, value, bound)
}

/// Reads a whole body of at most `bytes_max` bytes, with the timeout `within`.
pub async fn read_body(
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

/// Parses the name of a node that a request gives in `field`.
pub fn node_name(field: &str, text: &str) -> Result<NodeName, Problem> {
    NodeName::parse(text)
        .map_err(|error| Problem::bad_input(field, text, "the name of a node", error.to_string()))
}

/// Reads the request body as a raw value, of at most the size of a replicated one.
pub async fn value(context: &Context, headers: &HeaderMap, body: Body) -> Result<Bytes, Problem> {
    refuse_encoded(headers)?;
    read_body("the value", body, purlin_replica::VALUE_BYTES_MAX, context.body_within()).await
}

/// 408: the body was not received completely.
#[must_use]
pub fn incomplete_body(detail: String) -> Problem {
    Problem::new(StatusCode::REQUEST_TIMEOUT, "body_cut_off", "Incomplete request body", detail)
        .with_outcome(Outcome::NotDone, &Advice::Retry)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(query: &str) -> Result<Params, Problem> {
        let endpoint = <purlin_api::topics::Subscribe as purlin_endpoint::Endpoint>::DECLARATION;
        let uri = format!("/x?{query}").parse().unwrap();
        Ok(Params { endpoint, query: Query::read(&uri, endpoint)?, uri })
    }

    #[test]
    fn an_unknown_or_repeated_parameter_is_refused_by_name() {
        let unknown = read("bufer=1").unwrap_err();
        assert_eq!(unknown.document().field.as_deref(), Some("bufer"));
        assert_eq!(unknown.document().bound.as_deref(), Some("policy, buffer"));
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
