//! Decisions over any query, and the results that they share with aggregates.

use std::time::Duration;

use purlin_core::{Advice, Outcome};
use tokio::time::sleep;

use crate::{Appended, Conflict, Event, EventError, IntoEvents, Query, Scope};

/// How often a decision is repeated after a conflict.
const RETRIES: u32 = 20;

/// The result of a command that was not refused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Done {
    /// The position of the last event that the command stored, or else of the last one that it read.
    pub position: u64,
    /// The version of that event in its stream.
    pub version: u64,
    /// The number of events that this call stored.
    pub stored: usize,
    /// `false` if a projection of [`Dispatch::seen_by`](crate::Dispatch::seen_by) has not handled the
    /// events in time. They are stored nevertheless, so do not repeat the command.
    pub is_seen: bool,
}

impl From<Appended> for Done {
    fn from(Appended { last, version, stored, .. }: Appended) -> Self {
        Self { position: last, version, stored, is_seen: true }
    }
}

/// Why a command is not known to be done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecisionError<E> {
    /// The command refused the current state. Nothing was stored.
    #[error("{0}")]
    Refused(E),
    /// The store failed, or other commands won each of 20 retries.
    #[error(transparent)]
    Store(#[from] EventError),
}

impl<E> DecisionError<E> {
    /// Returns whether the command may have taken effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        if let Self::Store(error) = self { error.outcome() } else { Outcome::NotDone }
    }

    /// Returns whether and how the caller may retry.
    #[must_use]
    pub fn advice(&self) -> Advice {
        match self {
            Self::Store(error) if is_race(error) => Advice::Retry,
            Self::Store(error) => error.advice(),
            Self::Refused(_) => Advice::GiveUp,
        }
    }
}

/// Whether another append came first, so that a new decision may succeed.
fn is_race(error: &EventError) -> bool {
    matches!(error, EventError::Conflict(Conflict::Version { .. } | Conflict::Condition { .. }))
}

impl Scope {
    /// Folds the events that `query` selects into an `S`, lets `decide` choose new events, and appends
    /// them unless a further event matches. After a conflict it reads that event and decides again.
    ///
    /// Use it for a rule that spans entities, such as a unique address. Forgotten events are folded too.
    ///
    /// # Errors
    /// [`DecisionError`].
    pub async fn decide<S: Default, T: IntoEvents, E>(
        &self,
        query: Query,
        fold: impl Fn(&mut S, &Event) -> Result<(), EventError>,
        decide: impl Fn(&S) -> Result<T, E>,
    ) -> Result<Done, DecisionError<E>> {
        let (mut state, mut position, mut retries) = (S::default(), 0, 0);
        let mut last = Done { is_seen: true, ..Done::default() };
        loop {
            let page = self.read(query.clone()).after(position).await?;
            for event in &page.events {
                fold(&mut state, event)?;
                (last.position, last.version) = (event.position(), event.version());
            }
            position = page.position;
            if page.next.is_some() {
                continue;
            }
            let events = decide(&state).map_err(DecisionError::Refused)?.into_events();
            if events.is_empty() {
                return Ok(last);
            }
            match self.append(events).unless(query.clone(), position).await {
                Ok(appended) => return Ok(appended.into()),
                Err(error) => self.pause_after(error, &mut retries).await?,
            }
        }
    }

    /// Waits before the next try of a decision, or returns `error` if there must be none.
    pub(crate) async fn pause_after(
        &self,
        error: EventError,
        retries: &mut u32,
    ) -> Result<(), EventError> {
        if !is_race(&error) || *retries == RETRIES {
            return Err(error);
        }
        // The first retry is immediate, because a conflict usually means only that a cache was stale.
        if *retries > 0 {
            sleep(Duration::from_micros(self.random() % (1_000 << (*retries).min(7)))).await;
        }
        *retries += 1;
        Ok(())
    }
}
