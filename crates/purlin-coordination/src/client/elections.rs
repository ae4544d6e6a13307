//! Leader elections for applications, with observers.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_core::Stream;
use purlin_services::{Follow, error::ReadError, follow::FollowStream};

use super::{
    Coordinator, Leader, LockError, LockOptions, Lost, RequestError,
    locks::{Guard, claim},
    unexpected_reply,
};
use crate::machine::{Command, ElectionState, Kind, Mode, Query, QueryResult, Reply, Resource};

/// A client for named elections. Clones refer to the same group.
#[derive(Debug, Clone)]
pub struct Elections {
    coordinator: Coordinator,
}

fn leader(election_state: &ElectionState) -> Option<Leader> {
    let (claim, owner) = election_state.holder.clone()?;
    Some(Leader { token: claim.token, owner, value: claim.value })
}

impl Elections {
    pub(super) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    /// Joins the election `name` as a candidate and waits until elected.
    ///
    /// # Errors
    /// [`LockError`].
    ///
    /// # Guarantees
    /// As [`Locks::lock`](super::Locks::lock). Candidates are elected in the order they joined.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the candidate; at worst after its time to live.
    #[purlin_macros::compiled_once]
    pub async fn campaign(
        &self,
        name: &str,
        options: LockOptions,
    ) -> Result<Leadership, LockError> {
        let resource = Resource::new(Kind::Election, name);
        let guard = claim(&self.coordinator, resource, Mode::Exclusive, options).await?;
        Ok(Leadership { guard })
    }

    /// Returns the current leader. The read is linearizable.
    ///
    /// # Errors
    /// [`RequestError::Read`].
    pub async fn leader(&self, name: &str) -> Result<Option<Leader>, RequestError> {
        let resource = Resource::new(Kind::Election, name);
        match self.coordinator.query(&Query::Leader { resource, known: None }).await? {
            QueryResult::Leader(election_state) => Ok(leader(&election_state)),
            other => Err(self.coordinator.unexpected_result(&other).into()),
        }
    }

    /// Watches the election for leader changes.
    #[must_use]
    pub fn observe(&self, name: &str) -> Observer {
        let resource = Resource::new(Kind::Election, name);
        let cursor =
            Cursor { coordinator: self.coordinator.clone(), resource, reported: None, seen: 0 };
        Observer { stream: FollowStream::new(cursor) }
    }
}

/// Leadership of an election. Dropping it resigns.
#[derive(Debug)]
pub struct Leadership {
    guard: Guard,
}

impl Leadership {
    /// Returns the leader's fencing token.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.guard.token()
    }

    /// Returns whether the leadership is still held, according to the local clock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.guard.is_held()
    }

    /// Completes when the lease is considered lost.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.guard.lost()
    }

    /// Runs `work` while the leadership is held. See [`Guard::run`].
    ///
    /// # Errors
    /// [`Lost`].
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Lost> {
        self.guard.run(work).await
    }

    /// Returns the underlying guard, for [`Guard::fenced_write`].
    #[must_use]
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Converts the leadership into its underlying guard.
    #[must_use]
    pub fn into_guard(self) -> Guard {
        self.guard
    }

    /// Publishes a new value to observers.
    ///
    /// # Errors
    /// [`LockError::Lost`] if it is not the leader any more, [`LockError::Ask`].
    pub fn proclaim(
        &self,
        value: impl Into<Bytes>,
    ) -> impl Future<Output = Result<(), LockError>> + Send {
        self.publish(value.into())
    }

    async fn publish(&self, value: Bytes) -> Result<(), LockError> {
        let (resource, token) = (self.guard.resource.clone(), self.guard.token);
        let command = Command::Proclaim { resource, token, value };
        match self.guard.coordinator.execute(&command).await? {
            Reply::Noted => Ok(()),
            Reply::NotHeld => Err(Lost.into()),
            other => Err(unexpected_reply(&other).into()),
        }
    }

    /// Resigns so that the next candidate is elected. Waits up to `within` for the reply.
    pub async fn resign(self, within: Duration) {
        self.guard.release(within).await;
    }
}

/// Watches an election for leader changes.
///
/// As a [`Stream`], it yields its first error and then ends with `None`.
#[derive(Debug)]
pub struct Observer {
    stream: FollowStream<Cursor>,
}

impl Observer {
    /// Returns the current leader on the first call. Later calls wait for a change. `None` means
    /// there is no leader. Of several changes in quick succession, only the last may be reported.
    ///
    /// # Errors
    /// [`ReadError`].
    ///
    /// # Guarantees
    /// Reports the applied state of this member, or of another member if this node is outside the
    /// group. On the minority side the result is stale. It never moves backwards.
    ///
    /// # Cancel safety
    /// Safe: the next call returns any change that this call did not.
    pub async fn next(&mut self) -> Result<Option<Leader>, ReadError> {
        self.stream.recv().await
    }
}

impl Stream for Observer {
    type Item = Result<Option<Leader>, ReadError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.stream).poll_next(cx)
    }
}

/// The state that an observer last reported.
#[derive(Debug)]
struct Cursor {
    coordinator: Coordinator,
    resource: Resource,
    reported: Option<ElectionState>,
    /// The log index of the last answer.
    seen: u64,
}

impl Cursor {
    async fn read(&mut self) -> Result<Option<Leader>, ReadError> {
        loop {
            let (resource, known) = (self.resource.clone(), self.reported.clone());
            let query = Query::Leader { resource, known };
            match self.coordinator.long_poll(&query, &mut self.seen).await? {
                // The long poll ended without a change.
                QueryResult::Leader(election_state)
                    if self.reported.as_ref() == Some(&election_state) => {}
                QueryResult::Leader(election_state) => {
                    return Ok(leader(self.reported.insert(election_state)));
                }
                other => return Err(self.coordinator.unexpected_result(&other)),
            }
        }
    }
}

impl Follow for Cursor {
    type Item = Option<Leader>;
    type Error = ReadError;

    async fn next(&mut self) -> Result<Option<Leader>, ReadError> {
        let group = self.coordinator.group.clone();
        tokio::select! {
            biased;
            update = self.read() => update,
            error = group.stopped() => Err(error),
        }
    }
}
