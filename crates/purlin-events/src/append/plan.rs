//! Decides what an append stores. Every back end gathers the facts, and calls this pure function.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Appended, Conflict, Event, EventError, Expected, Query,
    event::{
        Stamp,
        body::{Body, Field},
    },
    limits::{APPEND_BYTES_MAX, EVENTS_MAX, POSITION_MAX, TERMS_MAX, check_size, check_text},
};

/// `B` holds a body. The machine borrows each one from the log's entry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AppendCommand<B = Bytes> {
    pub(crate) events: Vec<Draft<B>>,
    pub(crate) expected: Vec<(String, Expected)>,
    /// No event after this position may match the query.
    pub(crate) unless: Option<(Query, u64)>,
    /// The random half of the ids that the store assigns.
    pub(crate) nonce: u64,
    /// Whether each stored event is skipped on its own. Otherwise only the whole batch may be repeated.
    pub(crate) is_import: bool,
    /// Later events get positions above this one. A restore sets it.
    pub(crate) floor: u64,
    /// The last recovery that the sender knew before it decided, and read the keys of subjects.
    #[serde(skip)]
    pub(crate) recovery: Option<u64>,
    #[serde(skip)]
    pub(crate) keys: crate::subjects::UsedKeys,
}

/// An encoded event, with what it keeps from the source of an import.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Draft<B = Bytes> {
    pub(crate) body: B,
    pub(crate) position: Option<u64>,
    pub(crate) version: Option<u64>,
    pub(crate) at_ms: Option<u64>,
    pub(crate) nonce: Option<u64>,
}

/// What a back end knows about the scope, while no conflicting append can run.
#[derive(Debug, Default)]
pub(crate) struct Facts<'a> {
    /// The stored events that have the ids of [`AppendCommand::ids`], by the index of the draft.
    pub(crate) stored: BTreeMap<usize, Event>,
    /// The version of each of [`AppendCommand::streams`] that exists, and whether it is deleted.
    pub(crate) streams: BTreeMap<&'a str, (u64, bool)>,
    /// The greatest position so far.
    pub(crate) head: u64,
    pub(crate) now_ms: u64,
}

#[derive(Debug)]
pub(crate) enum Plan {
    /// The batch is already stored, so its conditions are not checked again.
    Repeated(Appended),
    /// Store these events, unless the condition matches.
    Write(Vec<Planned>),
}

#[derive(Debug)]
pub(crate) struct Planned {
    /// The index of the draft.
    pub(crate) at: usize,
    /// The draft's own position, or else the next one after [`Facts::head`].
    pub(crate) position: u64,
    pub(crate) stamp: Stamp,
}

impl<B: AsRef<[u8]>> AppendCommand<B> {
    /// Checks the command against the limits, and returns the body of each draft.
    pub(crate) fn bodies(&self) -> Result<Vec<Body<&[u8]>>, EventError> {
        let invalid = |text: &str| EventError::Invalid(text.to_owned());
        check_size("the number of events", self.events.len(), EVENTS_MAX)?;
        check_size("the number of expected versions", self.expected.len(), TERMS_MAX)?;
        self.expected.iter().try_for_each(|(stream, _)| check_text("the stream", stream))?;
        self.unless.iter().try_for_each(|(query, _)| query.check())?;
        let (mut bodies, mut ids) = (Vec::with_capacity(self.events.len()), BTreeSet::new());
        for draft in &self.events {
            let body =
                Body::parse(draft.body.as_ref()).ok_or_else(|| invalid("an event is damaged"))?;
            body.check()?;
            if draft.position.max(draft.version).unwrap_or(0).max(self.floor) > POSITION_MAX {
                return Err(invalid("a position or version exceeds limit 2^47"));
            }
            bodies.push(body);
        }
        let bytes = bodies.iter().map(|body| body.bytes.len()).sum();
        check_size("the size of the events", bytes, APPEND_BYTES_MAX)?;
        match bodies.iter().filter_map(|body| body.text(Field::Id)).find(|id| !ids.insert(*id)) {
            Some(id) => Err(invalid(&format!("two events have the id {id:?}"))),
            None => Ok(bodies),
        }
    }

    /// Lists the ids that may already be stored, each with the index of its draft.
    pub(crate) fn ids(&self, bodies: &[Body<&[u8]>]) -> Vec<(usize, String)> {
        let id = |(at, (draft, body)): (usize, (&Draft<B>, &Body<&[u8]>))| {
            let assigned = || Some(crate::event::assigned_id(draft.nonce?, draft.position?));
            Some((at, body.text(Field::Id).map(str::to_owned).or_else(assigned)?))
        };
        self.events.iter().zip(bodies).enumerate().filter_map(id).collect()
    }

    /// Lists the streams that the command writes or expects.
    pub(crate) fn streams<'a>(&'a self, bodies: &'a [Body<&[u8]>]) -> BTreeSet<&'a str> {
        let runs =
            bodies.chunk_by(|one, next| one.field(Field::Stream) == next.field(Field::Stream));
        let written = runs.filter_map(|run| run[0].text(Field::Stream));
        written.chain(self.expected.iter().map(|(stream, _)| stream.as_str())).collect()
    }

    pub(crate) fn plan<'a>(
        &self,
        bodies: &'a [Body<&[u8]>],
        mut facts: Facts<'a>,
    ) -> Result<Plan, Conflict> {
        let is_whole = facts.stored.len() == bodies.len();
        for (at, stored) in &facts.stored {
            // The metadata of an imported event names its source, and sources may use the same ids.
            let is_imported = || stored.metadata() == bodies[*at].text(Field::Metadata);
            let may_repeat = if self.is_import { is_imported() } else { is_whole };
            if !may_repeat || !stored.body.is_repeated_by(&bodies[*at]) {
                return Err(Conflict::Id { id: stored.id().into(), position: stored.position });
            }
        }
        let stored = || facts.stored.values();
        let ends = stored().min_by_key(|it| it.position).zip(stored().max_by_key(|it| it.position));
        if let Some((first, last)) = ends
            && is_whole
        {
            let (first, version, last) = (first.position, last.version(), last.position);
            return Ok(Plan::Repeated(Appended { first, last, version, stored: 0 }));
        }
        for (stream, expected) in &self.expected {
            let (actual, is_deleted) =
                facts.streams.get(stream.as_str()).copied().unwrap_or_default();
            if !expected.allows(actual) && is_deleted {
                return Err(Conflict::Deleted { stream: stream.clone() });
            } else if !expected.allows(actual) {
                return Err(Conflict::Version {
                    stream: stream.clone(),
                    expected: *expected,
                    actual,
                });
            }
        }
        let new = self.events.iter().zip(bodies).enumerate();
        let new = new.filter(|(at, _)| !facts.stored.contains_key(at));
        let mut planned = Vec::with_capacity(bodies.len());
        for (at, (draft, body)) in new {
            let version = match body.text(Field::Stream) {
                None => 0,
                Some(stream) => match facts.streams.entry(stream).or_default() {
                    (_, true) => return Err(Conflict::Deleted { stream: stream.to_owned() }),
                    (version, false) => advance(version, draft.version, || {
                        format!("in stream {stream:?} the version")
                    })?,
                },
            };
            let position = advance(&mut facts.head, draft.position, || "the position".to_owned())?;
            let (at_ms, nonce) = (draft.at_ms.unwrap_or(facts.now_ms), draft.nonce);
            let stamp = Stamp { version, at_ms, nonce: nonce.unwrap_or(self.nonce) };
            planned.push(Planned { at, position, stamp });
        }
        Ok(Plan::Write(planned))
    }
}

/// Describes a condition that could never match, such as one with a position from before a restore.
pub(crate) fn beyond_head(after: u64, head: u64) -> String {
    format!("the condition's position {after} is beyond the head {head}: read again from the start")
}

pub(crate) fn of_lost_event(after: u64) -> String {
    format!("the condition's position {after} is that of a lost event: read again from the start")
}

/// Raises `reached` to `wanted`, or by one.
fn advance(
    reached: &mut u64,
    wanted: Option<u64>,
    what: impl Fn() -> String,
) -> Result<u64, Conflict> {
    let wanted = wanted.unwrap_or(*reached + 1);
    if wanted <= *reached {
        return Err(Conflict::Placement { what: what(), wanted, reached: *reached });
    }
    *reached = wanted;
    Ok(wanted)
}

impl Appended {
    /// Describes the events that were just stored.
    pub(crate) fn of(planned: &[Planned]) -> Self {
        let first = planned.first().map_or(0, |it| it.position);
        let (last, version) = planned.last().map_or((0, 0), |it| (it.position, it.stamp.version));
        Self { first, last, version, stored: planned.len() }
    }
}
