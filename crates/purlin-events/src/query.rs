//! Queries, which select events for reads, conditions and subscriptions.

use std::fmt;

use purlin_core::Fnv1a;
use serde::{Deserialize, Serialize};

use crate::{
    Event, EventError, EventType,
    event::body::{Body, Field},
    limits::{TERMS_MAX, check_size, check_text},
};

/// Selects events. It consists of alternatives, and each alternative of requirements.
///
/// ```
/// use purlin_events::Query;
///
/// let query = Query::tag("student:7").or(Query::tag("course:9")).of_kinds(["Enrolled", "Left"]);
/// assert_eq!(
///     query.to_string(),
///     "type Enrolled|Left, tag student:7 or type Enrolled|Left, tag course:9",
/// );
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Query(pub(crate) Vec<Alternative>);

/// Requirements that must all hold. It is stored in commands and in subscriptions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Alternative {
    /// The event has one of these types. Any type matches if there is none.
    pub(crate) types: Vec<String>,
    /// The event has all of these tags.
    pub(crate) tags: Vec<String>,
    pub(crate) stream: Option<String>,
    /// The start of the stream's name. It has no index.
    pub(crate) prefix: Option<String>,
    pub(crate) causation: Option<String>,
    pub(crate) correlation: Option<String>,
}

impl Query {
    /// Selects all events.
    pub fn all() -> Self {
        Self(vec![Alternative::default()])
    }

    /// Selects the events of one stream.
    pub fn stream(stream: impl Into<String>) -> Self {
        Self::all().in_stream(stream)
    }

    /// Selects the events with this tag.
    pub fn tag(tag: impl Into<String>) -> Self {
        Self::all().with_tag(tag)
    }

    /// Selects the events of the type `E`.
    pub fn of<E: EventType>() -> Self {
        Self::all().of_kinds([E::NAME])
    }

    /// Also selects the events that `other` selects.
    pub fn or(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Requires one of these types in each alternative, in place of earlier types. An empty list
    /// requires none.
    pub fn of_kinds(self, kinds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let kinds: Vec<String> = kinds.into_iter().map(Into::into).collect();
        self.each(kinds, |it, kinds| it.types = kinds)
    }

    /// Also requires this tag in each alternative.
    pub fn with_tag(self, tag: impl Into<String>) -> Self {
        self.each(tag.into(), |it, tag| it.tags.push(tag))
    }

    /// Requires this stream in each alternative.
    pub fn in_stream(self, stream: impl Into<String>) -> Self {
        self.each(stream.into(), |it, stream| it.stream = Some(stream))
    }

    /// Requires a stream whose name begins with `prefix`. Without another requirement, a read examines
    /// every event.
    pub fn in_streams(self, prefix: impl Into<String>) -> Self {
        self.each(prefix.into(), |it, prefix| it.prefix = Some(prefix))
    }

    /// Requires this causation in each alternative.
    pub fn with_causation(self, id: impl Into<String>) -> Self {
        self.each(id.into(), |it, id| it.causation = Some(id))
    }

    /// Requires this correlation in each alternative.
    pub fn with_correlation(self, id: impl Into<String>) -> Self {
        self.each(id.into(), |it, id| it.correlation = Some(id))
    }

    /// Whether the query selects `event`.
    #[must_use]
    pub fn matches(&self, event: &Event) -> bool {
        self.selects(&event.body)
    }

    /// Lists, for each alternative, the text with which the streams of its events begin.
    pub fn stream_prefixes(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|it| it.stream.as_deref().or(it.prefix.as_deref()).unwrap_or_default())
    }

    /// Returns the types that the query lists. Empty if it selects any type.
    pub(crate) fn types(&self) -> Vec<String> {
        let lists = self.0.iter().all(|it| !it.types.is_empty());
        self.0.iter().filter(|_| lists).flat_map(|it| it.types.clone()).collect()
    }

    /// Returns a query that also selects what `other` selects. It is unchanged if it does so already.
    pub(crate) fn united(mut self, other: &Self) -> Self {
        for added in &other.0 {
            if self.0.iter().any(|it| it.covers(added)) {
                continue;
            }
            self.0.retain(|it| !added.covers(it));
            let with_types =
                |it: &Alternative| Alternative { types: it.types.clone(), ..added.clone() };
            match self.0.iter_mut().find(|it| **it == with_types(it)) {
                Some(same) => {
                    let missing = added.types.iter().filter(|it| !same.types.contains(it));
                    same.types.extend(Vec::from_iter(missing.cloned()));
                }
                None => self.0.push(added.clone()),
            }
        }
        self
    }

    /// Returns a query that lists types, without `kinds`. It may have no alternative.
    pub(crate) fn without(&self, kinds: &[String]) -> Self {
        let mut others = self.clone();
        others.0.iter_mut().for_each(|it| it.types.retain(|kind| !kinds.contains(kind)));
        others.0.retain(|it| !it.types.is_empty());
        others
    }

    fn each<T: Clone>(mut self, value: T, change: impl Fn(&mut Alternative, T)) -> Self {
        self.0.iter_mut().for_each(|alternative| change(alternative, value.clone()));
        self
    }

    pub(crate) fn selects(&self, body: &Body<impl AsRef<[u8]>>) -> bool {
        let is = |field, wanted: &String| body.field(field) == wanted.as_bytes();
        self.0.iter().any(|it| {
            (it.types.is_empty() || it.types.iter().any(|kind| is(Field::Kind, kind)))
                && it.tags.iter().all(|wanted| body.tags().any(|tag| tag == wanted))
                && it.stream.iter().all(|stream| is(Field::Stream, stream))
                && it.prefix.iter().all(|it| body.field(Field::Stream).starts_with(it.as_bytes()))
                && it.causation.iter().all(|id| is(Field::Causation, id))
                && it.correlation.iter().all(|id| is(Field::Correlation, id))
        })
    }

    pub(crate) fn check(&self) -> Result<(), EventError> {
        if self.0.is_empty() {
            return Err(EventError::Invalid("a query needs at least one alternative".to_owned()));
        }
        let mut count = 0;
        for Alternative { types, tags, stream, prefix, causation, correlation } in &self.0 {
            let single = [stream, prefix, causation, correlation].into_iter().flatten();
            let values: Vec<_> = types.iter().chain(tags).chain(single).collect();
            count += values.len().max(1);
            values.into_iter().try_for_each(|value| check_text("a value of the query", value))?;
        }
        check_size("the number of values in the query", count, TERMS_MAX)
    }
}

impl Alternative {
    /// Whether each event that `other` selects meets these requirements too.
    fn covers(&self, other: &Self) -> bool {
        let is_implied =
            |own: &Option<String>, other: &Option<String>| own.is_none() || own == other;
        let has_types =
            !other.types.is_empty() && other.types.iter().all(|it| self.types.contains(it));
        let starts = [&other.stream, &other.prefix].into_iter().flatten();
        (self.types.is_empty() || has_types)
            && self.tags.iter().all(|it| other.tags.contains(it))
            && is_implied(&self.stream, &other.stream)
            && self.prefix.iter().all(|own| starts.clone().any(|it| it.starts_with(own)))
            && is_implied(&self.causation, &other.causation)
            && is_implied(&self.correlation, &other.correlation)
    }
}

/// The hashes of the last queries that a reader has had. Code that declares one of them is an earlier release. For
/// Purlin's own crates.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerQueries(Vec<u64>);

impl FormerQueries {
    const MAX: usize = 16;

    fn hash(query: &Query) -> u64 {
        Fnv1a::hash(&serde_json::to_vec(query).expect("a query is plain data"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, query: &Query) -> bool {
        self.0.contains(&Self::hash(query))
    }

    /// Returns the query that follows `stored` when a node starts with `declared`. A former query removes nothing from
    /// it, unless an operator `replaces` it.
    pub fn follow(&mut self, stored: &Query, declared: &Query, replaces: bool) -> Query {
        let next = match !replaces && self.contains(declared) {
            true => stored.clone().united(declared),
            false => declared.clone(),
        };
        if next != *stored && !self.contains(stored) {
            self.0.push(Self::hash(stored));
            self.0.drain(..self.0.len().saturating_sub(Self::MAX));
        }
        next
    }
}

impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |it: &Alternative| {
            let types = Some(it.types.join("|")).filter(|types| !types.is_empty());
            let named = [("type", types.as_ref())]
                .into_iter()
                .chain(it.tags.iter().map(|tag| ("tag", Some(tag))))
                .chain([("stream", it.stream.as_ref()), ("prefix", it.prefix.as_ref())])
                .chain([("causation", it.causation.as_ref())])
                .chain([("correlation", it.correlation.as_ref())]);
            let parts: Vec<_> =
                named.filter_map(|(name, it)| Some(format!("{name} {}", it?))).collect();
            if parts.is_empty() { "all".to_owned() } else { parts.join(", ") }
        };
        f.write_str(&self.0.iter().map(describe).collect::<Vec<_>>().join(" or "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_query_removes_nothing_and_a_new_one_replaces_all() {
        let (eu, us) = (Query::tag("eu"), Query::tag("us"));
        let orders = |prefix| Query::all().in_streams(prefix);
        let of = |kinds: &[&str]| Query::tag("eu").of_kinds(kinds.iter().copied());
        for (old, new, both) in [
            (eu.clone(), us.clone(), us.or(eu.clone())),
            (eu.clone(), Query::all(), Query::all()),
            (Query::all(), eu, Query::all()),
            (orders("order-eu"), orders("order-"), orders("order-")),
            (of(&["A", "B"]), of(&["B", "C"]), of(&["B", "C", "A"])),
        ] {
            let mut former = FormerQueries::default();
            assert_eq!(former.follow(&old, &new, false), new);
            assert_eq!(former.follow(&new, &old, false), both);
            assert_eq!(former.follow(&both, &new, false), both);
            assert_eq!(former.follow(&both, &old, true), old);
        }
    }
}
