//! The status of subscriptions, their dead letters, and the changes that an operator may make.

use serde::{Deserialize, Serialize};

use super::{Consumer, DEAD_LETTERS, State, lane::Lane, state::dead_letter_key};
use crate::{
    Event, EventError, Query, Scope,
    backend::{Commit, Freshness, Record},
};

/// The most replayed events that wait in one subscription.
const REPLAY_MAX: usize = 1_000;
/// The most pages that a status examines for the next event of a lane.
const PAGES_MAX: usize = 20;

/// The state of a subscription or of one generation of a projection.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionStatus {
    /// The name. That of a projection is `NAME@GENERATION`.
    pub name: String,
    /// Whether it belongs to a projection.
    pub is_projection: bool,
    /// Whether it builds a read model that will replace the live one.
    pub is_rebuilding: bool,
    /// The events that it delivers.
    pub query: Query,
    /// The position up to which no event is waiting.
    pub position: u64,
    /// The number of positions from the oldest waiting event to the head.
    pub behind: u64,
    /// The age of the oldest waiting event, or 0 if there is none.
    pub lag_ms: u64,
    /// The number of parked events.
    pub dead_letters: u64,
    /// The lanes.
    pub lanes: Vec<LaneStatus>,
}

/// The state of one lane.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LaneStatus {
    /// The checkpoint.
    pub position: u64,
    /// The consumer that has claimed a batch.
    pub holder: Option<String>,
    /// The first event of the batch that failed last, unless the lane has succeeded since.
    pub failing: Option<u64>,
    /// How often that event has failed alone.
    pub tries: u32,
    /// The cause of that failure. Without `failing`, why a rebuilt read model cannot become live.
    pub error: Option<String>,
}

/// An event that a subscription has parked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The event's position.
    pub position: u64,
    /// How often it has failed.
    pub tries: u32,
    /// The cause of the last failure.
    pub error: String,
    /// When it was parked, in Unix milliseconds.
    pub at_ms: u64,
}

impl Scope {
    /// Returns the status of all subscriptions and projections, in the order of their names.
    ///
    /// # Errors
    /// The back end did not answer.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionStatus>, EventError> {
        self.statuses(Freshness::Latest).await
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn statuses(
        &self,
        age: Freshness,
    ) -> Result<Vec<SubscriptionStatus>, EventError> {
        let mut statuses = Vec::new();
        for state in State::all(self, age).await? {
            statuses.push(Consumer::new(self, state.name().to_owned()).describe(state).await?);
        }
        Ok(statuses)
    }
}

impl Consumer {
    /// Returns the subscription's status.
    ///
    /// # Errors
    /// [`EventError::NotFound`], or the back end did not answer.
    pub async fn status(&self) -> Result<SubscriptionStatus, EventError> {
        self.describe(self.state().await?).await
    }

    /// Lists up to `limit` dead letters after the position `after`. At most 1,000 are returned.
    ///
    /// # Errors
    /// The back end did not answer.
    #[purlin_macros::compiled_once]
    pub async fn dead_letters(
        &self,
        after: u64,
        limit: usize,
    ) -> Result<Vec<DeadLetter>, EventError> {
        self.parked(after, limit).await?.iter().map(Record::json).collect()
    }

    /// Delivers the dead letter at `position` again, or else the oldest ones, and returns their number.
    /// At most 1,000 wait at once. They come out of order, and are parked again if they fail.
    ///
    /// # Errors
    /// [`EventError::NotFound`] if `position` is not parked.
    #[purlin_macros::compiled_once]
    pub async fn replay(&self, position: Option<u64>) -> Result<u64, EventError> {
        self.unpark(position, true).await
    }

    /// Deletes the dead letter at `position`, or else all of them, and returns their number.
    ///
    /// # Errors
    /// As [`Consumer::replay`].
    #[purlin_macros::compiled_once]
    pub async fn discard(&self, position: Option<u64>) -> Result<u64, EventError> {
        let mut total = self.unpark(position, false).await?;
        while position.is_none()
            && let count @ 1.. = self.unpark(None, false).await?
        {
            total += count;
        }
        Ok(total)
    }

    /// Parks the event that blocks each failing lane now, and returns their number.
    ///
    /// # Errors
    /// [`EventError::NotFound`], or the back end did not answer.
    #[purlin_macros::compiled_once]
    pub async fn park(&self) -> Result<u64, EventError> {
        loop {
            let (mut state, mut commit, mut count) = (self.state().await?, Commit::default(), 0);
            for at in 0..state.lanes.len() {
                let lane = &mut state.lanes[at].0;
                // Only an event that has failed alone is known to be the cause.
                if lane.failure.as_ref().is_some_and(|it| it.tries > 0)
                    && let Some(failure) = lane.give_up()
                {
                    state.write_lane(at, &mut commit);
                    state.park(&self.scope, failure, &mut commit).await?;
                    count += 1;
                }
            }
            state.write_header(&mut commit);
            if count == 0 || self.scope.commit(&commit).await? {
                return Ok(count);
            }
        }
    }

    /// Makes all lanes continue after `position`, forward or back. This ends their claims.
    ///
    /// # Errors
    /// [`EventError::Invalid`] for a projection, or for a position beyond the head.
    #[purlin_macros::compiled_once]
    pub async fn seek(&self, position: u64) -> Result<(), EventError> {
        self.refuse_projection("moved")?;
        let head = self.scope.info().await?.head;
        if position > head {
            return Err(EventError::Invalid(format!(
                "position {position} is beyond the head {head}"
            )));
        }
        loop {
            let (mut state, mut commit) = (self.state().await?, Commit::default());
            for (lane, _) in &mut state.lanes {
                let replay = std::mem::take(&mut lane.replay);
                *lane = Lane::after(position);
                lane.replay = replay;
            }
            state.write_all(&mut commit);
            if self.scope.commit(&commit).await? {
                return Ok(());
            }
        }
    }

    /// Stops delivering the events of the type `kind`, also those that wait. A release that handles the type adds it again
    /// when it starts.
    ///
    /// # Errors
    /// [`EventError::Invalid`] if the query does not list the type, or lists no other.
    #[purlin_macros::compiled_once]
    pub async fn retire(&self, kind: &str) -> Result<(), EventError> {
        loop {
            let (mut state, mut commit) = (self.state().await?, Commit::default());
            let query = &mut state.header.definition.query;
            let types = query.types();
            if types.iter().all(|it| it == kind) || types.iter().all(|it| it != kind) {
                let name = &self.name;
                return Err(EventError::Invalid(format!(
                    "{name} selects {query}: only one of several listed types can be retired, not {kind:.80?}"
                )));
            }
            *query = query.without(&[kind.to_owned()]);
            state.write_all(&mut commit);
            if self.scope.commit(&commit).await? {
                return Ok(());
            }
        }
    }

    /// Replaces the query with that of the consumer which waits for another release. That release's events are then passed.
    ///
    /// # Errors
    /// [`EventError::Invalid`] if no event waits for another release.
    #[purlin_macros::compiled_once]
    pub async fn retire_others(&self) -> Result<(), EventError> {
        loop {
            let (mut state, mut commit) = (self.state().await?, Commit::default());
            let waiting = state.header.waiting.take();
            let mut failures = state.lanes.iter().filter_map(|(lane, _)| lane.failure.as_ref());
            let Some((_, query)) = waiting.filter(|(at, _)| failures.any(|it| it.position == *at))
            else {
                let (name, query) = (&self.name, &state.header.definition.query);
                return Err(EventError::Invalid(format!(
                    "{name} selects {query}, and no event waits for another release: name the type to retire"
                )));
            };
            state.header.definition.query = query;
            state.write_all(&mut commit);
            if self.scope.commit(&commit).await? {
                return Ok(());
            }
        }
    }

    /// Deletes the subscription with its dead letters, which stops its consumers. For a projection it
    /// deletes the read model in Purlin's storage too, and a node that runs it builds it again.
    ///
    /// # Errors
    /// The back end did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn remove(&self) -> Result<(), EventError> {
        match self.name.split_once('@') {
            Some((name, generation)) => self.scope.retire(name, generation).await,
            None => self.delete().await,
        }
    }

    pub(crate) async fn delete(&self) -> Result<(), EventError> {
        while let Some(state) = State::find(&self.scope, &self.name, Freshness::Latest).await? {
            let mut commit = Commit::default();
            state.delete(&mut commit);
            self.scope.commit(&commit).await?;
        }
        self.scope.clear(&format!("{DEAD_LETTERS}{}/", self.name)).await
    }

    /// Whether no event up to `position` waits in any lane.
    pub(crate) async fn has_passed(&self, position: u64) -> Result<bool, EventError> {
        let state = State::load(&self.scope, &self.name, Freshness::Monotonic).await?;
        Ok(self.oldest_waiting(&state, position).await?.0 >= position)
    }

    async fn state(&self) -> Result<State, EventError> {
        State::load(&self.scope, &self.name, Freshness::Latest).await
    }

    /// Returns the position up to which no event waits, at most `until`, and the event after it.
    async fn oldest_waiting(
        &self,
        state: &State,
        until: u64,
    ) -> Result<(u64, Option<Event>), EventError> {
        let (definition, mut after) = (&state.header.definition, state.position());
        let waits =
            |event: &Event| event.position() > state.lanes[definition.lane_of(event)].0.position;
        for page in 0..PAGES_MAX {
            if after >= until {
                break;
            }
            let read = self.scope.read(definition.query.clone()).after(after).before(until + 1);
            let page = read.limit(if page == 0 { 16 } else { 1_000 }).monotonic().await?;
            if let Some(event) = page.events.into_iter().find(waits) {
                return Ok((event.position() - 1, Some(event)));
            }
            after = page.position;
            if page.next.is_none() {
                break;
            }
        }
        Ok((after.min(until), None))
    }

    async fn describe(&self, state: State) -> Result<SubscriptionStatus, EventError> {
        let head = self.scope.backend().await?.info(Freshness::Monotonic).await?.head;
        let (position, waiting) = self.oldest_waiting(&state, head).await?;
        let behind = self.scope.distance(position, head).await?;
        let age = |event: Event| self.scope.now_ms().saturating_sub(event.at().as_millis());
        let (is_rebuilding, obstacle) = match self.name.split_once('@') {
            Some((name, generation)) => {
                let (control, _) = self.scope.control(name, Freshness::Monotonic).await?;
                let is_building = control.is_building(generation);
                (is_building, control.obstacle.filter(|_| is_building))
            }
            None => (false, None),
        };
        let lane = |(lane, _): (Lane, u64)| LaneStatus {
            position: lane.position,
            holder: lane.claim.map(|it| it.holder.split('#').next().unwrap_or_default().to_owned()),
            failing: lane.failure.as_ref().map(|it| it.position),
            tries: lane.failure.as_ref().map_or(0, |it| it.tries),
            error: lane.failure.map(|it| it.error).or_else(|| obstacle.clone()),
        };
        Ok(SubscriptionStatus {
            name: self.name.clone(),
            is_projection: state.header.definition.is_projection(),
            is_rebuilding,
            query: state.header.definition.query,
            position,
            behind,
            lag_ms: waiting.map_or(0, age),
            dead_letters: state.header.dead_letters,
            lanes: state.lanes.into_iter().map(lane).collect(),
        })
    }

    async fn parked(&self, after: u64, limit: usize) -> Result<Vec<Record>, EventError> {
        let prefix = format!("{DEAD_LETTERS}{}/", self.name);
        self.scope
            .scan((&prefix, &dead_letter_key(&self.name, after)), limit, Freshness::Latest)
            .await
    }

    /// Discards the dead letters of `lane` after the position `after`.
    #[cfg(any(feature = "postgres", feature = "tables"))]
    pub(super) async fn discard_in_lane(
        &self,
        lane: usize,
        mut after: u64,
    ) -> Result<(), EventError> {
        let definition = self.state().await?.header.definition;
        while let Some(record) = self.parked(after, 1).await?.pop() {
            after = record.json::<DeadLetter>()?.position;
            if self.scope.event_at(after).await?.is_some_and(|it| definition.lane_of(&it) == lane) {
                self.unpark(Some(after), false).await?;
            }
        }
        Ok(())
    }

    async fn unpark(&self, position: Option<u64>, replays: bool) -> Result<u64, EventError> {
        loop {
            let (mut state, mut commit) = (self.state().await?, Commit::default());
            let waiting: usize = state.lanes.iter().map(|(lane, _)| lane.replay.len()).sum();
            let room = if replays { REPLAY_MAX.saturating_sub(waiting) } else { REPLAY_MAX };
            let mut records = match position {
                None => self.parked(0, REPLAY_MAX).await?,
                Some(position) => {
                    let key = dead_letter_key(&self.name, position);
                    let missing = || EventError::NotFound(format!("dead letter {position}"));
                    vec![self.scope.record(&key, Freshness::Latest).await?.ok_or_else(missing)?]
                }
            };
            records.truncate(room);
            let (count, mut lanes) = (records.len() as u64, std::collections::BTreeSet::new());
            for record in records {
                let position = record.json::<DeadLetter>()?.position;
                if replays && let Some(event) = self.scope.event_at(position).await? {
                    let at = state.header.definition.lane_of(&event);
                    state.lanes[at].0.replay.push(position);
                    lanes.insert(at);
                }
                commit.checks.push((record.key.clone(), record.version));
                commit.delete(record.key);
            }
            state.header.dead_letters = state.header.dead_letters.saturating_sub(count);
            state.write_header(&mut commit);
            lanes.into_iter().for_each(|at| state.write_lane(at, &mut commit));
            if count == 0 || self.scope.commit(&commit).await? {
                return Ok(count);
            }
        }
    }
}
