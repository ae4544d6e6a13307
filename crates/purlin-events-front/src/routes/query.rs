//! Builds queries from parameters and from JSON.

use purlin_api::eventstore::EventFilter;
use purlin_events::Query;
use purlin_handler::{Problem, build, verbatim::parse};
use serde_json::{Map, Value};

use super::{ScopeRequest, problem::invalid};

/// Returns the query of a read, and checks the caller's grants for it.
pub(super) fn from_params(request: &ScopeRequest) -> Result<Query, Problem> {
    // An empty value is refused later. To ignore it would select every event.
    let one = |name| request.params.get(name).map(str::to_owned);
    let all = |name| request.params.all(name).map(str::to_owned);
    let filter = build!(EventFilter {
        types: all("type").collect(),
        tags: all("tag").collect(),
        stream: one("stream"),
        prefix: request.text("prefix").map(str::to_owned),
        causation: one("causation"),
        correlation: one("correlation"),
    });
    let query = match request.text("query") {
        None => alternative(filter),
        Some(json) if filter == EventFilter::default() => {
            // A derived struct would also accept an array.
            parse::<Vec<Map<String, Value>>>("query", json)?;
            from_filters(parse("query", json)?)
        }
        Some(_) => return Err(invalid("query cannot be combined with other filters")),
    };
    request.require_query(&query).map(|()| query)
}

/// Selects the events that match any of `filters`, or all events if there is none.
pub(super) fn from_filters(filters: Vec<EventFilter>) -> Query {
    filters.into_iter().map(alternative).reduce(Query::or).unwrap_or_else(Query::all)
}

fn alternative(filter: EventFilter) -> Query {
    let EventFilter { types, tags, stream, prefix, causation, correlation, .. } = filter;
    let query = tags.into_iter().fold(Query::all().of_kinds(types), Query::with_tag);
    let query = stream.into_iter().fold(query, Query::in_stream);
    let query = prefix.into_iter().filter(|it| !it.is_empty()).fold(query, Query::in_streams);
    let query = causation.into_iter().fold(query, Query::with_causation);
    correlation.into_iter().fold(query, Query::with_correlation)
}
