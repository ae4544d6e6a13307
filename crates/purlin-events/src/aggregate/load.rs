//! Loads the state of an aggregate, and stores its snapshots.

use std::collections::BTreeSet;

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_host::shape::Signature;
use serde::{Deserialize, Serialize};

use super::Aggregate;
use crate::{
    Conflict, Event, EventError, Query, Scope,
    backend::{Commit, Freshness},
    limits::EVENTS_MAX,
};

/// The state of an aggregate at one version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loaded<A> {
    /// The state.
    pub state: A,
    /// The version of the last event in it, or 0 if the stream does not exist.
    pub version: u64,
    /// The position of that event.
    pub position: u64,
    /// The version of the latest snapshot.
    snapshot: u64,
    /// Whether it depends on an event with a subject, so that it must not be kept.
    pub(super) is_personal: bool,
}

/// The record `a/STREAM`, in postcard. Since release 0.1.3, the fingerprint of the state's shape follows it.
#[derive(Serialize, Deserialize)]
struct Snapshot {
    snapshot_version: u32,
    code: u64,
    version: u64,
    position: u64,
    json: String,
}

pub(crate) fn snapshot_key(stream: &str) -> String {
    format!("a/{stream}")
}

/// Returns the version of the last event in the snapshot `record`.
pub(super) fn snapshot_covers(record: &[u8]) -> u64 {
    postcard::from_bytes::<Snapshot>(record).map_or(0, |it| it.version)
}

fn fingerprint<A: Aggregate>() -> [u8; 8] {
    Signature::of::<A, ()>().fingerprint().to_le_bytes()
}

pub(crate) fn to_json<A: Aggregate>(state: &A) -> Result<String, EventError> {
    let invalid = |why| EventError::Invalid(format!("cannot write {} as JSON: {why}", A::NAME));
    serde_json::to_string(state).map_err(invalid)
}

pub(crate) fn from_json<A: Aggregate>(json: &str) -> serde_json::Result<A> {
    crate::typed::read(json.as_bytes())
}

/// Logs once for each aggregate.
fn warn_of_other_code(aggregate: &'static str, stream: &str) {
    static LOGGED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    if LOGGED.lock().insert(aggregate) {
        tracing::warn!(
            aggregate,
            stream,
            "the stream was truncated, so its state begins with a snapshot that other code has computed"
        );
    }
}

impl<A: Aggregate> Loaded<A> {
    pub(super) async fn at(scope: &Scope, stream: &str, version: u64) -> Result<Self, EventError> {
        let mut loaded = Self::default();
        loaded.catch_up(scope, stream, version).await?;
        Ok(loaded)
    }

    /// Applies the events that the state lacks, up to the version `until`. Returns whether there were any.
    pub(super) async fn catch_up(
        &mut self,
        scope: &Scope,
        stream: &str,
        until: u64,
    ) -> Result<bool, EventError> {
        let info = scope.stream(stream).await?.unwrap_or_default();
        if info.is_deleted {
            return Err(Conflict::Deleted { stream: stream.to_owned() }.into());
        }
        if info.version < self.version {
            // A database has lost its last commits, or a backup was restored.
            *self = Self::default();
        }
        let (until, before) = (until.min(info.version), self.version);
        if A::SNAPSHOT_EVERY.is_some_and(|every| until >= self.version + every || self.version == 0)
        {
            self.restore(scope, stream, until, info.version - info.events > self.version).await?;
        }
        let mut after = self.position;
        while self.version < until {
            let read = scope.read(Query::stream(stream)).after(after).limit(EVENTS_MAX);
            let page = read.monotonic().await?;
            for event in page.events.iter().take_while(|event| event.version() <= until) {
                self.apply(stream, event)?;
            }
            after = page.position;
            if page.next.is_none() && self.version < until {
                return Err(self.truncated(stream));
            }
        }
        Ok(self.version != before)
    }

    pub(super) fn apply(&mut self, stream: &str, event: &Event) -> Result<(), EventError> {
        if event.version() != self.version + 1 {
            return Err(self.truncated(stream));
        }
        if !event.is_forgotten() {
            self.is_personal |= event.subject().is_some();
            self.state.apply(event)?;
        }
        (self.version, self.position) = (event.version(), event.position());
        Ok(())
    }

    fn truncated(&self, stream: &str) -> EventError {
        let version = self.version + 1;
        EventError::Undecodable(format!(
            "cannot load {stream:?}: version {version} was truncated, and no snapshot covers it"
        ))
    }

    /// Replaces the state with the snapshot, if that is newer and usable.
    async fn restore(
        &mut self,
        scope: &Scope,
        stream: &str,
        until: u64,
        is_truncated: bool,
    ) -> Result<(), EventError> {
        let record = scope.record(&snapshot_key(stream), Freshness::Monotonic).await?;
        let is_same_shape = |rest: &[u8]| rest.is_empty() || rest == fingerprint::<A>();
        if let Some(Ok((Snapshot { snapshot_version, code, version, position, json }, rest))) =
            record.as_ref().map(|record| postcard::take_from_bytes(&record.value))
            && let is_current = (snapshot_version, code, is_same_shape(rest))
                == (A::SNAPSHOT_VERSION, A::CODE, true)
            && (is_current || is_truncated)
            && (self.version + 1..=until).contains(&version)
        {
            let state = match from_json(&json) {
                Ok(state) => state,
                Err(_) if !is_truncated => return Ok(()),
                Err(why) => {
                    return Err(EventError::Undecodable(format!(
                        "cannot load {stream:?}: it was truncated, and this release cannot read its snapshot: {why}; \
                         give a new field `#[serde(default)]`, and a renamed one `#[serde(alias)]`"
                    )));
                }
            };
            if !is_current {
                warn_of_other_code(A::NAME, stream);
            }
            *self = Self { state, version, position, snapshot: version, is_personal: false };
        }
        Ok(())
    }

    /// Stores a snapshot if one is due. A failure costs only a longer load.
    pub(super) async fn snapshot_if_due(&mut self, scope: &Scope, stream: &str) {
        if self.is_personal || A::SNAPSHOT_EVERY.is_none_or(|it| self.version < self.snapshot + it)
        {
            return;
        }
        self.snapshot = self.version;
        let stored = async {
            let (snapshot_version, json) = (A::SNAPSHOT_VERSION, to_json(&self.state)?);
            let snapshot = Snapshot {
                snapshot_version,
                code: A::CODE,
                version: self.version,
                position: self.position,
                json,
            };
            let value = postcard::to_vec(&(snapshot, fingerprint::<A>()));
            let value = Bytes::from(value.expect("it is plain data"));
            let writes = vec![(snapshot_key(stream), Some(value))];
            scope.commit(&Commit { checks: Vec::new(), writes }).await
        };
        if let Err(error) = stored.await {
            tracing::warn!(scope = scope.name(), stream, %error, "cannot store a snapshot");
        }
    }

    /// Copies the state through JSON, which omits its skipped fields.
    pub(super) fn copy(&self) -> Option<Self> {
        let state = from_json(&to_json(&self.state).ok()?).ok()?;
        Some(Self { state, ..*self })
    }

    pub(super) fn try_map<T>(
        self,
        convert: impl FnOnce(&A) -> Result<T, EventError>,
    ) -> Result<Loaded<T>, EventError> {
        let Self { state, version, position, snapshot, is_personal } = self;
        Ok(Loaded { state: convert(&state)?, version, position, snapshot, is_personal })
    }
}
