//! What a back end provides for one scope: events, and versioned records.
//!
//! Subscriptions, read models, snapshots and the keys of subjects are records, so their logic exists
//! once for all back ends. The types here are stored in the Raft log with postcard: add variants, and
//! never change a field. `Scope` checks every argument before it calls a back end.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::{Appended, Event, EventError, Query, ScopeInfo, StreamInfo, append::AppendCommand};

pub(crate) type Answer<'a, T> = BoxFuture<'a, Result<T, EventError>>;

/// The storage of one scope. Every method ends within a time limit of its own.
pub(crate) trait Backend: std::any::Any + Send + Sync {
    /// Stores what [`AppendCommand::plan`] decides, atomically, unless the condition matches.
    fn append(&self, command: AppendCommand) -> Answer<'_, Appended>;

    /// Reads one page. No event may later appear at a position that the page has passed.
    fn read<'a>(&'a self, request: &'a ReadRequest, age: Freshness) -> Answer<'a, RawPage>;

    /// Finds the event with this id.
    fn find<'a>(&'a self, id: &'a str) -> Answer<'a, Option<Event>>;

    /// Lists streams in the order of their names' bytes, including the deleted ones.
    fn streams<'a>(&'a self, listing: &'a Listing) -> Answer<'a, Vec<StreamInfo>>;

    /// Removes up to [`CUT_EVENTS_MAX`] events. Returns their number.
    fn cut(&self, cut: Cut) -> Answer<'_, u64>;

    /// Returns the scope's size.
    fn info(&self, age: Freshness) -> Answer<'_, ScopeInfo>;

    /// Whether a recovery can lose commits, so that the versions of records repeat.
    fn is_recoverable(&self) -> bool {
        false
    }

    /// Makes new events skip all positions from before `at_us`, if the back end can. See [`crate::skips`].
    fn skip(&self, _at_us: u64, _saved: crate::skips::Saved) -> Answer<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the greatest position that any reader can have received.
    fn last_position(&self) -> Answer<'_, u64> {
        Box::pin(async { Ok(self.info(Freshness::Latest).await?.head) })
    }

    /// Waits until events beyond `known` can be read, and returns the head. It may return earlier.
    fn head_after(&self, known: u64) -> Answer<'_, u64>;

    /// Returns a number that grows when the back end may have lost acknowledged events. It has grown
    /// before any read returns the state after such a loss.
    fn history(&self) -> u64 {
        0
    }

    /// Returns a number that identifies the history on every node. See [`purlin_services::feed::History`].
    fn origin(&self) -> Answer<'_, u64> {
        Box::pin(async { Ok(0) })
    }

    /// Reads records at one moment. The result has an element for each of the first keys: for at least
    /// one, and for all unless they exceed `PAGE_BYTES`.
    fn get<'a>(&'a self, keys: &'a [String], age: Freshness) -> Answer<'a, Vec<Option<Record>>>;

    /// Lists records at one moment, in the order of their keys' bytes. The list also ends at
    /// `PAGE_BYTES`, so only an empty list proves the end.
    fn scan<'a>(&'a self, listing: &'a Listing, age: Freshness) -> Answer<'a, Vec<Record>>;

    /// Writes all records or none. Returns `false` if a check fails.
    fn commit<'a>(&'a self, commit: &'a Commit) -> Answer<'a, bool>;
}

/// The most events that one [`Backend::cut`] removes.
pub(crate) const CUT_EVENTS_MAX: usize = 1_000;

/// How recent the state of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// It includes every write that was acknowledged before, on any node.
    Latest,
    /// It includes what this node has written or read. It needs no majority, and waits for no other
    /// transaction.
    Monotonic,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadRequest {
    pub(crate) query: Query,
    /// Both bounds are exclusive. `before` is `u64::MAX` if there is none.
    pub(crate) after: u64,
    pub(crate) before: u64,
    pub(crate) is_backward: bool,
    pub(crate) limit: usize,
}

/// A page whose events are not decrypted yet.
#[derive(Debug, Default)]
pub(crate) struct RawPage {
    pub(crate) events: Vec<Event>,
    /// The last position that was examined, if the page ends before the requested range does.
    pub(crate) next: Option<u64>,
    /// The position up to which all matching events could be read.
    pub(crate) head: u64,
}

/// Selects the names that begin with `prefix` and are greater than `after`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Listing {
    pub(crate) prefix: String,
    pub(crate) after: String,
    pub(crate) limit: usize,
}

/// Removes the oldest events of a stream. A missing stream is created only if `version_min` is set.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Cut {
    pub(crate) stream: String,
    /// The events below this version are removed.
    pub(crate) before: u64,
    /// Whether the stream accepts no further event.
    pub(crate) deletes: bool,
    /// Raises the stream's version, so that a restored stream without events keeps it.
    pub(crate) version_min: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) key: String,
    /// Greater than every earlier version of this key, even if the key was deleted in between.
    pub(crate) version: u64,
    pub(crate) value: Bytes,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// The version that each of these keys must have. A missing record has version 0.
    pub(crate) checks: Vec<(String, u64)>,
    /// The new values, with each key at most once. `None` deletes the record.
    pub(crate) writes: Vec<(String, Option<Bytes>)>,
}

impl Record {
    pub(crate) fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, EventError> {
        serde_json::from_slice(&self.value).map_err(|error| {
            EventError::Undecodable(format!("cannot decode the record {:?}: {error}", self.key))
        })
    }
}

impl Commit {
    /// Writes `value` as JSON if the record has `version`.
    pub(crate) fn replace(&mut self, key: String, version: u64, value: &impl Serialize) {
        self.checks.push((key.clone(), version));
        self.put(key, value);
    }

    pub(crate) fn put(&mut self, key: String, value: &impl Serialize) {
        let value = serde_json::to_vec(value).expect("a record is plain data");
        self.writes.push((key, Some(value.into())));
    }

    pub(crate) fn delete(&mut self, key: String) {
        self.writes.push((key, None));
    }
}
