//! Finds one event with its causes, its effects and the events of its correlation.

use std::collections::BTreeSet;

use axum::Json;
use purlin_api::eventstore::{EventGraph, StoredEvent};
use purlin_events::{Event, EventError, Query, Scope};
use purlin_handler::{Problem, build};

use super::{
    ScopeRequest,
    problem::{invalid, not_found, problem},
    read::stored,
};

/// The most events in one list.
const EVENTS_MAX: usize = 100;
/// A list ends with the event whose data reaches this size.
const DATA_BYTES: usize = 1 << 20;

pub(super) async fn get(request: ScopeRequest) -> Result<Json<EventGraph>, Problem> {
    let (scope, event) = match locate(&request).await {
        Ok((scope, event)) if request.covers(event.stream().unwrap_or_default()) => (scope, event),
        // The refusal must not reveal whether the event exists, or the name of its stream.
        other => request.require_scope().and(other)?,
    };
    let seen = BTreeSet::from([event.position()]);
    let mut search = Search { request: &request, scope, seen, is_truncated: false };
    let ancestors = search.ancestors(&event).await.map_err(problem)?;
    let descendants = search.descendants(&event).await.map_err(problem)?;
    let correlated = search.correlated(&event).await.map_err(problem)?;
    Ok(Json(build!(EventGraph {
        event: stored(&event),
        ancestors: ancestors.events,
        descendants: descendants.events,
        correlated: correlated.events,
        truncated: search.is_truncated,
    })))
}

async fn locate(request: &ScopeRequest) -> Result<(Scope, Event), Problem> {
    let segment = request.params.path("position")?;
    let (position, name) = match (segment.parse().ok(), request.text("id")) {
        (Some(position), None) => (Some(position), segment.as_str()),
        (None, Some(id)) if segment == "by-id" => (None, id),
        _ => return Err(invalid("name the event as events/POSITION or as events/by-id?id=ID")),
    };
    let scope = request.containing("event", name).await?;
    let found = match position {
        Some(position) => scope.event_at(position).await,
        None => scope.find(name).await,
    };
    let event = found.map_err(problem)?.ok_or_else(|| not_found(format!("event {name:?}")))?;
    Ok((scope, event))
}

#[derive(Default)]
struct List {
    events: Vec<StoredEvent>,
    data_bytes: usize,
}

struct Search<'a> {
    request: &'a ScopeRequest,
    scope: Scope,
    /// The positions in all lists. Authors choose ids and causations, so these can form a cycle.
    seen: BTreeSet<u64>,
    is_truncated: bool,
}

impl Search<'_> {
    async fn ancestors(&mut self, event: &Event) -> Result<List, EventError> {
        let (mut list, mut effect) = (List::default(), event.clone());
        while let Some(id) = effect.causation()
            && let Some(cause) = self.scope.find(id).await?
            && self.add(&mut list, &cause)
        {
            effect = cause;
        }
        Ok(list)
    }

    /// Reads one generation of effects at a time.
    async fn descendants(&mut self, event: &Event) -> Result<List, EventError> {
        let (mut list, mut causes) = (List::default(), vec![event.id().into_owned()]);
        let effects_of = |id| Query::all().with_causation(id);
        while let Some(query) = causes.into_iter().map(effects_of).reduce(Query::or) {
            causes = self.add_page(&mut list, query, EVENTS_MAX + 1).await?;
        }
        list.events.sort_by_key(|event| event.position);
        Ok(list)
    }

    async fn correlated(&mut self, event: &Event) -> Result<List, EventError> {
        let mut list = List::default();
        // The first event of a process has no correlation, and the later ones use its id.
        let id = event.id();
        let correlation = event.correlation().unwrap_or(&id);
        if let Some(first) = self.scope.find(correlation).await? {
            self.add(&mut list, &first);
        }
        let query = Query::all().with_correlation(correlation);
        self.add_page(&mut list, query, self.seen.len() + EVENTS_MAX + 1).await?;
        list.events.sort_by_key(|event| event.position);
        Ok(list)
    }

    /// Adds one page of `query` to `list`, and returns the ids of the added events.
    async fn add_page(
        &mut self,
        list: &mut List,
        query: Query,
        limit: usize,
    ) -> Result<Vec<String>, EventError> {
        let page = self.scope.read(query).limit(limit).await?;
        self.is_truncated |= page.next.is_some();
        let added = page.events.iter().filter(|event| self.add(list, event));
        Ok(added.map(|event| event.id().into_owned()).collect())
    }

    /// Returns `false` if the event is already listed, if no grant covers it, or if `list` is full.
    fn add(&mut self, list: &mut List, event: &Event) -> bool {
        let is_granted = self.request.covers(event.stream().unwrap_or_default());
        if !is_granted || self.seen.contains(&event.position()) {
            return false;
        }
        if list.events.len() == EVENTS_MAX || list.data_bytes >= DATA_BYTES {
            self.is_truncated = true;
            return false;
        }
        self.seen.insert(event.position());
        list.data_bytes += event.data().len() + event.metadata().map_or(0, str::len);
        list.events.push(stored(event));
        true
    }
}
