//! Tests of aggregates and upcasters. Only [`verify_stored`] needs a store.
//!
//! `#[purlin::aggregate]` generates `Type::given(events)`, whose methods are the commands:
//!
//! ```text
//! Account::given((Opened {}, Deposited { sum: 9 })).withdraw(5).then(Withdrawn { sum: 5 });
//! ```

use std::{collections::BTreeMap, fmt::Debug};

use serde_json::Value;

use crate::{
    Aggregate, Event, EventError, EventType, IntoEvents, NewEvent, Query, Scope,
    aggregate::{from_json, to_json},
    event::{Stamp, body::Body},
};

/// The state of an aggregate after some events.
#[derive(Debug)]
pub struct Given<A> {
    state: A,
    /// For each earlier version, the state that began as a snapshot of it.
    restored: Vec<A>,
}

/// The result of a command on a [`Given`] state.
#[derive(Debug)]
#[must_use = "end the test with `then` or `refused`"]
pub struct When<A, E> {
    given: Given<A>,
    result: Result<Vec<NewEvent>, E>,
}

#[track_caller]
fn stored(event: &NewEvent) -> Event {
    let body = Body::parse(event.body().expect("the event is valid"));
    let body = body.expect("it was just encoded");
    Event { position: 0, stamp: Stamp::default(), body, is_forgotten: false }
}

/// Returns the state as JSON. It does not depend on the order of a hash map.
#[track_caller]
fn value<A: Aggregate>(state: &A) -> Value {
    serde_json::to_value(state).expect("the state can be written as JSON")
}

impl<A: Aggregate> Given<A> {
    /// Applies `events` to the initial state.
    ///
    /// # Panics
    /// If the aggregate does not handle an event. Also if a snapshot at any version, followed by the
    /// later events, gives another state than all events.
    #[track_caller]
    pub fn new(events: impl IntoEvents) -> Self {
        let mut given = Self { state: A::default(), restored: Vec::new() };
        given.apply(&events.into_events());
        given
    }

    /// Runs a command on the state.
    ///
    /// # Panics
    /// If the command gives other events on a state that was restored from a snapshot.
    #[track_caller]
    pub fn when<T: IntoEvents, E>(self, decide: impl Fn(&A) -> Result<T, E>) -> When<A, E> {
        let result = decide(&self.state).map(T::into_events);
        for (version, restored) in (1..).zip(&self.restored) {
            assert_eq!(
                decide(restored).ok().map(T::into_events).as_ref(),
                result.as_ref().ok(),
                "the command decides differently after a snapshot at version {version}"
            );
        }
        When { given: self, result }
    }

    #[track_caller]
    fn apply(&mut self, events: &[NewEvent]) {
        for event in events.iter().map(stored) {
            for state in self.restored.iter_mut().chain([&mut self.state]) {
                state.apply(&event).unwrap_or_else(|error| panic!("{error}"));
            }
            if A::SNAPSHOT_EVERY.is_some() {
                let snapshot = to_json(&self.state).unwrap_or_else(|error| panic!("{error}"));
                self.restored.push(from_json(&snapshot).expect("the snapshot can be read"));
            }
            for (version, restored) in (1..).zip(&self.restored) {
                let (restored, replayed) = (value(restored), value(&self.state));
                assert_eq!(restored, replayed, "a snapshot at version {version} loses state");
            }
        }
    }
}

impl<A: Aggregate, E: Debug> When<A, E> {
    /// Asserts that the command gave exactly these events, and returns the state after them.
    ///
    /// # Panics
    /// If it gave others or was refused, and as [`Given::new`].
    #[track_caller]
    pub fn then(mut self, expected: impl IntoEvents) -> A {
        let show = |events: &[NewEvent]| -> Vec<(String, Value)> {
            let json =
                |it: &Event| serde_json::from_slice(it.data()).unwrap_or_else(|_| it.data().into());
            events.iter().map(stored).map(|it| (it.kind().to_owned(), json(&it))).collect()
        };
        let events = self.result.unwrap_or_else(|why| panic!("the command was refused: {why:?}"));
        assert_eq!(show(&events), show(&expected.into_events()), "the command gave other events");
        self.given.apply(&events);
        self.given.state
    }

    /// Asserts that the command was refused for this reason.
    ///
    /// # Panics
    /// If it was not.
    #[track_caller]
    pub fn refused(self, expected: E)
    where
        E: PartialEq,
    {
        let kinds = |events: Vec<NewEvent>| events.iter().map(stored).collect::<Vec<_>>();
        assert_eq!(self.result.map(kinds), Err(expected));
    }
}

/// Decodes one stored sample of each schema version of `E`, oldest first.
///
/// # Panics
/// If a sample does not decode, or if a version has no sample. A new upcaster thus fails the test until
/// its version has one.
#[must_use]
#[track_caller]
pub fn decode_versions<E: EventType>(samples: &[&str]) -> Vec<E> {
    let (name, versions) = (E::NAME, E::UPCASTERS.len() + 1);
    assert_eq!(samples.len(), versions, "{name} needs one sample for each schema version");
    let decode = |(schema, json): (u32, &&str)| {
        let decoded = crate::typed::decode(schema, json.as_bytes());
        decoded.unwrap_or_else(|why| panic!("version {schema} of {name} does not decode: {why}"))
    };
    (1..).zip(samples).map(decode).collect()
}

/// Decodes every stored event of the type `E`, and counts them by schema version. Run it against a
/// copy of production before a deploy.
///
/// # Errors
/// [`EventError::Undecodable`] for the first event that fails, or the back end did not answer.
pub async fn verify_stored<E: EventType>(scope: &Scope) -> Result<BTreeMap<u32, u64>, EventError> {
    let (mut counts, mut next) = (BTreeMap::new(), Some(0));
    while let Some(after) = next {
        let page = scope.read(Query::of::<E>()).after(after).await?;
        for event in page.events.iter().filter(|event| !event.is_forgotten()) {
            event.decode::<E>()?;
            *counts.entry(event.schema()).or_default() += 1;
        }
        next = page.next;
    }
    Ok(counts)
}
