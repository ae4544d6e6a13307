//! Trace propagation (W3C Trace Context, level 1). A request's trace is passed on to the calls that
//! its handler makes and the messages that it publishes.

use axum::http::HeaderMap;
use purlin_core::{TraceContext, TraceState};
use purlin_pubsub::{Publication, message::HEADERS_BYTES_MAX};

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";

/// The trace context from a request's headers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TraceHeaders {
    pub parent: Option<TraceContext>,
    state: Option<TraceState>,
}

impl TraceHeaders {
    /// Parses `traceparent` and `tracestate`. Ignores a malformed header, and a state without a
    /// parent.
    #[must_use]
    pub fn read(headers: &HeaderMap) -> Self {
        let mut parents = headers.get_all(PARENT).iter();
        let parent = match (parents.next(), parents.next()) {
            (Some(parent), None) => parent.to_str().ok().and_then(|text| text.parse().ok()),
            _ => None,
        };
        let Some(parent) = parent else { return Self::default() };
        // Repeated `tracestate` headers form one list.
        let lists: Option<Vec<&str>> =
            headers.get_all(STATE).iter().map(|list| list.to_str().ok()).collect();
        let state = lists.and_then(|lists| lists.join(",").parse().ok());
        Self { parent: Some(parent), state }
    }

    /// Adds `traceparent` and then `tracestate` to a message, while they fit its header size limit.
    pub fn on(&self, mut publication: Publication) -> Publication {
        let parent = self.parent.map(|parent| parent.to_string());
        let state = self.state.as_ref().map(ToString::to_string);
        for (name, value) in [(PARENT, parent), (STATE, state)] {
            let Some(value) = value else { continue };
            let with = publication.clone().header(name, &value);
            if with.headers().bytes() > HEADERS_BYTES_MAX {
                return publication;
            }
            publication = with;
        }
        publication
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn read(headers: &[(&'static str, &str)]) -> TraceHeaders {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        TraceHeaders::read(&map)
    }

    #[test]
    fn a_message_carries_the_trace_context() {
        let trace_headers = read(&[(PARENT, EXAMPLE), (STATE, "a=1"), (STATE, "b=2, c=3")]);
        let message = trace_headers.on(Publication::new("x").key("k"));
        assert_eq!(message.headers().get(PARENT), Some(EXAMPLE));
        assert_eq!(message.headers().get(STATE), Some("a=1,b=2,c=3"));
        let full = trace_headers.on(Publication::new("x").key(&"k".repeat(HEADERS_BYTES_MAX - 20)));
        assert_eq!(full.headers().len(), 1, "the publisher's headers take priority");
    }

    #[test]
    fn tracestate_is_ignored_without_one_valid_traceparent() {
        for headers in [
            &[(STATE, "a=1")][..],
            &[(PARENT, "00-nonsense"), (STATE, "a=1")],
            &[(PARENT, EXAMPLE), (PARENT, EXAMPLE), (STATE, "a=1")],
        ] {
            assert_eq!(read(headers), TraceHeaders::default(), "{headers:?}");
        }
        assert_eq!(read(&[(PARENT, EXAMPLE), (STATE, "A=?=")]).state, None);
    }
}
